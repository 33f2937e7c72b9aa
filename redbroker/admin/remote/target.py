"""Where a command connects, and how it logs in: the settings `bootstrap_server` and `kafka_…`."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import UsageError

if TYPE_CHECKING:
    import ssl

    from redbroker.settings.config import Settings

PROTOCOLS = ("plaintext", "ssl", "sasl_plaintext", "sasl_ssl")
ADDRESS = re.compile(r"(?:(\w+)://)?(?:\[([0-9A-Fa-f:.]+)\]|([\w.-]+))(?::([0-9]{1,5}))?", re.ASCII)
PORT = 9092


class Address(NamedTuple):
    """The Kafka port of a worker."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Target(NamedTuple):
    """Without `tls`, nothing is encrypted. Without a `mechanism`, there is no login."""

    addresses: list[Address]
    tls: ssl.SSLContext | None
    mechanism: str
    user: str

    @classmethod
    def of(cls, settings: Settings) -> Target:
        """Raises `UsageError` if the settings do not fit together. A login has TLS, unless the address says no."""
        addresses, protocol = _parse(settings.bootstrap_server or "")
        user, token = settings.kafka_username or "", settings.kafka_mechanism == "OAUTHBEARER"
        login = bool(user or token or settings.kafka_password_file)
        files = bool(settings.kafka_tls_ca_file or settings.kafka_tls_cert_file or settings.kafka_tls_key_file)
        protocol = protocol or ("sasl_ssl" if login else "ssl" if files else "plaintext")
        sasl, tls = protocol.startswith("sasl_"), protocol.endswith("ssl")
        if sasl and not (user or token):
            raise UsageError("a login needs a name; fix: add --user NAME before the command")
        if login and not sasl:
            raise UsageError(f"{protocol}:// has no login; fix: write sasl_{protocol}://, or remove the user")
        if files and not tls:
            raise UsageError(f"{protocol}:// has no TLS; fix: remove it from the address, or remove the certificates")
        return cls(addresses, _context(settings) if tls else None, settings.kafka_mechanism if sasl else "", user)


def _parse(text: str) -> tuple[list[Address], str]:
    """The addresses, and their protocol if they name one. An error does not repeat them: one may have a password."""
    found = [ADDRESS.fullmatch(each) for each in text.replace(",", " ").split()]
    addresses = [Address(each[2] or each[3], int(each[4] or PORT)) for each in found if each]
    if not found or len(addresses) < len(found) or not all(0 < each.port < 65_536 for each in addresses):
        raise UsageError("--bootstrap-server takes HOST:PORT, or several with commas, such as kafka.example.com:9094")
    protocols = {each[1].lower() for each in found if each and each[1]}
    if len(protocols) > 1 or not protocols.issubset(PROTOCOLS):
        redis = "; for Redis, use --storage" if any(each.startswith("redis") for each in protocols) else ""
        raise UsageError(f"--bootstrap-server can have one of the protocols {', '.join(PROTOCOLS)}{redis}")
    return addresses, next(iter(protocols), "")


def _context(settings: Settings) -> ssl.SSLContext:
    from redbroker.settings.pem import client_context, load_own

    context = client_context("kafka_tls_ca_file", settings.kafka_tls_ca_file)
    if settings.kafka_tls_cert_file:
        load_own(context, "kafka_", settings.kafka_tls_cert_file, settings.kafka_tls_key_file)
    elif settings.kafka_tls_key_file:
        raise UsageError("a private key needs its certificate; fix: add --cert-file FILE")
    return context
