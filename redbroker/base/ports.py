"""Opens the ports that RedBroker listens on."""

import errno
import logging
import socket
from functools import cache

log = logging.getLogger(__name__)


def is_ipv6_wildcard(host: str) -> bool:
    """Return whether the host is `::`, which stands for all addresses of IPv6 and of IPv4."""
    return ":" in host and set(host) <= {":", "0"}


def open_port(host: str, port: int, backlog: int | None = None, *, shared: bool = False) -> socket.socket:
    """Return a socket that listens on an address. Raises OSError.

    The host `::` means all addresses, of both IPv6 and IPv4. Pass `shared` if another listener uses the same port
    number: then `::` takes only IPv6, and leaves the IPv4 addresses free. It also takes only IPv6, with a warning, if
    another program has the port for IPv4.
    """
    dual_stack = is_ipv6_wildcard(host) and not shared
    if dual_stack and not socket.has_dualstack_ipv6():  # a machine without IPv6
        host = ""  # all IPv4 addresses
        dual_stack = False
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, backlog=backlog, dualstack_ipv6=dual_stack)
    except OSError as error:
        if not dual_stack or error.errno != errno.EADDRINUSE:
            raise
    ipv6_socket = socket.create_server((host, port), family=family, backlog=backlog)
    _warn_of_missing_ipv4(port)
    return ipv6_socket


@cache  # once for each port: a worker opens it twice, first only to check it
def _warn_of_missing_ipv4(port: int) -> None:
    log.warning(
        "Port %d is in use for IPv4, so [::]:%d accepts only IPv6. Fix: if clients need IPv4, choose another port.",
        port,
        port,
    )


def listen_on_host(host: str, port: int) -> socket.socket:
    """Resolve a host name, and return a socket that listens on its first address. Raises OSError."""
    *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
    return open_port(str(address[0]), port)
