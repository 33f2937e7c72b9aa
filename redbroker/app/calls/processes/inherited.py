"""Separates the template from what it has inherited from the app: connections, signals, and the event loop.

Nothing is closed in the usual way. That would send a last message through a connection which the app still uses.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import io
import os
import socket
import stat
import sys

from redbroker.app.calls.django_connections import forget_connections
from redbroker.base.python_internals import forget_exit_functions, forget_running_loop
from redbroker.client.blocking import BEFORE_FORK
from redbroker.client.connection import Connection


def leave_app(own: socket.socket) -> None:
    """Call this first in the template. `own` is the only connection that stays."""
    gc.freeze()  # no object of the app is deleted here, and the processes continue to share its memory
    forget_running_loop()
    asyncio.set_event_loop(None)
    sys.set_asyncgen_hooks(None, None)
    forget_exit_functions()
    _disconnect(own)
    Connection.logs_risks = False  # the app logs them; each child that sends would repeat it
    BEFORE_FORK.append(forget_connections())
    if isinstance(sys.stdout, io.TextIOWrapper) and not sys.stdout.closed:
        sys.stdout.reconfigure(line_buffering=True)  # a child that is killed would lose its buffer


def flush_output() -> None:
    """Write what `print` has buffered."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):  # it may be closed, or None
            stream.flush()


def _disconnect(own: socket.socket) -> None:
    """Replace each connection and listening socket with one that the other side has closed.

    So the number of the descriptor stays in use, and a library that finds the socket connects again. Files, pipes and
    datagram sockets stay: logs use them. Standard output can be a socket, too, for example with systemd.
    """
    kept = {_socket_id(each) for each in (0, 1, 2, own.fileno())} | {None}
    numbers = map(int, os.listdir("/proc/self/fd" if os.path.exists("/proc/self/fd") else "/dev/fd"))
    inherited = [each for each in numbers if _socket_id(each) not in kept]
    timeout_s = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)  # with a timeout, a new socket object changes the mode of the app's socket
    closed, other = socket.socketpair()
    with closed, other:
        for number in inherited:
            with socket.socket(fileno=os.dup(number)) as found:
                if found.type == socket.SOCK_STREAM:
                    os.dup2(closed.fileno(), number, inheritable=False)
    socket.setdefaulttimeout(timeout_s)


def _socket_id(descriptor: int) -> int | None:
    """A number that all descriptors of one socket share; None if it is no socket."""
    try:
        found = os.fstat(descriptor)
    except OSError:
        return None
    return found.st_ino if stat.S_ISSOCK(found.st_mode) else None
