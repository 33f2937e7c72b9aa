"""The listeners of a worker: named addresses for Kafka clients, as in Kafka's `listeners`.

    internal=plaintext://127.0.0.1:9092
    public=sasl_ssl://0.0.0.0:9094,advertise=kafka.example.com:9094
    │      │          │
    name   protocol   address to listen on

Clients receive the advertised addresses of the listener that they have connected to.
"""

from __future__ import annotations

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
FORM = re.compile(r"(?P<name>[A-Za-z0-9_-]{1,64})=(?P<protocol>[A-Za-z_]+)://(?P<address>[^,]*)(?:,(?P<options>.*))?")
ADDRESS = re.compile(r"(?:\[(?P<ipv6>[0-9A-Fa-f:.]+)\]|(?P<host>[^\s:\[\]$<>{}/]*)):(?P<port>\d{1,5})")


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
        """Return the form that `parse_listener` reads."""
        options = f",advertise={joined(*self.advertised)}" if self.advertised else ""
        options += f",client_auth={self.client_auth}" if self.client_auth != "none" else ""
        return f"{self.name}={self.protocol}://{joined(self.host, self.port)}{options}"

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
    def names_clients(self) -> bool:
        """True if clients prove who they are, or can. Then they need permissions."""
        return self.requires_login or self.client_auth != "none"

    def shares_port(self, listeners: Iterable[Listener]) -> bool:
        """Return True if another listener has the same port, on another address."""
        return any(each.port == self.port != 0 and each.name != self.name for each in listeners)

    def address(self, port: int) -> tuple[str, int]:
        """Return the advertised host and port, or else the listening ones. `port` is the real port."""
        if self.advertised:
            return self.advertised[0], self.advertised[1] or port
        return (socket.gethostname() if self.host in ("", "0.0.0.0", "::") else self.host), port


def listeners_of(settings: Settings) -> list[Listener]:
    """Return the listeners of a worker, at least one. Raises `SettingsError`, also if `allow_anonymous` is missing."""
    listeners = named_listeners(settings)
    for listener in listeners:
        if listener.open_to_anyone and not settings.allow_anonymous:
            raise SettingsError(
                f"Other machines could connect to {listener.host or 'every address'} without a login; fix: use a"
                " listener with a login (listeners = public=sasl_ssl://HOST:PORT), or set allow_anonymous = true."
            )
    return listeners


def named_listeners(settings: Settings) -> list[Listener]:
    """Return the listeners of a worker, at least one. Raises `SettingsError`."""
    if not settings.listeners:
        advertised = address_of(settings.advertise) if settings.advertise else None
        return [
            Listener(name="kafka", protocol="plaintext", host=settings.host, port=settings.port, advertised=advertised)
        ]
    listeners = [parse_listener(text) for text in settings.listeners]
    if repeated := {name for name, count in Counter(each.name for each in listeners).items() if count > 1}:
        raise SettingsError(f"listeners: two listeners have the name {min(repeated)}.")
    return listeners


def advertised_hosts(settings: Settings) -> set[str]:
    """Return the names of this machine that clients know, as the header Host has them."""
    return {each.advertised[0].lower() for each in named_listeners(settings) if each.advertised}


def checks_acls(settings: Settings, listeners: Iterable[Listener]) -> bool:
    """Return True if a worker with these listeners checks ACLs."""
    return any(listener.names_clients for listener in listeners) if settings.acls is None else settings.acls


def needs_no_login(settings: Settings) -> bool:
    """Return True if Kafka clients that can connect to the HTTP port can use the worker without a login, too."""
    listeners = named_listeners(settings)
    if settings.http_port is None or is_loopback(settings.http_host):
        return any(not each.requires_login and each.client_auth != "required" for each in listeners)
    return any(each.open_to_anyone for each in listeners)


def console_mode(settings: Settings, *, dev: bool = False) -> str:
    """Return `off`, `read` or `write`. `dev`: the user of this machine has started the worker to try something.

    If `console` is unset, only visitors who can use the Kafka port without a login get one. So an update of RedBroker
    never shows messages to others.
    """
    if settings.console is not None:
        return settings.console
    local = settings.http_port is None or is_loopback(settings.http_host)
    if not (local and needs_no_login(settings)):
        return "off"
    return "write" if dev else "read"


def http_listener(settings: Settings, first: Listener) -> Listener:
    """Return the HTTP port as a listener, so that it uses the same certificate. Clients know it by the same host."""
    return Listener(
        name="http",
        protocol="ssl" if settings.http_tls and settings.http_port is not None else "plaintext",
        host=settings.http_host,
        port=settings.http_port or 0,
        advertised=(first.address(0)[0], 0),
        client_auth="requested" if settings.http_client_subjects else "none",
    )


def parse_listener(text: str) -> Listener:
    """Parse NAME=PROTOCOL://HOST:PORT[,advertise=HOST:PORT][,client_auth=…]."""
    parts = FORM.fullmatch(text)
    if parts is None:
        raise SettingsError(f"listeners: {text!r} is no listener; fix: write NAME=PROTOCOL://HOST:PORT.")
    protocol = parts["protocol"].lower()
    if protocol not in PROTOCOLS:
        raise SettingsError(f"listeners: {protocol} is no protocol; fix: use one of {', '.join(PROTOCOLS)}.")
    options = dict(option.partition("=")[::2] for option in (parts["options"] or "").split(",") if option)
    advertise = options.pop("advertise", None)
    client_auth = options.pop("client_auth", "none")
    if options:
        raise SettingsError(f"listeners: {min(options)} is no option of a listener; fix: use advertise or client_auth.")
    if client_auth not in CLIENT_AUTH:
        raise SettingsError(f"listeners: client_auth is {client_auth!r}; fix: use one of {', '.join(CLIENT_AUTH)}.")
    if client_auth != "none" and not protocol.endswith("ssl"):
        raise SettingsError(f"listeners: {parts['name']} has client_auth, but no TLS; fix: use ssl or sasl_ssl.")
    host, port = address_of(parts["address"])
    advertised = address_of(advertise) if advertise is not None else None
    return Listener(
        name=parts["name"], protocol=protocol, host=host, port=port, advertised=advertised, client_auth=client_auth
    )


def joined(host: str, port: int) -> str:
    """Return HOST:PORT. An IPv6 address is in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def address_of(text: str) -> tuple[str, int]:
    """Parse HOST:PORT. An IPv6 address is in brackets."""
    parts = ADDRESS.fullmatch(text)
    if parts is None or int(parts["port"]) > 65_535:
        raise SettingsError(f"{text!r} is no address; fix: write HOST:PORT, for example kafka.example.com:9092.")
    return parts["ipv6"] or parts["host"], int(parts["port"])
