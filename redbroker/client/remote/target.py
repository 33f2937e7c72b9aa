"""Where a process connects, and how it logs in: `bootstrap_server` or `kafka://`, and the settings `kafka_…`."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.base.secret import hide_locals
from redbroker.base.text_files import NotUtf8Error, extract_password
from redbroker.settings.config import Settings, SettingsError
from redbroker.settings.secret_files import format_path_unless_secret
from redbroker.wire.frame import CLIENT_ID

if TYPE_CHECKING:
    import ssl

PROTOCOLS = ("plaintext", "ssl", "sasl_plaintext", "sasl_ssl")
ADDRESS = re.compile(
    r"(?:(?P<protocol>\w+)://)?(?:\[(?P<ipv6>[0-9A-Fa-f:.]+)\]|(?P<host>[\w.-]+))(?::(?P<port>[0-9]{1,5}))?", re.ASCII
)
PORT = 9092
PASSWORD_BYTES_MAX = 65_536
"""A token can be long."""
SDK_WORDING = {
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
    """Where to connect, and how to log in.

    Without `tls`, nothing is encrypted. Without a `mechanism`, there is no login. `password` is called for each login,
    because a token may have been replaced. `reword_message` adapts error messages to their reader.
    """

    addresses: list[Address]
    tls: ssl.SSLContext | None
    mechanism: str
    user: str
    password: Callable[[], str]
    connect_s: float
    client_id: str = CLIENT_ID
    reword_message: Callable[[str], str] = str

    @classmethod
    @hide_locals
    def from_settings(cls, settings: Settings, password: Callable[[], str]) -> Target:
        """Return the target of a command, from `bootstrap_server` and the settings `kafka_…`.

        A login has TLS, unless the address names a protocol without it. Raises `UsageError` if the settings do not fit
        together.
        """
        addresses, protocol = _parse_addresses(settings.bootstrap_server or "")
        user = settings.kafka_username or ""
        uses_token = settings.kafka_mechanism == "OAUTHBEARER"
        has_login = bool(user or uses_token or settings.kafka_password_file)
        has_tls_files = bool(settings.kafka_tls_ca_file or settings.kafka_tls_cert_file or settings.kafka_tls_key_file)
        if not protocol:
            if has_login:
                protocol = "sasl_ssl"
            elif has_tls_files:
                protocol = "ssl"
            else:
                protocol = "plaintext"
        uses_sasl = protocol.startswith("sasl_")
        uses_tls = protocol.endswith("ssl")
        if uses_sasl and not (user or uses_token):
            raise UsageError("a login needs a name; fix: add --user NAME before the command")
        if has_login and not uses_sasl:
            raise UsageError(f"{protocol}:// has no login; fix: write sasl_{protocol}://, or remove the user")
        if has_tls_files and not uses_tls:
            raise UsageError(f"{protocol}:// has no TLS; fix: remove it from the address, or remove the certificates")
        context = _create_tls_context(settings) if uses_tls else None
        mechanism = settings.kafka_mechanism if uses_sasl else ""
        return cls(
            addresses=addresses,
            tls=context,
            mechanism=mechanism,
            user=user,
            password=password,
            connect_s=settings.storage_timeout_ms / 1_000,
        )

    @classmethod
    @hide_locals
    def from_url(cls, settings: Settings, client_id: str) -> Target:
        """Return the target of the SDK, whose `storage_url` is `kafka[+PROTOCOL]://HOST:PORT,…`.

        Raises `SettingsError`.
        """
        scheme, _, hosts = settings.storage_url.partition("://")
        protocol = scheme.partition("+")[2]
        password_file = settings.kafka_password_file
        hosts = hosts.replace(f"{scheme}://", "").strip().removesuffix("/")
        if "@" in hosts or "?" in hosts:
            fix = "set kafka_username, kafka_password_file and kafka_tls_ca_file"
            raise SettingsError(f"A URL with kafka:// has only addresses, and no login or options; fix: {fix}.")
        if scheme != "kafka" and protocol not in PROTOCOLS:
            raise SettingsError(f"The URL must begin with kafka://, kafka+{'://, kafka+'.join(PROTOCOLS)}://.")

        last_password = ""

        @hide_locals
        def load_password() -> str:
            """Read the password file. If that fails, return the password that was read last, or raise without one."""
            nonlocal last_password
            assert password_file is not None
            try:
                last_password = read_password(password_file)
                return last_password
            except UsageError as error:
                if last_password:  # the file is being replaced
                    return last_password
                message = f"kafka_password_file: {_reword_for_sdk(str(error))}."
                raise KafkaError(ErrorCode.SASL_AUTHENTICATION_FAILED, message) from None

        address = f"{protocol}://{hosts}" if protocol else hosts
        try:
            target = cls.from_settings(settings.model_copy(update={"bootstrap_server": address}), load_password)
        except UsageError as error:
            raise SettingsError(f"{_reword_for_sdk(str(error))}.") from None
        if target.mechanism and password_file is None:
            raise SettingsError("A login needs a password or a token; fix: set kafka_password_file.")
        return target._replace(client_id=client_id, reword_message=_reword_for_sdk)


def _reword_for_sdk(message: str) -> str:
    """Replace the options of commands in an error message by the settings of the SDK."""
    for option, setting in SDK_WORDING.items():
        message = re.sub(option, setting, message)
    return message


def _parse_addresses(servers: str) -> tuple[list[Address], str]:
    """Return the addresses in a list with commas or spaces, and their protocol; "" if they name none.

    Raises `UsageError`. Its message does not repeat the addresses: one may have a password.
    """
    words = servers.replace(",", " ").split()
    matches = [match for match in map(ADDRESS.fullmatch, words) if match]
    addresses = [Address(match["ipv6"] or match["host"], int(match["port"] or PORT)) for match in matches]
    has_valid_ports = all(0 < address.port < 65_536 for address in addresses)
    if not words or len(matches) < len(words) or not has_valid_ports or ".." in servers:
        raise UsageError("--bootstrap-server takes HOST:PORT, or several with commas, such as kafka.example.com:9094")
    protocols = {match["protocol"].lower() for match in matches if match["protocol"]}
    if len(protocols) > 1 or not protocols.issubset(PROTOCOLS):
        names_redis = any(protocol.startswith("redis") for protocol in protocols)
        hint = "; for Redis, use --storage" if names_redis else ""
        raise UsageError(f"--bootstrap-server can have one of the protocols {', '.join(PROTOCOLS)}{hint}")
    return addresses, next(iter(protocols), "")


def _create_tls_context(settings: Settings) -> ssl.SSLContext:
    """Return the TLS context for the Kafka port, with the client certificate if the settings name one."""
    from redbroker.settings.pem import create_client_context, load_certificate_and_key

    context = create_client_context("kafka_tls_ca_file", settings.kafka_tls_ca_file)
    if settings.kafka_tls_cert_file:
        load_certificate_and_key(context, "kafka_", settings.kafka_tls_cert_file, settings.kafka_tls_key_file)
    elif settings.kafka_tls_key_file:
        raise UsageError("a private key needs its certificate; fix: add --cert-file FILE")
    return context


@hide_locals
def read_password(file: Path) -> str:
    """Return the password or the token in a file with one line. Raises `UsageError`."""
    if str(file) == "-":
        raise UsageError("--password-file takes a file; fix: for standard input, write /dev/stdin")
    name = format_path_unless_secret("password_file", file) or "the password file"
    try:
        with file.open("rb") as opened:
            content = opened.read(PASSWORD_BYTES_MAX + 1)
        password = extract_password(content)
    except OSError as error:  # do not show its path: a user may have passed the password instead of a file name
        raise UsageError(f"{name} cannot be read: {error.strerror}") from None
    except NotUtf8Error as error:
        raise UsageError(f"{name} is {error}") from None
    if not password or len(content) > PASSWORD_BYTES_MAX or "\n" in password:
        raise UsageError(f"{name} must have one line with the password")
    return password
