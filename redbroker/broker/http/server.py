"""The HTTP server of one worker: metrics and health probes. A worker without an `http_port` does not import it.

/livez     200 if the event loop runs. It ignores Redis, because restarting a worker does not repair Redis.
/readyz    200 if the worker accepts clients, 503 while it starts or drains
/healthz   the same status as /readyz, with details as JSON
/metrics   the metrics in Prometheus' text format, also if Redis is unreachable
/          all other paths: the console (redbroker/console/), if its setting is not `off`

Everything but /livez and /readyz is behind a login (login.py, console_login.py).

Only this module imports uvicorn, because it uses parts that uvicorn does not document.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import math
import socket
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Any, cast

import anyio
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route
from uvicorn.protocols.http.h11_impl import H11Protocol

from redbroker.base.ports import listening_socket
from redbroker.broker.connections.handshakes import Handshakes
from redbroker.broker.connections.tls_transport import CHUNK_BYTES, TlsTransport
from redbroker.broker.http.console_login import ConsoleLogin
from redbroker.broker.http.login import HttpLogin
from redbroker.broker.http.unknown import no_console
from redbroker.security.addresses import machine_of

if TYPE_CHECKING:
    from starlette.types import ASGIApp

    from redbroker.broker.request_context import Broker


PROMETHEUS_TEXT = "text/plain; version=0.0.4; charset=utf-8"
CONNECTION_S_MAX = 30
"""A connection serves one request, and is closed after this time."""
CONNECTIONS_MAX = 1_000
"""With more connections, the oldest one of the machine with most is closed. So slow clients neither use up the open
files nor block others."""
RECEIVED = memoryview(bytearray(16_384))
"""Decrypted bytes. They are copied at once, so all connections share this buffer."""

Health = Callable[[], dict[str, Any]]
"""Returns the details for /healthz. `accepting` is True if the worker accepts clients."""
MetricsText = Callable[[], Awaitable[bytes]]
TlsContext = Callable[[], ssl.SSLContext]
"""Returns the context for the next connection. It changes when the certificate is renewed."""


def application(health: Health, metrics_text: MetricsText) -> Starlette:
    """Return the HTTP application of one worker, without the console."""

    async def livez(_: Request) -> Response:
        return PlainTextResponse("alive\n")

    async def readyz(_: Request) -> Response:
        return PlainTextResponse("ready\n") if health()["accepting"] else PlainTextResponse("not ready\n", 503)

    async def healthz(_: Request) -> Response:
        details = health()
        return JSONResponse(details, 200 if details["accepting"] else 503)

    async def metrics(_: Request) -> Response:
        return Response(await metrics_text(), media_type=PROMETHEUS_TEXT)

    return Starlette(
        routes=[
            Route("/livez", livez),
            Route("/readyz", readyz),
            Route("/healthz", healthz),
            Route("/metrics", metrics),
        ],
        exception_handlers={404: no_console},
    )


class HttpConnection(H11Protocol):
    """A connection of limited duration. The login finds the client's certificate in the state of each request."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Start the time limit."""
        super().connection_made(transport)
        self._end = self.loop.call_later(CONNECTION_S_MAX, transport.abort)
        if len(self.connections) > CONNECTIONS_MAX:
            connections = cast("set[HttpConnection]", self.connections)
            of_machine = Counter(each.machine for each in connections)
            oldest = max(connections, key=lambda each: (of_machine[each.machine], -each._end.when()))
            oldest.transport.abort()
        tls = transport.get_extra_info("ssl_object")
        self._login = self.app_state["scope_class"]()
        self.app_state = {"certificate": tls and tls.getpeercert(True), "login": self._login}

    def connection_lost(self, exc: Exception | None) -> None:
        """End the time limit, and a login that waits."""
        self._end.cancel()
        self._login.cancel()
        super().connection_lost(exc)

    @property
    def machine(self) -> str:
        """The machine of the client."""
        return machine_of(self.client[0] if self.client else "")

    # `TlsTransport` writes into a buffer. Without TLS, the event loop calls `data_received`.

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for decrypted bytes."""
        return RECEIVED

    def buffer_updated(self, nbytes: int) -> None:
        """Process decrypted bytes."""
        self.data_received(bytes(RECEIVED[:nbytes]))


class Uvicorn(uvicorn.Server):
    """uvicorn without signal handlers. It stops `idle_s` seconds after the last request."""

    def __init__(self, app: ASGIApp, *headers: tuple[str, str], idle_s: float = math.inf) -> None:
        logging.getLogger("uvicorn.error").setLevel(logging.ERROR)  # it warns of each malformed request
        config = uvicorn.Config(
            app,
            ws="none",
            log_config=None,
            access_log=False,
            lifespan="off",
            proxy_headers=False,  # the log must contain the real address of a failed login
            headers=list(headers),
            timeout_graceful_shutdown=1,
        )
        config.load()  # it imports the protocols
        super().__init__(config)
        self._idle_s = idle_s
        self._requests = 0
        self._quiet_s = 0.0

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Do not change the signal handlers."""
        yield

    async def on_tick(self, counter: int) -> bool:
        """Return True to stop. uvicorn calls this ten times per second."""
        requests = self.server_state.total_requests
        self._quiet_s = 0.0 if requests != self._requests else self._quiet_s + 0.1
        self._requests = requests
        return await super().on_tick(counter) or self._quiet_s > self._idle_s


class HttpServer(Uvicorn):
    """uvicorn in the event loop of the worker.

    The constructor opens the port and raises OSError if it is in use. uvicorn would end the process. It raises
    SettingsError if the login cannot work.
    """

    def __init__(
        self, broker: Broker, health: Health, metrics_text: MetricsText, tls: TlsContext | None, console: ASGIApp | None
    ) -> None:
        settings = broker.settings
        self.listening = anyio.Event()
        self.servers = []
        self.login = HttpLogin(application(health, metrics_text), settings, broker.audit)
        if console is not None:
            self.login.console = ConsoleLogin(console, self.login, settings, broker.engine.security)
        self._tls = tls
        self._handshakes = Handshakes(broker.metrics, broker.audit, lambda host: CONNECTIONS_MAX)
        self._socket = listening_socket(settings.http_host, settings.http_port or 0)
        super().__init__(self.login, ("Connection", "close"))

    async def run_here(self) -> None:
        """Serve until `should_exit` is set."""
        await self.serve([self._socket])

    def close(self) -> None:
        """Close the port, also if the server never ran."""
        self._handshakes.close()
        for server in self.servers:  # the event loop must forget the socket before it is closed
            server.close()
        self._socket.close()

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Start listening, and set `listening`."""
        # If sniffio is installed, `anyio.CancelScope()` fails outside a task, where connections begin.
        state = {"scope_class": type(anyio.CancelScope())}
        connection = functools.partial(HttpConnection, self.config, self.server_state, state)
        encrypted = memoryview(bytearray(CHUNK_BYTES))

        def tls_transport() -> TlsTransport:
            assert self._tls is not None
            return TlsTransport("http", self._tls(), encrypted, self._handshakes, connection)

        accept = connection if self._tls is None else tls_transport
        self.servers = [await asyncio.get_running_loop().create_server(accept, sock=self._socket)]
        self.started = True
        self.listening.set()

    async def on_tick(self, counter: int) -> bool:
        """Close clients whose handshake takes too long. uvicorn calls this ten times per second."""
        self._handshakes.end_slow(asyncio.get_running_loop().time())
        return await super().on_tick(counter)

    @property
    def port(self) -> int:
        """The real port. `http_port` may be 0."""
        return int(self._socket.getsockname()[1])
