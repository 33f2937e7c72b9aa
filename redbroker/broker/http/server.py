"""The HTTP server of one worker: metrics and health probes. A worker without an `http_port` does not import it.

/livez     200 if the event loop runs. It ignores Redis, because restarting a worker does not repair Redis.
/readyz    200 if the worker accepts clients, 503 while it starts or drains
/healthz   the same status as /readyz, with details as JSON
/metrics   the metrics in Prometheus' text format, also if Redis is unreachable
/          all other paths: the console (redbroker/console/), if its setting is not `off`

Everything but /livez and /readyz is behind a login (login.py, console_login.py).

Only this module imports uvicorn, because it uses parts that uvicorn does not document.
"""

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
import uvicorn.lifespan.off  # `Config.load` would import these two while a connection to Redis opens
import uvicorn.protocols.http.auto
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route
from uvicorn.protocols.http.h11_impl import H11Protocol

from redbroker.base.ports import listen_on_host
from redbroker.broker.connections.handshakes import Handshakes
from redbroker.broker.connections.tls_transport import CHUNK_BYTES, TlsTransport
from redbroker.broker.http.console_login import ConsoleLogin
from redbroker.broker.http.console_quota import ConsoleQuota
from redbroker.broker.http.login import HttpLogin
from redbroker.broker.http.unknown import respond_not_found
from redbroker.security.addresses import identify_machine

if TYPE_CHECKING:
    from starlette.types import ASGIApp

    from redbroker.broker.request_context import Broker


PROMETHEUS_TEXT = "text/plain; version=0.0.4; charset=utf-8"
CONNECTION_S_MAX = 30
"""A connection serves one request, and is closed after this time."""
CONNECTIONS_MAX = 1_000
"""With more connections, the oldest one of the machine with most is closed. So slow clients neither use up the open
files nor block others."""
DECRYPTED_BUFFER = memoryview(bytearray(16_384))
"""Decrypted bytes. They are copied at once, so all connections share this buffer."""

Health = Callable[[], dict[str, Any]]
"""Returns the details for /healthz. `accepting` is True if the worker accepts clients."""
MetricsText = Callable[[], Awaitable[bytes]]
TlsContext = Callable[[], ssl.SSLContext]
"""Returns the context for the next connection. It changes when the certificate is renewed."""


def create_application(health: Health, metrics_text: MetricsText) -> Starlette:
    """Return the HTTP application of one worker, without the console."""

    async def livez(_: Request) -> Response:
        return PlainTextResponse("alive\n")

    async def readyz(_: Request) -> Response:
        if health()["accepting"]:
            return PlainTextResponse("ready\n")
        return PlainTextResponse("not ready\n", status_code=503)

    async def healthz(_: Request) -> Response:
        details = health()
        return JSONResponse(details, status_code=200 if details["accepting"] else 503)

    async def metrics(_: Request) -> Response:
        return Response(await metrics_text(), media_type=PROMETHEUS_TEXT)

    return Starlette(
        routes=[
            Route("/livez", livez),
            Route("/readyz", readyz),
            Route("/healthz", healthz),
            Route("/metrics", metrics),
        ],
        exception_handlers={404: respond_not_found},
    )


class HttpConnection(H11Protocol):
    """A connection of limited duration. The login finds the client's certificate in the state of each request."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Start the time limit, close another connection if there are too many, and prepare the state for the login.

        That state has the client's certificate, and a cancel scope that ends the login if the client disconnects.
        """
        super().connection_made(transport)
        self._time_limit = self.loop.call_later(CONNECTION_S_MAX, transport.abort)
        if len(self.connections) > CONNECTIONS_MAX:
            self._close_oldest_of_busiest_machine()
        tls = transport.get_extra_info("ssl_object")
        certificate = tls.getpeercert(binary_form=True) if tls else None
        cancel_scope_class = self.app_state["scope_class"]  # set by `HttpServer.startup`
        self._login_scope = cancel_scope_class()
        self.app_state = {"certificate": certificate, "login": self._login_scope}

    def _close_oldest_of_busiest_machine(self) -> None:
        """Close the oldest connection of the machine that has the most connections."""
        connections = cast("set[HttpConnection]", self.connections)
        counts_by_machine = Counter(connection.machine for connection in connections)
        # All connections have the same time limit, so the oldest one has the earliest deadline.
        oldest = max(
            connections, key=lambda connection: (counts_by_machine[connection.machine], -connection._time_limit.when())
        )
        oldest.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the time limit, and a login that is still being checked."""
        self._time_limit.cancel()
        self._login_scope.cancel()
        super().connection_lost(exc)

    @property
    def machine(self) -> str:
        """The client's IPv4 address, or the /64 network of its IPv6 address."""
        return identify_machine(self.client[0] if self.client else "")

    # `TlsTransport` writes into a buffer. Without TLS, the event loop calls `data_received`.

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for decrypted bytes."""
        return DECRYPTED_BUFFER

    def buffer_updated(self, nbytes: int) -> None:
        """Process decrypted bytes."""
        self.data_received(bytes(DECRYPTED_BUFFER[:nbytes]))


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
        config.load()
        super().__init__(config)
        self._idle_s = idle_s
        self._request_count = 0
        self._quiet_s = 0.0

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Do not change the signal handlers."""
        yield

    async def on_tick(self, counter: int) -> bool:
        """Return True to stop, also after `idle_s` without a request. uvicorn calls this ten times per second."""
        request_count = self.server_state.total_requests
        if request_count == self._request_count:
            self._quiet_s += 0.1  # one tick without a request
        else:
            self._quiet_s = 0.0
        self._request_count = request_count
        return await super().on_tick(counter) or self._quiet_s > self._idle_s


class HttpServer(Uvicorn):
    """The HTTP server of a worker: uvicorn, running in the worker's own event loop.

    The constructor opens the port itself, and raises OSError if it is in use; uvicorn would end the process instead. It
    raises SettingsError if the settings for the login are wrong.
    """

    def __init__(
        self, broker: Broker, health: Health, metrics_text: MetricsText, tls: TlsContext | None, console: ASGIApp | None
    ) -> None:
        settings = broker.settings
        self.listening = anyio.Event()
        self.servers = []
        self.login = HttpLogin(create_application(health, metrics_text), settings, broker.audit)
        if console is not None:
            limited_console = ConsoleQuota(console, broker.quotas)
            self.login.console = ConsoleLogin(limited_console, self.login, settings, broker.engine.security)
        self._get_tls_context = tls
        self._handshakes = Handshakes(broker.metrics, broker.audit, make_room=lambda host: CONNECTIONS_MAX)
        self._socket = listen_on_host(settings.http_host, settings.http_port or 0)
        super().__init__(self.login, ("Connection", "close"))

    async def serve_on_port(self) -> None:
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
        # Each connection needs a cancel scope, but is created outside a task, where `anyio.CancelScope()` fails if
        # sniffio is installed. So find the concrete class here, inside a task, and pass it to the connections.
        state = {"scope_class": type(anyio.CancelScope())}
        create_connection = functools.partial(HttpConnection, self.config, self.server_state, state)
        tls_buffer = memoryview(bytearray(CHUNK_BYTES))

        def create_tls_transport() -> TlsTransport:
            assert self._get_tls_context is not None
            return TlsTransport("http", self._get_tls_context(), tls_buffer, self._handshakes, create_connection)

        protocol_factory = create_connection if self._get_tls_context is None else create_tls_transport
        server = await asyncio.get_running_loop().create_server(protocol_factory, sock=self._socket)
        self.servers = [server]
        self.started = True
        self.listening.set()

    async def on_tick(self, counter: int) -> bool:
        """Close clients whose TLS handshake takes too long, and return True if the server must stop.

        uvicorn calls this ten times per second.
        """
        self._handshakes.close_timed_out(asyncio.get_running_loop().time())
        return await super().on_tick(counter)

    @property
    def port(self) -> int:
        """The real port. `http_port` may be 0."""
        return int(self._socket.getsockname()[1])
