"""Where the console of a worker listens: behind the HTTP port, or for `redbroker dev`, on a port of its own."""

import secrets
import socket
from typing import TYPE_CHECKING

from redbroker.console.hosting.process import ConsoleProcess

if TYPE_CHECKING:
    from redbroker.console.hosting.proxy import Proxy
    from redbroker.settings.config import Settings


HOST = "127.0.0.1"
PORT = 9644


def host_behind_http_port(settings: Settings, *, may_change: bool) -> tuple[ConsoleProcess, Proxy]:
    """Return the console's process, and the application that the HTTP port passes its requests to.

    The console listens on a free local port. A random secret, which only the proxy sends, keeps other programs on this
    machine from using that port. The process is not started yet.
    """
    from redbroker.console.hosting.proxy import Proxy  # a slow import, which `redbroker dev` does not need

    listener = socket.create_server((HOST, 0))
    secret = secrets.token_hex()
    process = ConsoleProcess(listener, settings, may_change=may_change, secret=secret)
    _, port = listener.getsockname()
    return process, Proxy(port, secret)


def host_on_own_port(settings: Settings, *, may_change: bool) -> tuple[ConsoleProcess, str]:
    """Return the console's process, and its URL for browsers on this machine. They need no login."""
    try:
        listener = socket.create_server((HOST, PORT))
    except OSError:  # another `redbroker dev` uses it
        listener = socket.create_server((HOST, 0))
    _, port = listener.getsockname()
    return ConsoleProcess(listener, settings, may_change=may_change), f"http://{HOST}:{port}"
