"""Opens the ports that RedBroker listens on."""

from __future__ import annotations

import socket


def is_everywhere(host: str) -> bool:
    """Whether the host is `::`, which stands for all addresses of IPv6 and of IPv4."""
    return ":" in host and set(host) <= {":", "0"}


def open_port(host: str, port: int, backlog: int | None = None, *, shared: bool = False) -> socket.socket:
    """Listen on an address. Raises OSError. `shared`: another socket has this port, so `::` leaves IPv4 to it."""
    both = is_everywhere(host) and not shared
    if both and not socket.has_dualstack_ipv6():  # a machine without IPv6
        host = ""
        both = False
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, port), family=family, backlog=backlog, dualstack_ipv6=both)


def listening_socket(host: str, port: int) -> socket.socket:
    """Listen on the first address of a host. Raises OSError."""
    *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
    return open_port(str(address[0]), port)
