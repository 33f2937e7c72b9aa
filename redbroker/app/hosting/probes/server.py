"""A small HTTP server in a thread with its own event loop. h11 reads the requests, one per connection.

It shares the process with the app, so it limits the time, the memory and the open files that clients can use.
"""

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

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.backoff import Backoff
from redbroker.base.periodic import repeat
from redbroker.base.ports import listen_on_host
from redbroker.security.addresses import PROBES, explain_refused_host, is_loopback
from redbroker.settings.config import SettingsError

log = logging.getLogger(__name__)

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
        self._socket = open_listening_socket(host, port)
        self._respond = respond
        self._own_name = host.lower().removesuffix(".")
        self._is_loopback = is_loopback(self._socket.getsockname()[0])
        self._loop = asyncio.SelectorEventLoop()
        self._stopping = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="redbroker-http", daemon=True)
        self._connections: dict[asyncio.Task[None], socket.socket] = {}  # the oldest one first
        self._backoff = Backoff(FAILED_PAUSE_S)
        LISTENING_SOCKETS.add(self._socket)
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
        accepting = start_own_task(repeat("Accepting an HTTP connection", self._accept, PAUSE_S, first_s=0))
        await self._stopping.wait()
        await cancel_and_wait(accepting, *self._connections)

    async def _accept(self) -> None:
        """Accept one connection, and handle it in a task. If there are too many, close the oldest."""
        try:
            client, _ = await self._loop.sock_accept(self._socket)
        except OSError:  # the client has gone, or the process has too many open files
            await self._backoff.sleep()
            return
        if len(self._connections) >= CONNECTIONS_MAX:
            oldest_task = next(iter(self._connections))
            await cancel_and_wait(oldest_task)
        task = start_own_task(self._handle(client))
        self._connections[task] = client
        task.add_done_callback(lambda ended: self._connections.pop(ended).close())

    async def _handle(self, client: socket.socket) -> None:
        """Read one request from a connection and respond, within `CONNECTION_S_MAX`. Errors only end the connection."""
        http = h11.Connection(h11.SERVER, REQUEST_BYTES_MAX)
        with contextlib.suppress(OSError, h11.ProtocolError):  # also TimeoutError
            async with asyncio.timeout(CONNECTION_S_MAX):
                while (request := http.next_event()) is h11.NEED_DATA:
                    http.receive_data(await self._loop.sock_recv(client, REQUEST_BYTES_MAX))
                    # Leave the interpreter to the app, so that clients that send byte by byte cannot slow it down.
                    await asyncio.sleep(PAUSE_S * len(self._connections))
                if isinstance(request, h11.Request):
                    response = await self._make_response(request)
                    await self._loop.sock_sendall(client, encode_response(http, request, response))

    async def _make_response(self, request: h11.Request) -> Response:
        """Return the response to a request.

        On a loopback port, a request with a foreign name in its `Host` header gets 403, as a guard against DNS
        rebinding. The paths of probes are exempt. The name on which the port listens is not foreign.
        """
        if request.method not in (b"GET", b"HEAD"):
            return Response(405, b"This port accepts only GET and HEAD.\n")
        path = request.target.partition(b"?")[0].decode("latin-1")
        host = dict(request.headers).get(b"host", b"")
        checks_host = self._is_loopback and path not in PROBES
        refusal = explain_refused_host(host, own_names=[self._own_name]) if checks_host else None
        if refusal:
            return Response(403, f"{refusal} Fix: use an IP address or localhost, also in a proxy.\n".encode())
        try:
            return await self._respond(path)
        except Exception:
            log.exception("A request for %r has failed.", request.target[:100])
            return Response(500, b"The request has failed. The log of the app has the reason.\n")


def encode_response(http: h11.Connection, request: h11.Request, response: Response) -> bytes:
    """Return the bytes of a response. That to a HEAD request has no body."""
    status, body, content_type = response
    headers = [("Content-Type", content_type), ("Content-Length", str(len(body))), ("Connection", "close")]
    head = http.send(h11.Response(status_code=status, headers=headers, reason=HTTPStatus(status).phrase))
    return head if request.method == b"HEAD" else head + body


def open_listening_socket(host: str, port: int) -> socket.socket:
    """Return a non-blocking socket that listens on the first address of a host. Raises `SettingsError` if it cannot."""
    try:
        listener = listen_on_host(host, port)
    except (OSError, UnicodeError) as error:
        in_use = getattr(error, "errno", None) == errno.EADDRINUSE
        problem = f"Port {port} of {host} is in use" if in_use else f"Port {port} of {host} cannot be opened: {error}"
        raise SettingsError(
            f"{problem}. Fix: choose another address with app.run(http=…), --http or REDBROKER_APP_HTTP. Each process"
            " on a machine needs its own port."
        ) from None
    listener.setblocking(False)
    return listener


LISTENING_SOCKETS: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def _after_fork() -> None:
    """Close the listening sockets in a forked child. If it outlived the app, the next app could not open the ports."""
    for listener in list(LISTENING_SOCKETS):
        listener.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
