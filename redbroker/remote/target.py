"""Where a process connects, and how it logs in: `bootstrap_server` or `kafka://`, and the settings `kafka_…`."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.base.text_files import password_in
from redbroker.settings.config import Settings, SettingsError
from redbroker.settings.secret_files import shown
from redbroker.wire.frame import CLIENT_ID

if TYPE_CHECKING:
    import ssl

PROTOCOLS = ("plaintext", "ssl", "sasl_plaintext", "sasl_ssl")
ADDRESS = re.compile(r"(?:(\w+)://)?(?:\[([0-9A-Fa-f:.]+)\]|([\w.-]+))(?::([0-9]{1,5}))?", re.ASCII)
PORT = 9092
PASSWORD_BYTES_MAX = 65_536
"""A token can be long."""
FOR_PROGRAMS = {
    "add --user NAME before the command": "set kafka_username and kafka_password_file",
    "(add )?--cert-file( FILE)?": "set kafka_tls_cert_file",
    "--ca-file": "kafka_tls_ca_file",
    "--mechanism": "set kafka_mechanism to",
    "--password-file": "kafka_password_file",
    "--bootstrap-server": "kafka://",
    "remove the user": "remove kafka_username and kafka_password_file",
    r"\b((sasl_)?(ssl|plaintext)://)": r"kafka+\1",
}
"""Messages name the options of commands. The SDK has settings instead."""


class Address(NamedTuple):
    """The Kafka port of a worker."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Target(NamedTuple):
    """Without `tls`, nothing is encrypted. Without a `mechanism`, there is no login.

    `password` is called for each login, because a token may have been replaced. `worded` changes error messages.
    """

    addresses: list[Address]
    tls: ssl.SSLContext | None
    mechanism: str
    user: str
    password: Callable[[], str]
    connect_s: float
    client_id: str = CLIENT_ID
    worded: Callable[[str], str] = str

    @classmethod
    def of(cls, settings: Settings, password: Callable[[], str]) -> Target:
        """Raises `UsageError` if the settings do not fit together. A login has TLS, unless the address says no."""
        addresses, protocol = _parse(settings.bootstrap_server or "")
        user = settings.kafka_username or ""
        token = settings.kafka_mechanism == "OAUTHBEARER"
        login = bool(user or token or settings.kafka_password_file)
        files = bool(settings.kafka_tls_ca_file or settings.kafka_tls_cert_file or settings.kafka_tls_key_file)
        protocol = protocol or ("sasl_ssl" if login else "ssl" if files else "plaintext")
        sasl = protocol.startswith("sasl_")
        tls = protocol.endswith("ssl")
        if sasl and not (user or token):
            raise UsageError("a login needs a name; fix: add --user NAME before the command")
        if login and not sasl:
            raise UsageError(f"{protocol}:// has no login; fix: write sasl_{protocol}://, or remove the user")
        if files and not tls:
            raise UsageError(f"{protocol}:// has no TLS; fix: remove it from the address, or remove the certificates")
        context = _context(settings) if tls else None
        mechanism = settings.kafka_mechanism if sasl else ""
        return cls(addresses, context, mechanism, user, password, settings.storage_timeout_ms / 1_000)

    @classmethod
    def of_url(cls, settings: Settings, client_id: str) -> Target:
        """The same for the SDK, whose `storage_url` is `kafka[+PROTOCOL]://HOST:PORT,…`. Raises `SettingsError`."""
        scheme, _, hosts = settings.storage_url.partition("://")
        protocol = scheme.partition("+")[2]
        file = settings.kafka_password_file
        hosts = hosts.replace(f"{scheme}://", "").strip().removesuffix("/")
        if "@" in hosts or "?" in hosts:
            fix = "set kafka_username, kafka_password_file and kafka_tls_ca_file"
            raise SettingsError(f"A URL with kafka:// has only addresses, and no login or options; fix: {fix}.")
        if scheme != "kafka" and protocol not in PROTOCOLS:
            raise SettingsError(f"The URL must begin with kafka://, kafka+{'://, kafka+'.join(PROTOCOLS)}://.")

        last = ""

        def password() -> str:
            nonlocal last
            assert file is not None
            try:
                return (last := read_password(file))
            except UsageError as error:
                if last:  # the file is being replaced
                    return last
                message = f"kafka_password_file: {_for_programs(str(error))}."
                raise KafkaError(ErrorCode.SASL_AUTHENTICATION_FAILED, message) from None

        address = f"{protocol}://{hosts}" if protocol else hosts
        try:
            target = cls.of(settings.model_copy(update={"bootstrap_server": address}), password)
        except UsageError as error:
            raise SettingsError(f"{_for_programs(str(error))}.") from None
        if target.mechanism and file is None:
            raise SettingsError("A login needs a password or a token; fix: set kafka_password_file.")
        return target._replace(client_id=client_id, worded=_for_programs)


def _for_programs(message: str) -> str:
    for option, setting in FOR_PROGRAMS.items():
        message = re.sub(option, setting, message)
    return message


def _parse(text: str) -> tuple[list[Address], str]:
    """The addresses, and their protocol if they name one. An error does not repeat them: one may have a password."""
    found = [ADDRESS.fullmatch(each) for each in text.replace(",", " ").split()]
    addresses = [Address(each[2] or each[3], int(each[4] or PORT)) for each in found if each]
    if (
        not found
        or len(addresses) < len(found)
        or not all(0 < each.port < 65_536 for each in addresses)
        or ".." in text
    ):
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


def read_password(file: Path) -> str:
    """The password or the token in a file. Raises `UsageError`."""
    if str(file) == "-":
        raise UsageError("--password-file takes a file; fix: for standard input, write /dev/stdin")
    name = shown("password_file", file) or "the password file"
    try:
        with file.open("rb") as opened:
            content = opened.read(PASSWORD_BYTES_MAX + 1)
        password = password_in(content).decode()
    except OSError as error:  # its message has the name, which can be the password itself
        raise UsageError(f"{name} cannot be read: {error.strerror}") from None
    except UnicodeDecodeError:
        raise UsageError(f"{name} is not UTF-8") from None
    if not password or len(content) > PASSWORD_BYTES_MAX or "\n" in password:
        raise UsageError(f"{name} must have one line with the password")
    return password
