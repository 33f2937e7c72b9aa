"""The server of one worker: listens on the Kafka port, accepts clients, closes silent connections, and drains.

    run()    listen -> register in Redis -> accept -> `ready` … until drain() ends
    drain()  deregister, so that clients use other workers -> stop accepting -> send clients away, for LEAVE_S
             -> end the wait of delayed requests
             -> send the responses to open requests, for at most drain_ms -> close

Killing a worker is safe, because all its state is in Redis, except for fetch sessions, which clients create again.
Draining only saves clients a pause, and repeated requests. If Redis is unreachable, the worker continues to run, and
clients receive retriable errors.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import socket
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

import anyio

from redbroker.base.errors import KafkaError
from redbroker.base.ports import is_everywhere, open_port
from redbroker.broker.authorizer import authorizer_for
from redbroker.broker.connections.connection import ClientConnection
from redbroker.broker.connections.frames import SCRATCH_BYTES
from redbroker.broker.connections.handshakes import Handshakes
from redbroker.broker.connections.open_files import clients_possible
from redbroker.broker.connections.places import Places
from redbroker.broker.connections.tls import Certificates
from redbroker.broker.connections.tls_transport import CHUNK_BYTES, TlsTransport
from redbroker.broker.listeners import Listener, http_listener, listeners_of
from redbroker.broker.memory_limit import recent_bytes_max
from redbroker.broker.metrics.exporter import Exporter
from redbroker.broker.request_context import Broker
from redbroker.broker.shared_settings import shared_settings
from redbroker.broker.state.fetch_sessions import FetchSessions
from redbroker.broker.state.frame_budget import FrameBudget
from redbroker.engine.metadata.workers import CLUSTER_ID
from redbroker.engine.startup import wait_for_storage

if TYPE_CHECKING:
    from starlette.types import ASGIApp

    from redbroker.broker.http.server import HttpServer
    from redbroker.engine import Engine
    from redbroker.settings.config import Settings


log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 0.25
"""How often timeouts and the lag of the event loop are checked."""
BACKLOG = 1_024
LEAVE_S = 1.0
"""How long a worker that stops still answers its clients. Most of them send a request at least once per second."""
TOGETHER_S = 0.1
"""Workers that are stopped together have deregistered after this time."""


class Server:
    """The server of one worker. When `ready` is set, clients can connect, and `addresses` has the advertised addresses.

    `console` handles the pages of the HTTP port. `port` is the real port of the first listener. Its advertised address
    decides the worker's node id.
    """

    def __init__(self, engine: Engine, settings: Settings, console: ASGIApp | None = None) -> None:
        self.engine = engine
        self._console = console
        self.settings = settings
        self.listeners = listeners_of(settings)
        sessions = FetchSessions(settings.fetch_sessions_max)
        self.broker = Broker(engine, settings, sessions, authorizer_for(engine, settings))
        self.metrics = self.broker.metrics
        self.exporter = Exporter(self.broker)
        self.connections: set[ClientConnection] = set()
        self.places = Places(settings, engine.topics.configs, self.metrics, clients_possible())
        self.budget = self.broker.budget = FrameBudget(settings.frame_bytes_in_flight_max, self.connections)
        self.ready = anyio.Event()
        self.certificates: Certificates | None = None
        self._http_listener = http_listener(settings, self.listeners[0])
        encrypted = [listener for listener in (*self.listeners, self._http_listener) if listener.tls]
        if encrypted:
            self.certificates = certificates = Certificates(settings, encrypted)
            engine.workers.certificate_ends_s = lambda: certificates.ends_s
            self.metrics.gauges["redbroker_tls_certificate_expiry_timestamp_seconds"] = (
                "When the TLS certificate expires, in Unix time.",
                lambda: certificates.ends_s,
            )
        if any(listener.client_auth != "none" for listener in self.listeners):
            from redbroker.broker.logins.client_certificates import (
                ClientCertificates,  # a slow import, which few workers need
            )

            self.broker.client_certificates = ClientCertificates(settings, self.broker.audit)
        self.handshakes = Handshakes(self.metrics, self.broker.audit, self.places.room)
        self._encrypted = memoryview(bytearray(CHUNK_BYTES))
        self.port = self.listeners[0].port
        self.addresses: dict[str, tuple[str, int]] = {}
        self.http: HttpServer | None = None
        self._sockets: list[asyncio.Server] = []
        self._drained = anyio.Event()
        self._stopping = False
        self._disconnected: anyio.Event | None = None  # set when the last client has disconnected during the drain
        engine.security.on_change.append(self._close_revoked)
        recent = engine.log.keep_recent(recent_bytes_max(settings))
        gauges = self.metrics.gauges
        gauges["redbroker_worker_ready"] = ("1 if the worker accepts clients.", lambda: int(self.accepting))
        gauges["redbroker_connections"] = ("Open client connections.", lambda: len(self.connections))
        gauges["redbroker_frame_bytes"] = ("Bytes of unanswered requests.", lambda: self.budget.held_bytes)
        gauges["redbroker_recent_bytes"] = ("Memory for the newest records.", lambda: recent.nbytes)
        gauges["redbroker_fetch_sessions"] = ("Cached fetch sessions.", lambda: len(self.broker.fetch_sessions))

    # --- start and stop ---------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Serve until `drain` has ended. If this task is cancelled, close everything at once."""
        try:
            self._open_http_port()
            await wait_for_storage(self.settings, self.engine.security.load)
            await wait_for_storage(self.settings, self.engine.tier.open)
            logins = any(listener.requires_login for listener in self.listeners)
            if logins:
                await self.broker.logins.start()
            await self._listen()
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._check_connections)
                tasks.start_soon(self.engine.security.run)
                tasks.start_soon(self.engine.tier.run)
                tasks.start_soon(self.broker.audit.store)
                tasks.start_soon(self.broker.audit.log_commands, self.engine)
                tasks.start_soon(self.broker.quotas.run)
                if logins:
                    tasks.start_soon(self.broker.logins.run)
                if self.certificates is not None:
                    tasks.start_soon(self.certificates.run)
                if self.http is not None:
                    tasks.start_soon(self.http.run_here)
                    await self.http.listening.wait()
                self.ready.set()
                await self._drained.wait()
                if self.http is not None:
                    self.http.should_exit = True
                tasks.cancel_scope.cancel()
        finally:
            self._close()

    async def drain(self) -> None:
        """Stop the worker. Return when all responses are sent or `drain_ms` is over. A second call waits as well."""
        if self._stopping:
            await self._drained.wait()
            return
        timeout_s = self.settings.drain_ms / 1_000
        self._stopping = True
        others = False
        with anyio.move_on_after(timeout_s):
            others = await self._deregister()
        for accepting in self._sockets:
            accepting.close()
        self.handshakes.close()
        ends_s = anyio.current_time() + timeout_s
        if others:
            await self._send_away(min(LEAVE_S, timeout_s / 2))
        self.broker.drain()
        for connection in list(self.connections):
            connection.drain()
        await self._until_disconnected(ends_s - anyio.current_time())
        self._drained.set()

    async def _send_away(self, timeout_s: float) -> None:
        """Let clients connect to the other workers before this one closes their connections.

        They would otherwise pause for up to two seconds. If librdkafka loses its last connection, it forgets all
        workers, and its transactions can hang for minutes.
        """
        self.broker.leaving = True
        self.broker.end_waits()
        await self._until_disconnected(timeout_s)

    async def _until_disconnected(self, timeout_s: float) -> None:
        if self.connections:
            self._disconnected = anyio.Event()
            with anyio.move_on_after(timeout_s):
                await self._disconnected.wait()

    async def _listen(self) -> None:
        scratch = memoryview(bytearray(SCRATCH_BYTES))
        for listener in self.listeners:
            await self._open(listener, scratch)
        self.port = int(self._sockets[0].sockets[0].getsockname()[1])
        await self._register()
        for accepting in self._sockets:
            await accepting.start_serving()

    async def _open(self, listener: Listener, scratch: memoryview) -> None:
        """Listen on one address. Clients wait in the backlog until the worker has registered."""

        def connection() -> ClientConnection:
            return ClientConnection(
                self.broker, listener, scratch, self.budget, self.admit, self.places.seat, self.forget
            )

        def tls_transport() -> TlsTransport:
            assert self.certificates is not None
            context = self.certificates.context(listener)
            return TlsTransport(listener.name, context, self._encrypted, self.handshakes, connection)

        loop = asyncio.get_running_loop()
        accept = tls_transport if listener.tls else connection
        create = functools.partial(loop.create_server, accept, backlog=BACKLOG, start_serving=False)
        if is_everywhere(listener.host) and not listener.shares_port(self.listeners):  # else it is only for IPv6
            accepting = await create(sock=open_port(listener.host, listener.port))
        else:
            accepting = await create(listener.host, listener.port)
        self._sockets.append(accepting)
        for listening in accepting.sockets:  # accepted sockets inherit this, so half-open connections are closed
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            with listening.dup() as same:  # a port that is only bound could be bound by another worker, too
                same.listen(BACKLOG)
        self.addresses[listener.name] = listener.address(int(accepting.sockets[0].getsockname()[1]))

    async def _register(self) -> None:
        """Register the worker. If Redis rejects writes, for example because its disk is full, wait."""
        host, port = self.advertised
        listeners = [(name, *address) for name, address in self.addresses.items()]
        shared = {**shared_settings(self.settings, self.listeners), CLUSTER_ID: self.engine.cluster_id}.items()
        await wait_for_storage(
            self.settings, lambda: self.engine.workers.register(host, port, self.settings.rack, listeners, shared)
        )
        self.engine.own_rules.announce(f"worker {host}:{port}")

    def _open_http_port(self) -> None:
        """Open the HTTP port before the worker registers, because the worker stops if this port is in use."""
        if self.settings.http_port is not None:
            from redbroker.broker.http.server import (
                HttpServer,  # a slow import, which a worker without HTTP port does not need
            )

            listener = self._http_listener
            tls = None
            if listener.tls and self.certificates is not None:
                tls = functools.partial(self.certificates.context, listener)
            self.http = HttpServer(self.broker, self.health, self.exporter.text, tls, self._console)

    async def _deregister(self) -> bool:
        """Deregister the worker, and return whether its clients can continue at others.

        If Redis is unreachable, its registration times out. Without other workers, clients must not be sent away: they
        would ask for a coordinator again and again, and aiokafka fails if the connection is closed meanwhile.
        """
        workers = self.engine.workers
        alone = len(workers.live()) < 2
        try:
            await workers.deregister()
            if alone or not self.connections:
                return False
            await anyio.sleep(TOGETHER_S)
            await workers.refresh()
        except KafkaError as error:
            log.warning("The worker could not deregister, so its registration will time out: %s", error)
            return False
        return bool(workers.live())

    def _close(self) -> None:
        self._drained.set()
        self.broker.audit.flush()
        self.exporter.close()
        if self.http is not None:
            self.http.close()
        for accepting in self._sockets:
            accepting.close()
        self.handshakes.close()
        for connection in list(self.connections):
            connection.close("stopped")

    # --- state ------------------------------------------------------------------------------------------------

    @property
    def advertised(self) -> tuple[str, int]:
        """The host and port that clients of the first listener receive."""
        return self.addresses[self.listeners[0].name]

    @property
    def accepting(self) -> bool:
        """True from `ready` until `drain`."""
        return self.ready.is_set() and not (self.broker.leaving or self.broker.draining.is_set())

    def health(self) -> dict[str, Any]:
        """Return the details for /healthz."""
        return {
            "accepting": self.accepting,
            "node_id": self.broker.node_id if self.ready.is_set() else None,
            "connections": len(self.connections),
            "frame_bytes": self.budget.held_bytes,
            "event_loop_lag_s": round(self.metrics.loop_lag_s, 6),
        }

    # --- connections ------------------------------------------------------------------------------------------

    def admit(self, connection: ClientConnection) -> bool:
        """Add a new connection, or return False if there are too many or the worker drains."""
        if self.broker.draining.is_set() or self.places.room(connection.session.host) <= 0:
            return False
        if self.broker.quotas.active and not self.broker.quotas.admits(connection.session.host):
            self.metrics.closed("quota")
            return False
        self.metrics.connections_accepted += 1
        self.connections.add(connection)
        self.places.enter(connection)
        return True

    def forget(self, connection: ClientConnection) -> None:
        """Remove a closed connection."""
        if connection in self.connections:
            self.connections.remove(connection)
            self.places.leave(connection)
        if self._disconnected is not None and not self.connections:
            self._disconnected.set()

    async def _check_connections(self) -> None:
        """Measure the lag of the event loop, and close the connections that time out."""
        loop = asyncio.get_running_loop()
        while True:
            due_s = loop.time() + CHECK_INTERVAL_S
            await anyio.sleep(CHECK_INTERVAL_S)
            now_s = loop.time()
            self.metrics.loop_delayed(max(0.0, now_s - due_s))
            self._close_silent(now_s)
            self.handshakes.end_slow(now_s)

    def _close_silent(self, now_s: float) -> None:
        """Close idle connections, and earlier those that stopped inside a frame or do not read their responses.

        If memory is short, a frame must be complete within this time. It is not enough that bytes arrive.
        """
        idle_s = self.settings.idle_connection_ms / 1_000
        stalled_s = self.settings.stalled_connection_ms / 1_000
        short = self.budget.crowded or self.budget.full
        for connection in list(self.connections):
            if connection.stalled_s(now_s) > stalled_s or (short and connection.unfinished_s(now_s) > stalled_s):
                connection.close("stalled")
            elif connection.idle_s(now_s) > idle_s:
                connection.close("idle")
            elif connection.login is not None and connection.login.overdue:
                connection.close("no_login")

    def _close_revoked(self) -> None:
        """Close the connections of deleted users, and of users with another password."""
        for connection in list(self.connections):
            if connection.login is not None and connection.login.revoked:
                connection.close("user_changed")


@contextlib.asynccontextmanager
async def serving(engine: Engine, settings: Settings, console: ASGIApp | None = None) -> AsyncIterator[Server]:
    """Run a server during the `async with` block. It drains at the end."""
    server = Server(engine, settings, console)
    # Not a task group, because that would wrap exceptions of the block in an ExceptionGroup.
    running = asyncio.create_task(server.run())
    ready = asyncio.create_task(server.ready.wait())
    try:
        await asyncio.wait((running, ready), return_when=asyncio.FIRST_COMPLETED)
        if running.done():
            running.result()
        yield server
    finally:
        ready.cancel()
        with anyio.CancelScope(shield=True):
            await server.drain()
            await asyncio.wait((running,))
