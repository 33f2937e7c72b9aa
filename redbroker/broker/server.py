"""The server of one worker: listens on the Kafka port, accepts clients, closes silent connections, and drains.

    run()    listen -> register in Redis -> accept -> `ready` … until drain() ends
    drain()  deregister, so that clients use other workers -> stop accepting -> send clients away, for LEAVE_S
             -> end the wait of delayed requests
             -> send the responses to open requests, for at most drain_ms -> close

Killing a worker is safe, because all its state is in Redis, except for fetch sessions, which clients create again.
Draining only saves clients a pause, and repeated requests. If Redis is unreachable, the worker continues to run, and
clients receive retriable errors.
"""

import asyncio
import contextlib
import functools
import logging
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import TYPE_CHECKING, Any

import anyio

from redbroker.base.background import start_own_task
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat_after
from redbroker.base.ports import is_ipv6_wildcard, open_port
from redbroker.broker.authorizer import create_authorizer
from redbroker.broker.connections.connection import ClientConnection
from redbroker.broker.connections.connection_slots import ConnectionSlots
from redbroker.broker.connections.frames import SCRATCH_BYTES
from redbroker.broker.connections.handshakes import Handshakes
from redbroker.broker.connections.open_files import raise_open_files_limit
from redbroker.broker.connections.tls import Certificates
from redbroker.broker.connections.tls_transport import CHUNK_BYTES, TlsTransport
from redbroker.broker.memory_limit import compute_recent_bytes_max
from redbroker.broker.metrics.exporter import Exporter
from redbroker.broker.request_context import Broker
from redbroker.broker.shared_settings import hash_shared_settings
from redbroker.broker.state.fetch_sessions import FetchSessions
from redbroker.broker.state.frame_budget import FrameBudget
from redbroker.engine.metadata.workers import CLUSTER_ID
from redbroker.engine.startup import wait_for_storage
from redbroker.security.listeners import Listener, load_checked_listeners, make_http_listener

if TYPE_CHECKING:
    from starlette.types import ASGIApp

    from redbroker.broker.extensions import BrokerExtensions
    from redbroker.broker.http.server import HttpServer
    from redbroker.engine import Engine
    from redbroker.settings.config import Settings


log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 0.25
"""How often timeouts and the lag of the event loop are checked."""
BACKLOG = 1_024
LEAVE_S = 1.0
"""How long a worker that stops still answers its clients. Most of them send a request at least once per second."""
DEREGISTER_WAIT_S = 0.1
"""Workers that are stopped together have deregistered after this time."""


class Server:
    """The server of one worker. When `ready` is set, clients can connect, and `addresses` has the advertised addresses.

    `console` handles the pages of the HTTP port. `port` is the real port of the first listener. Its advertised address
    decides the worker's node id.
    """

    def __init__(
        self, engine: Engine, settings: Settings, extensions: BrokerExtensions, console: ASGIApp | None = None
    ) -> None:
        self.engine = engine
        self._console = console
        self.settings = settings
        self.listeners = load_checked_listeners(settings)
        self._has_logins = any(listener.requires_login for listener in self.listeners)
        fetch_sessions = FetchSessions(settings.fetch_sessions_max)
        self.broker = Broker(engine, settings, extensions, fetch_sessions, create_authorizer(engine, settings))
        self.metrics = self.broker.metrics
        self.exporter = Exporter(self.broker)
        self.connections: set[ClientConnection] = set()
        connections_possible = raise_open_files_limit()
        self.connection_slots = ConnectionSlots(settings, engine.topics.configs, self.metrics, connections_possible)
        self.budget = FrameBudget(settings.frame_bytes_in_flight_max, self.connections)
        self.broker.budget = self.budget
        self.ready = anyio.Event()
        self.certificates: Certificates | None = None
        self._http_listener = make_http_listener(settings, self.listeners[0])
        self._set_up_tls()
        self.handshakes = Handshakes(self.metrics, self.broker.audit, self.connection_slots.make_room)
        self._tls_buffer = memoryview(bytearray(CHUNK_BYTES))  # all TLS connections receive into it
        self.port = self.listeners[0].port
        self.addresses: dict[str, tuple[str, int]] = {}
        self.http: HttpServer | None = None
        self._socket_servers: list[asyncio.Server] = []
        self._drained = anyio.Event()
        self._stopping = False
        self._all_disconnected: anyio.Event | None = None  # set when the last client has disconnected during the drain
        engine.security.on_change.append(self._close_revoked)
        engine.cache_sweeper.add(self.broker.forget_deleted)
        recent = engine.log.keep_recent(compute_recent_bytes_max(settings))
        gauges = self.metrics.gauges
        gauges["redbroker_worker_ready"] = ("1 if the worker accepts clients.", lambda: int(self.accepting))
        gauges["redbroker_connections"] = ("Open client connections.", lambda: len(self.connections))
        gauges["redbroker_frame_bytes"] = ("Bytes of unanswered requests.", lambda: self.budget.held_bytes)
        gauges["redbroker_recent_bytes"] = ("Memory for the newest records.", lambda: recent.nbytes)
        gauges["redbroker_fetch_sessions"] = ("Cached fetch sessions.", lambda: len(self.broker.fetch_sessions))

    def _set_up_tls(self) -> None:
        """Load the worker's certificate, and the rules for client certificates, if a listener needs them.

        Raises `SettingsError` if they cannot be used.
        """
        tls_listeners = [listener for listener in (*self.listeners, self._http_listener) if listener.tls]
        if tls_listeners:
            certificates = Certificates(self.settings, tls_listeners)
            self.certificates = certificates
            self.engine.workers.certificate_ends_s = lambda: certificates.ends_s
            self.metrics.gauges["redbroker_tls_certificate_expiry_timestamp_seconds"] = (
                "When the TLS certificate expires, in Unix time.",
                lambda: certificates.ends_s,
            )
        if any(listener.client_auth != "none" for listener in self.listeners):
            # A slow import, which few workers need.
            from redbroker.broker.logins.client_certificates import ClientCertificates

            self.broker.client_certificates = ClientCertificates(self.settings, self.broker.audit)

    # --- start and stop ---------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Serve until `drain` has ended. If this task is cancelled, close everything at once."""
        try:
            self._open_http_port()
            await wait_for_storage(self.settings, self.engine.security.load)
            open_tier = functools.partial(self.broker.extensions.open_tier, self.engine, self.settings.tier_url)
            await wait_for_storage(self.settings, open_tier)
            self.broker.extensions.preload_metrics(self.engine)
            if self._has_logins:
                await self.broker.logins.start()
            await self._listen()
            async with anyio.create_task_group() as tasks:
                for task in self._list_tasks():
                    tasks.start_soon(task)
                if self.http is not None:
                    await self.http.listening.wait()
                self.ready.set()
                await self._drained.wait()
                if self.http is not None:
                    self.http.should_exit = True
                tasks.cancel_scope.cancel()
        finally:
            self._close()

    def _list_tasks(self) -> list[Callable[[], Coroutine[Any, Any, None]]]:
        """Return what a worker runs in the background, besides the roles of its engine.

        If one of them raises, the worker stops. Periodic work raises only if a restart is needed.
        """
        tasks: list[Callable[[], Coroutine[Any, Any, None]]] = [
            self._check_connections,
            self.engine.security.run,
            functools.partial(self.broker.extensions.run_tier, self.engine),
            self.engine.cache_sweeper.run,
            self.broker.audit.store,
            functools.partial(self.broker.audit.log_command_changes, self.engine),
            self.broker.quotas.run,
            self.broker.traffic.run,
        ]
        if self._has_logins:
            tasks.append(self.broker.logins.run)
        if self.certificates is not None:
            tasks.append(self.certificates.run)
        if self.http is not None:
            tasks.append(self.http.serve_on_port)
        return tasks

    async def drain(self) -> None:
        """Stop the worker gracefully. Return when all responses are sent or `drain_ms` is over.

        The worker deregisters, stops accepting clients, gives connected clients a moment to move to other workers, and
        then closes each connection after its last response. A second call only waits for the first one to end.
        """
        if self._stopping:
            await self._drained.wait()
            return
        timeout_s = self.settings.drain_ms / 1_000
        self._stopping = True
        clients_can_move = False
        with anyio.move_on_after(timeout_s):
            clients_can_move = await self._deregister()
        for socket_server in self._socket_servers:
            socket_server.close()
        self.handshakes.close()
        deadline_s = anyio.current_time() + timeout_s
        if clients_can_move:
            await self._send_clients_away(min(LEAVE_S, timeout_s / 2))
        self.broker.drain()
        for connection in list(self.connections):
            connection.drain()
        await self._wait_until_disconnected(deadline_s - anyio.current_time())
        with anyio.move_on_after(deadline_s - anyio.current_time()):
            await self.broker.bookkeeping.finish()
        self._drained.set()

    async def _send_clients_away(self, timeout_s: float) -> None:
        """Redirect clients to the other workers, and wait at most `timeout_s` until all have disconnected.

        While `leaving` is set, Produce and coordinator requests get an error that makes clients look for another
        worker. If their connections were simply closed, clients would pause for up to two seconds. And if librdkafka
        loses its last connection, it forgets all workers, and its transactions can hang for minutes.
        """
        self.broker.leaving = True
        self.broker.end_waits()
        await self._wait_until_disconnected(timeout_s)

    async def _wait_until_disconnected(self, timeout_s: float) -> None:
        """Wait until no client is connected, but at most `timeout_s`."""
        if self.connections:
            self._all_disconnected = anyio.Event()
            with anyio.move_on_after(timeout_s):
                await self._all_disconnected.wait()

    async def _listen(self) -> None:
        """Open the ports of all listeners, register the worker in Redis, and only then accept clients."""
        scratch = memoryview(bytearray(SCRATCH_BYTES))
        for listener in self.listeners:
            await self._open_listener(listener, scratch)
        self.port = _get_bound_port(self._socket_servers[0])
        await self._register()
        for socket_server in self._socket_servers:
            await socket_server.start_serving()

    async def _open_listener(self, listener: Listener, scratch: memoryview) -> None:
        """Listen on the address of a listener, and add it to `addresses`. `scratch` is the shared receive buffer.

        No client is accepted yet: clients wait in the backlog until the worker has registered.
        """

        def create_connection() -> ClientConnection:
            return ClientConnection(
                broker=self.broker,
                listener=listener,
                scratch=scratch,
                budget=self.budget,
                admit=self.admit,
                assign_slot=self.connection_slots.assign_slot,
                forget=self.forget,
            )

        def create_tls_transport() -> TlsTransport:
            assert self.certificates is not None
            context = self.certificates.get_context(listener)
            return TlsTransport(listener.name, context, self._tls_buffer, self.handshakes, create_connection)

        loop = asyncio.get_running_loop()
        protocol_factory = create_tls_transport if listener.tls else create_connection
        create_server = functools.partial(loop.create_server, protocol_factory, backlog=BACKLOG, start_serving=False)
        if is_ipv6_wildcard(listener.host) and not listener.shares_port(self.listeners):
            # Open a socket that accepts both IPv4 and IPv6. The one that asyncio opens would accept only IPv6.
            socket_server = await create_server(sock=open_port(listener.host, listener.port))
        else:
            socket_server = await create_server(listener.host, listener.port)
        self._socket_servers.append(socket_server)
        for bound_socket in socket_server.sockets:
            # Accepted sockets inherit this, so half-open connections are closed.
            bound_socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            # Listen already now: a port that is only bound could be bound by another worker, too. asyncio's wrapper of
            # the socket has no `listen`, but a duplicate has, and it refers to the same socket.
            with bound_socket.dup() as duplicate:
                duplicate.listen(BACKLOG)
        self.addresses[listener.name] = listener.get_advertised_address(_get_bound_port(socket_server))

    async def _register(self) -> None:
        """Register the worker in Redis, with its addresses and hashes of the settings that all workers must share.

        If Redis rejects writes, for example because its disk is full, wait until it accepts them. Afterwards, publish
        the rules that this worker's settings make for the cluster.
        """
        host, port = self.advertised
        listeners = [(name, *address) for name, address in self.addresses.items()]
        shared_values = {**hash_shared_settings(self.settings, self.listeners), CLUSTER_ID: self.engine.cluster_id}
        await wait_for_storage(
            self.settings,
            lambda: self.engine.workers.register(host, port, self.settings.rack, listeners, shared_values.items()),
        )
        self.engine.own_rules.publish(f"worker {host}:{port}")

    def _open_http_port(self) -> None:
        """Open the HTTP port, if there is one. Raises OSError if it is in use.

        That error stops the worker. So call this before the worker registers, or clients would be sent to a worker that
        is gone.
        """
        if self.settings.http_port is None:
            return
        # A slow import, which a worker without an HTTP port does not need.
        from redbroker.broker.http.server import HttpServer

        listener = self._http_listener
        get_tls_context = None
        if listener.tls and self.certificates is not None:
            get_tls_context = functools.partial(self.certificates.get_context, listener)
        self.http = HttpServer(self.broker, self.report_health, self.exporter.render, get_tls_context, self._console)

    async def _deregister(self) -> bool:
        """Remove the worker's registration from Redis. Return True if it has clients that can move to other workers.

        If no other worker remains, clients must not be sent away: they would ask for a coordinator again and again, and
        aiokafka fails if the connection is closed meanwhile. If Redis is unreachable, return False; the registration
        then expires by itself.
        """
        workers = self.engine.workers
        is_only_worker = len(workers.live()) < 2
        try:
            await workers.deregister()
            if is_only_worker or not self.connections:
                return False
            await anyio.sleep(DEREGISTER_WAIT_S)  # workers that are stopped at the same time deregister meanwhile
            await workers.refresh()
        except KafkaError as error:
            log.warning("The worker could not deregister, so its registration will time out: %s", error)
            return False
        return bool(workers.live())

    def _close(self) -> None:
        """Close all ports and connections at once, and flush the audit log."""
        self._drained.set()
        self.broker.bookkeeping.cancel()
        self.broker.audit.flush()
        self.exporter.close()
        if self.http is not None:
            self.http.close()
        for socket_server in self._socket_servers:
            socket_server.close()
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
        """True if the worker has started and serves clients, and has not begun to send them away or to drain."""
        return self.ready.is_set() and not (self.broker.leaving or self.broker.draining.is_set())

    def report_health(self) -> dict[str, Any]:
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
        """Add a new connection and return True. Return False if there are too many, or if the worker drains."""
        if self.broker.draining.is_set() or self.connection_slots.make_room(connection.session.host) <= 0:
            return False
        if self.broker.quotas.active and not self.broker.quotas.admit_connection(connection.session.host):
            self.metrics.count_closed("quota")
            return False
        self.metrics.connections_accepted += 1
        self.connections.add(connection)
        self.connection_slots.add(connection)
        return True

    def forget(self, connection: ClientConnection) -> None:
        """Remove a closed connection."""
        if connection in self.connections:
            self.connections.remove(connection)
            self.connection_slots.remove(connection)
        if self._all_disconnected is not None and not self.connections:
            self._all_disconnected.set()

    async def _check_connections(self) -> None:
        """Regularly measure the lag of the event loop, and close the connections that time out. Never returns."""
        loop = asyncio.get_running_loop()

        async def sleep_and_measure_lag() -> None:
            expected_wake_s = loop.time() + CHECK_INTERVAL_S
            await anyio.sleep(CHECK_INTERVAL_S)
            self.metrics.observe_loop_lag(max(0.0, loop.time() - expected_wake_s))

        def close_timed_out() -> None:
            now_s = loop.time()
            self._close_silent(now_s)
            self.handshakes.close_timed_out(now_s)

        await repeat_after("The check of the connections", close_timed_out, sleep_and_measure_lag)

    def _close_silent(self, now_s: float) -> None:
        """Close the connections that are stalled, idle, or have not logged in in time.

        A client is stalled if it has stopped inside a frame, or does not read its responses. If memory is short, it is
        not enough that bytes arrive: a frame must be complete within `stalled_connection_ms`.
        """
        idle_s_max = self.settings.idle_connection_ms / 1_000
        stalled_s_max = self.settings.stalled_connection_ms / 1_000
        memory_is_short = self.budget.crowded or self.budget.full
        for connection in list(self.connections):
            is_stalled = connection.measure_stall_s(now_s) > stalled_s_max
            is_too_slow = memory_is_short and connection.measure_frame_age_s(now_s) > stalled_s_max
            if is_stalled or is_too_slow:
                connection.close("stalled")
            elif connection.measure_idle_s(now_s) > idle_s_max:
                connection.close("idle")
            elif connection.login is not None and connection.login.is_overdue:
                connection.close("no_login")

    def _close_revoked(self) -> None:
        """Close the connections of deleted users, and of users with another password."""
        for connection in list(self.connections):
            if connection.login is not None and connection.login.is_revoked:
                connection.close("user_changed")


def _get_bound_port(socket_server: asyncio.Server) -> int:
    return int(socket_server.sockets[0].getsockname()[1])


@contextlib.asynccontextmanager
async def serving(
    engine: Engine, settings: Settings, extensions: BrokerExtensions, console: ASGIApp | None = None
) -> AsyncIterator[Server]:
    """Run a server during the `async with` block. It drains at the end."""
    server = Server(engine, settings, extensions, console)
    # Not a task group, because that would wrap exceptions of the block in an ExceptionGroup.
    running = start_own_task(server.run())
    ready = start_own_task(server.ready.wait())
    try:
        await asyncio.wait((running, ready), return_when=asyncio.FIRST_COMPLETED)
        if running.done():
            running.result()  # raises why the server could not start
        yield server
    finally:
        ready.cancel()
        with anyio.CancelScope(shield=True):
            await server.drain()
            await asyncio.wait((running,))
