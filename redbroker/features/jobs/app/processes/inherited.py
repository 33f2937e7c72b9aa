"""Separates the template from what it has inherited from the app: connections, signals, and the event loop.

Nothing is closed in the usual way. That would send a last message through a connection which the app still uses.
"""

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
from redbroker.client.blocking_client import KEPT_FROM_PARENT
from redbroker.client.connection import Connection

STANDARD_STREAMS = (0, 1, 2)


def leave_app(control: socket.socket) -> None:
    """Detach this process from the app's event loop, exit functions and connections. Only `control` stays connected.

    Call this first in the template process, the fork of the app from which the children are forked.
    """
    # Hide the app's objects from the garbage collector, so that it neither finalizes them nor copies their memory.
    gc.freeze()
    forget_running_loop()
    asyncio.set_event_loop(None)
    sys.set_asyncgen_hooks(None, None)
    forget_exit_functions()
    _disconnect(control)
    Connection.logs_risks = False  # the app logs them; each child that sends would repeat it
    Connection.refuses_lossy_storage = False  # the app checks it at its start, which is after this fork
    KEPT_FROM_PARENT.append(forget_connections())
    if isinstance(sys.stdout, io.TextIOWrapper) and not sys.stdout.closed:
        sys.stdout.reconfigure(line_buffering=True)  # a child that is killed would lose its buffer


def flush_output() -> None:
    """Write what `print` has buffered."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):  # it may be closed, or None
            stream.flush()


def _disconnect(control: socket.socket) -> None:
    """Cut this forked process off from the connections and listening sockets that it has inherited from the app.

    Each such descriptor is replaced with a socket whose other end is closed. Its number thus stays in use, and a
    library that still has it sees a lost connection and connects again.

    `control`, files, pipes and datagram sockets are kept: logs use the last three. So are the standard streams, which
    can be sockets, for example with systemd.
    """
    kept_ids = {_get_socket_id(descriptor) for descriptor in (*STANDARD_STREAMS, control.fileno())}
    kept_ids.add(None)  # the id of every descriptor that is not a socket
    folder = "/proc/self/fd" if os.path.exists("/proc/self/fd") else "/dev/fd"
    descriptors = map(int, os.listdir(folder))
    inherited = [descriptor for descriptor in descriptors if _get_socket_id(descriptor) not in kept_ids]
    timeout_s = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)  # with a default timeout, wrapping a socket makes it non-blocking for the app, too
    dead_end, peer = socket.socketpair()
    with dead_end, peer:
        for descriptor in inherited:
            with socket.socket(fileno=os.dup(descriptor)) as inherited_socket:
                if inherited_socket.type == socket.SOCK_STREAM:
                    os.dup2(dead_end.fileno(), descriptor, inheritable=False)
    socket.setdefaulttimeout(timeout_s)


def _get_socket_id(descriptor: int) -> int | None:
    """Return a number that all descriptors of one socket share, or None if the descriptor is no socket."""
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return status.st_ino if stat.S_ISSOCK(status.st_mode) else None
