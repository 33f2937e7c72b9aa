"""A small HTTP server in a thread with its own event loop. h11 reads the requests, one per connection.

It shares the process with the app, so it limits the time, the memory and the open files that clients can use.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import socket
import threading
import weakref
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import NamedTuple

import h11

from redbroker.base.background import stop
from redbroker.base.earlier_names import logger_name
from redbroker.base.ports import listening_socket
from redbroker.base.timeouts import timeout
from redbroker.security.addresses import PROBES, is_loopback, loopback_refusal
from redbroker.settings.config import SettingsError

log = logging.getLogger(logger_name(__name__))

CONNECTION_S_MAX = 10.0
CONNECTIONS_MAX = 64
"""With more connections, the oldest one is closed. So slow clients neither use up the open files nor block others."""
REQUEST_BYTES_MAX = 16_384
PAUSE_S = 0.002
"""After each new connection and each part of a request. Meanwhile, the app has the interpreter for itself."""
FAILED_PAUSE_S = 0.1
STOP_S = 2.0


class Response(NamedTuple):
    """The response to a request."""

    status: int
    body: bytes
    content_type: str = "text/plain; charset=utf-8"


class HttpThread:
    """Serves within `with`. `respond` receives the path of each GET or HEAD request.

    The constructor opens the port, and raises SettingsError if that fails.
    """

    def __init__(self, host: str, port: int, respond: Callable[[str], Awaitable[Response]]) -> None:
        self._socket = own_socket(host, port)
        self._respond = respond
        self._only_here = is_loopback(self._socket.getsockname()[0])
        self._loop = asyncio.SelectorEventLoop()
        self._stopping = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="redbroker-http", daemon=True)
        self._connections: dict[asyncio.Task[None], socket.socket] = {}  # the oldest one first
        PORTS.add(self._socket)
        log.info("Probes and metrics: port %d of %s", self._socket.getsockname()[1], host)

    def __enter__(self) -> None:
        self._thread.start()

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join(STOP_S)

    def _run(self) -> None:
        with self._socket, asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        accepting = asyncio.create_task(self._accept())
        await self._stopping.wait()
        await stop(accepting, *self._connections)

    async def _accept(self) -> None:
        while True:
            try:
                client, _ = await self._loop.sock_accept(self._socket)
            except OSError:  # the client has gone, or the process has too many open files
                await asyncio.sleep(FAILED_PAUSE_S)
                continue
            if len(self._connections) >= CONNECTIONS_MAX:
                await stop(next(iter(self._connections)))
            task = asyncio.create_task(self._handle(client))
            self._connections[task] = client
            task.add_done_callback(lambda ended: self._connections.pop(ended).close())
            await asyncio.sleep(PAUSE_S)

    async def _handle(self, client: socket.socket) -> None:
        http = h11.Connection(h11.SERVER, REQUEST_BYTES_MAX)
        with contextlib.suppress(OSError, h11.ProtocolError):  # also TimeoutError
            async with timeout(CONNECTION_S_MAX):
                while (request := http.next_event()) is h11.NEED_DATA:
                    http.receive_data(await self._loop.sock_recv(client, REQUEST_BYTES_MAX))
                    await asyncio.sleep(PAUSE_S * len(self._connections))
                if isinstance(request, h11.Request):
                    await self._loop.sock_sendall(client, encoded(http, request, await self._response(request)))

    async def _response(self, request: h11.Request) -> Response:
        if request.method not in (b"GET", b"HEAD"):
            return Response(405, b"This port accepts only GET and HEAD.\n")
        path = request.target.partition(b"?")[0].decode("latin-1")
        host = dict(request.headers).get(b"host", b"")
        if self._only_here and path not in PROBES and (refusal := loopback_refusal(host)):
            return Response(403, f"{refusal} Fix: use an IP address or localhost, also in a proxy.\n".encode())
        try:
            return await self._respond(path)
        except Exception:
            log.exception("A request for %r has failed.", request.target[:100])
            return Response(500, b"The request has failed. The log of the app has the reason.\n")


def encoded(http: h11.Connection, request: h11.Request, response: Response) -> bytes:
    """A response as it is sent."""
    status, body, content_type = response
    headers = [("Content-Type", content_type), ("Content-Length", str(len(body))), ("Connection", "close")]
    head = http.send(h11.Response(status_code=status, headers=headers, reason=HTTPStatus(status).phrase))
    return head if request.method == b"HEAD" else head + body


def own_socket(host: str, port: int) -> socket.socket:
    """Open a port on the first address of a host."""
    try:
        opened = listening_socket(host, port)
    except (OSError, UnicodeError) as error:
        in_use = getattr(error, "errno", None) == errno.EADDRINUSE
        problem = f"Port {port} of {host} is in use" if in_use else f"Port {port} of {host} cannot be opened: {error}"
        raise SettingsError(
            f"{problem}. Fix: choose another address with app.run(http=…), --http or REDBROKER_APP_HTTP. Each process"
            " on a machine needs its own port."
        ) from None
    opened.setblocking(False)
    return opened


PORTS: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def _after_fork() -> None:
    """A child process must not keep the port: it may outlive the app, whose successor needs it."""
    for each in list(PORTS):
        each.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
