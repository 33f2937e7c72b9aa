"""The listeners of a worker: named addresses for Kafka clients, as in Kafka's `listeners`.

    internal=plaintext://127.0.0.1:9092
    public=sasl_ssl://0.0.0.0:9094,advertise=kafka.example.com:9094
    │      │          │
    name   protocol   address to listen on

Clients receive the advertised addresses of the listener that they have connected to.
"""

import re
import socket
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from redbroker.security.addresses import is_loopback
from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


PROTOCOLS = ("plaintext", "ssl", "sasl_plaintext", "sasl_ssl")
CLIENT_AUTH = ("none", "requested", "required")
LISTENER_PATTERN = re.compile(
    r"(?P<name>[A-Za-z0-9_-]{1,64})=(?P<protocol>[A-Za-z_]+)://(?P<address>[^,]*)(?:,(?P<options>.*))?"
)
ADDRESS_PATTERN = re.compile(r"(?:\[(?P<ipv6>[0-9A-Fa-f:.]+)\]|(?P<host>[^\s:\[\]$<>{}/]*)):(?P<port>\d{1,5})")


@dataclass(frozen=True, kw_only=True)
class Listener:
    """One listener. `port` may be 0, which selects a free one. `advertised` is the address that clients receive.

    `client_auth` says if a client needs a certificate: none, requested (it may have one) or required.
    """

    name: str
    protocol: str
    host: str
    port: int
    advertised: tuple[str, int] | None = None
    client_auth: str = "none"

    def __str__(self) -> str:
        """Return the listener as `parse_listener` reads it."""
        string = f"{self.name}={self.protocol}://{format_address(self.host, self.port)}"
        if self.advertised:
            string += f",advertise={format_address(*self.advertised)}"
        if self.client_auth != "none":
            string += f",client_auth={self.client_auth}"
        return string

    @property
    def tls(self) -> bool:
        """True if connections use TLS."""
        return self.protocol.endswith("ssl")

    @property
    def open_to_anyone(self) -> bool:
        """True if other machines can connect without a login and without a certificate."""
        return not (self.requires_login or self.client_auth == "required" or is_loopback(self.host))

    @property
    def requires_login(self) -> bool:
        """True if clients must log in with SASL."""
        return self.protocol.startswith("sasl_")

    @property
    def identifies_clients(self) -> bool:
        """True if clients must log in, or may send a certificate. By default, such a listener turns ACLs on."""
        return self.requires_login or self.client_auth != "none"

    def shares_port(self, listeners: Iterable[Listener]) -> bool:
        """Return True if another listener has the same port, on another address."""
        if self.port == 0:  # each gets a free one
            return False
        return any(other.port == self.port and other.name != self.name for other in listeners)

    def get_advertised_address(self, bound_port: int) -> tuple[str, int]:
        """Return the host and port that clients receive: the advertised ones, or else those that the worker listens on.

        `bound_port` is the real port. A listener on all addresses returns the name of this machine.
        """
        if self.advertised:
            host, port = self.advertised
            return host, port or bound_port
        if self.host in ("", "0.0.0.0", "::"):
            return socket.gethostname(), bound_port
        return self.host, bound_port


def load_checked_listeners(settings: Settings) -> list[Listener]:
    """Return the listeners of a worker, at least one, after checking that none is open to others by mistake.

    Raises `SettingsError` if one is invalid, or lets other machines in without a login and `allow_anonymous` is off.
    """
    listeners = parse_listeners(settings)
    for listener in listeners:
        if listener.open_to_anyone and not settings.allow_anonymous:
            raise SettingsError(
                f"Other machines could connect to {listener.host or 'every address'} without a login; fix: use a"
                " listener with a login (listeners = public=sasl_ssl://HOST:PORT), or set allow_anonymous = true."
            )
    return listeners


def parse_listeners(settings: Settings) -> list[Listener]:
    """Parse the setting `listeners`. If it is empty, return one plaintext listener for `host` and `port`.

    Raises `SettingsError` if a listener is invalid, or if two have the same name.
    """
    if not settings.listeners:
        advertised = parse_address(settings.advertise) if settings.advertise else None
        return [
            Listener(name="kafka", protocol="plaintext", host=settings.host, port=settings.port, advertised=advertised)
        ]
    listeners = [parse_listener(string) for string in settings.listeners]
    name_counts = Counter(listener.name for listener in listeners)
    if duplicate_names := [name for name, count in name_counts.items() if count > 1]:
        raise SettingsError(f"listeners: two listeners have the name {min(duplicate_names)}.")
    return listeners


def list_advertised_hosts(settings: Settings) -> set[str]:
    """Return the advertised host names of all listeners, in lower case, as the HTTP header Host has them."""
    return {listener.advertised[0].lower() for listener in parse_listeners(settings) if listener.advertised}


def checks_acls(settings: Settings, listeners: Iterable[Listener]) -> bool:
    """Return True if a worker checks ACLs: as the setting `acls` says, or else if a listener identifies its clients."""
    if settings.acls is not None:
        return settings.acls
    return any(listener.identifies_clients for listener in listeners)


def needs_no_login(settings: Settings) -> bool:
    """Return True if those who can connect to the HTTP port can also use the Kafka port without a login."""
    listeners = parse_listeners(settings)
    if settings.http_port is None or is_loopback(settings.http_host):
        return any(not listener.requires_login and listener.client_auth != "required" for listener in listeners)
    return any(listener.open_to_anyone for listener in listeners)


def choose_console_mode(settings: Settings, *, dev: bool = False) -> str:
    """Return the mode of the console: `off`, `read` or `write`.

    The setting `console` decides. If it is unset, the console is on only if just this machine can reach it, and its
    users could read the messages anyway, at a Kafka port without a login. So an update of RedBroker never exposes
    messages that were protected. Such a default console is read-only, except with `dev`, which means that the user has
    started the worker to try something.
    """
    if settings.console is not None:
        return settings.console
    is_local = settings.http_port is None or is_loopback(settings.http_host)
    if not (is_local and needs_no_login(settings)):
        return "off"
    return "write" if dev else "read"


def make_http_listener(settings: Settings, first_listener: Listener) -> Listener:
    """Return the HTTP port as a listener, so that it can use the same certificate as the Kafka port.

    Clients know it by the same host as the first Kafka listener.
    """
    advertised_host, _ = first_listener.get_advertised_address(bound_port=0)
    return Listener(
        name="http",
        protocol="ssl" if settings.http_tls and settings.http_port is not None else "plaintext",
        host=settings.http_host,
        port=settings.http_port or 0,
        advertised=(advertised_host, 0),  # 0: the port that it listens on
        client_auth="requested" if settings.http_client_subjects else "none",
    )


def parse_listener(string: str) -> Listener:
    """Parse NAME=PROTOCOL://HOST:PORT[,advertise=HOST:PORT][,client_auth=…]. Raises `SettingsError`."""
    match = LISTENER_PATTERN.fullmatch(string)
    if match is None:
        raise SettingsError(f"listeners: {string!r} is no listener; fix: write NAME=PROTOCOL://HOST:PORT.")
    protocol = match["protocol"].lower()
    if protocol not in PROTOCOLS:
        raise SettingsError(f"listeners: {protocol} is no protocol; fix: use one of {', '.join(PROTOCOLS)}.")
    options = _parse_options(match["options"] or "")
    advertise = options.pop("advertise", None)
    client_auth = options.pop("client_auth", "none")
    if options:
        raise SettingsError(f"listeners: {min(options)} is no option of a listener; fix: use advertise or client_auth.")
    if client_auth not in CLIENT_AUTH:
        raise SettingsError(f"listeners: client_auth is {client_auth!r}; fix: use one of {', '.join(CLIENT_AUTH)}.")
    if client_auth != "none" and not protocol.endswith("ssl"):
        raise SettingsError(f"listeners: {match['name']} has client_auth, but no TLS; fix: use ssl or sasl_ssl.")
    host, port = parse_address(match["address"])
    advertised = parse_address(advertise) if advertise is not None else None
    return Listener(
        name=match["name"], protocol=protocol, host=host, port=port, advertised=advertised, client_auth=client_auth
    )


def _parse_options(string: str) -> dict[str, str]:
    """Parse `name=value,name=value`."""
    options = {}
    for option in string.split(","):
        if option:
            name, _, value = option.partition("=")
            options[name] = value
    return options


def format_address(host: str, port: int) -> str:
    """Return HOST:PORT. An IPv6 address is in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_address(string: str) -> tuple[str, int]:
    """Parse HOST:PORT. An IPv6 address is in brackets. Raises `SettingsError`."""
    match = ADDRESS_PATTERN.fullmatch(string)
    if match is None or int(match["port"]) > 65_535:
        raise SettingsError(f"{string!r} is no address; fix: write HOST:PORT, for example kafka.example.com:9092.")
    return match["ipv6"] or match["host"], int(match["port"])
