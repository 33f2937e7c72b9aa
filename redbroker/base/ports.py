"""Opens the ports that RedBroker listens on."""

from __future__ import annotations

import socket


def is_ipv6_wildcard(host: str) -> bool:
    """Return whether the host is `::`, which stands for all addresses of IPv6 and of IPv4."""
    return ":" in host and set(host) <= {":", "0"}


def open_port(host: str, port: int, backlog: int | None = None, *, shared: bool = False) -> socket.socket:
    """Return a socket that listens on an address. Raises OSError.

    The host `::` means all addresses, of both IPv6 and IPv4. Pass `shared` if another listener uses the same port
    number: then `::` takes only IPv6, and leaves the IPv4 addresses free.
    """
    dual_stack = is_ipv6_wildcard(host) and not shared
    if dual_stack and not socket.has_dualstack_ipv6():  # a machine without IPv6
        host = ""  # all IPv4 addresses
        dual_stack = False
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, port), family=family, backlog=backlog, dualstack_ipv6=dual_stack)


def listen_on_host(host: str, port: int) -> socket.socket:
    """Resolve a host name, and return a socket that listens on its first address. Raises OSError."""
    *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
    return open_port(str(address[0]), port)
