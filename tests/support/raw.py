"""A worker without storage, and clients that send raw bytes to it, for tests of the Kafka port.

`serving_raw(settings)` serves the registered APIs and the ones below. Tests control their handlers with `Stage`.

    ECHO     returns `number`, after the event `Stage.gates[number]` if there is one; pipelined like Produce
    LARGE    returns `number` bytes
    DELAYED  waits until the worker drains
    BROKEN   raises `Stage.raises`; BARE does the same, but has no error response
    SILENT   returns no response
"""

import asyncio
import contextlib
import socket
import ssl
import struct
from collections.abc import AsyncIterator, Iterator
from types import SimpleNamespace
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import APIS, api
from redbroker.broker.request_context import Draining, RequestContext
from redbroker.broker.server import Server
from redbroker.engine import Engine
from redbroker.engine.janitor.stats import JanitorStats
from redbroker.engine.metadata.features import Levels, common_levels
from redbroker.metrics import RedisStats
from redbroker.settings.config import Settings
from tests.support.kafka_port import serving

NUMBER = "number i64"
FREE_PORT: dict[str, Any] = {"port": 0}
"""The default listener. Tests replace it, so that the others run with TLS, too."""
STAGED_KEYS = ECHO_KEY, LARGE_KEY, DELAYED_KEY, BROKEN_KEY, BARE_KEY, SILENT_KEY = tuple(range(10_001, 10_007))


class Stage:
    """Controls the handlers, and contains the requests that they received."""

    def __init__(self) -> None:
        self.gates: dict[int, asyncio.Event] = {}
        self.started: list[int] = []
        self.ended: list[int] = []
        self.cancelled: list[int] = []
        self.running = 0
        self.running_max = 0
        self.raises: Exception = KafkaError(ErrorCode.POLICY_VIOLATION)

    def gate(self, number: int) -> asyncio.Event:
        """Return an event for which request `number` of ECHO waits."""
        return self.gates.setdefault(number, asyncio.Event())


class RawWorkers:
    """The part of `engine.workers` that a server needs."""

    def __init__(self) -> None:
        self.node_id = 7
        self.registered: tuple[Any, ...] | None = None
        self.deregistered = 0
        self.deregister_fails: Exception | None = None

    def live(self) -> tuple[()]:
        """Return no workers."""
        return ()

    def is_controller(self) -> bool:
        """Return False, because there are no workers."""
        return False

    def levels(self) -> Levels:
        """Return those of no workers."""
        return common_levels(())

    def certificates(self) -> dict[str, int]:
        """Return those of no workers."""
        return {}

    async def register(self, host: str, port: int, rack: str | None, *_: Any) -> int:
        """Return node id 7."""
        self.registered = (host, port, rack)
        return self.node_id

    async def deregister(self) -> None:
        """Count the call, or raise `deregister_fails`."""
        self.deregistered += 1
        if self.deregister_fails:
            raise self.deregister_fails


class RawSecurity:
    """Users, ACLs and quotas: none."""

    def __init__(self) -> None:
        self.users: dict[str, bytes] = {}
        self.acls: dict[str, bytes] = {}
        self.quotas: dict[str, bytes] = {}
        self.secret = bytes(32)
        self.on_change: list[Any] = []
        self.reloads = 0
        self.changed_acls = None

    async def load(self) -> None:
        """Find no change."""

    async def take_changes(self) -> list[Any]:
        """Return no changes by commands."""
        return []

    take = take_changes

    async def run(self) -> None:
        """Wait for ever."""
        await asyncio.Event().wait()

    wait = run


async def nothing(*_: object) -> None:
    """There is no bucket."""


class RawEngine:
    """An engine that stores nothing."""

    def __init__(self) -> None:
        self.cluster_id = "raw"
        self.workers = RawWorkers()
        self.security = self.changes = RawSecurity()
        self.stored_audit = None
        self.topics = SimpleNamespace(configs=SimpleNamespace(broker={}), losses=0, get={}.get, watch=lambda call: None)
        self.groups = SimpleNamespace(rebalances={}, limit_patterns=lambda visible: None)
        self.transactions = SimpleNamespace(ended={})
        self.storage = SimpleNamespace(stats=RedisStats(), quorum=None, call=nothing)
        self.status = RawStatus()
        self.own_rules = SimpleNamespace(publish=lambda process: None)
        self.cache_sweeper = SimpleNamespace(add=lambda *callbacks: None, run=nothing)
        self.janitor = SimpleNamespace(stats=JanitorStats())
        self.log = SimpleNamespace(keep_recent=lambda bytes_max: SimpleNamespace(nbytes=0))
        self.settings = Settings()
        self._parts: dict[object, Any] = {}

    part = Engine.part


class RawStatus:
    """The status of an unreachable Redis."""

    async def masters(self) -> Any:
        """Raise the error of the engine."""
        raise KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "Redis is unreachable.")


@contextlib.contextmanager
def staged_apis(stage: Stage) -> Iterator[None]:
    """Register the APIs above during the block."""
    _register(stage)
    try:
        yield
    finally:
        for key in STAGED_KEYS:
            del APIS[key]


def _register(stage: Stage) -> None:
    def plain(key: int, name: str, **options: Any) -> Any:
        return api(key=key, name=name, versions="0", flexible=None, request=NUMBER, response=NUMBER, **options)

    Echo = plain(ECHO_KEY, "Echo", pipelined=True)
    Delayed = plain(DELAYED_KEY, "Delayed", delayable=True)
    Silent = plain(SILENT_KEY, "Silent")
    Broken = plain(BROKEN_KEY, "Broken")
    Bare = plain(BARE_KEY, "Bare")
    Large = api(
        key=LARGE_KEY,
        name="Large",
        versions="0",
        flexible=None,
        request=NUMBER,
        response="data bytes",
        delayable=True,
    )

    @Echo
    async def echo(request: Any, ctx: RequestContext) -> Any:
        stage.started.append(request.number)
        stage.running += 1
        stage.running_max = max(stage.running, stage.running_max)
        try:
            if request.number in stage.gates:
                await stage.gates[request.number].wait()
        except asyncio.CancelledError:
            stage.cancelled.append(request.number)
            raise
        finally:
            stage.running -= 1
        stage.ended.append(request.number)
        return Echo.Response(number=request.number)

    @Large
    async def large(request: Any, ctx: RequestContext) -> Any:
        stage.started.append(request.number)
        return Large.Response(data=bytes(request.number))

    @Delayed
    async def delayed(request: Any, ctx: RequestContext) -> Any:
        stage.started.append(request.number)
        try:
            await ctx.broker.delay(asyncio.Event().wait())
        except Draining:
            pass
        except asyncio.CancelledError:
            stage.cancelled.append(request.number)
            raise
        return Delayed.Response(number=request.number)

    @Broken
    async def broken(request: Any, ctx: RequestContext) -> Any:
        raise stage.raises

    @Broken.on_error
    def error_response(request: Any, error: KafkaError, version: int) -> Any:
        return Broken.Response(number=int(error.code))

    @Bare
    async def bare(request: Any, ctx: RequestContext) -> Any:
        raise stage.raises

    @Silent
    async def silent(request: Any, ctx: RequestContext) -> None:
        stage.started.append(request.number)


@contextlib.asynccontextmanager
async def serving_raw(stage: Stage | None = None, **settings: Any) -> AsyncIterator[Server]:
    """Run a server on a free port, with an engine that stores nothing."""
    options = {"drain_ms": 500, **settings}
    if not {"listeners", "port"} & options.keys():
        options |= FREE_PORT
    engine: Any = RawEngine()
    with staged_apis(stage or Stage()):
        async with serving(engine, Settings(**options)) as server:
            yield server


def request(
    key: int, number: int = 0, *, version: int = 0, correlation_id: int | None = None, body: bytes = b""
) -> bytes:
    """Return a frame with a request. Without `body`, `number` is the body and the correlation id."""
    correlation_id = number if correlation_id is None else correlation_id
    return framed(struct.pack(">hhih", key, version, correlation_id, 4) + b"test" + (body or struct.pack(">q", number)))


def framed(payload: bytes) -> bytes:
    """Return the bytes after their size."""
    return struct.pack(">i", len(payload)) + payload


API_VERSIONS = framed(struct.pack(">hhih", 18, 0, 99, -1))
"""A small valid request. Tests of invalid input use it to check that other connections still work."""


class Client:
    """A connection that sends and receives raw bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    def send(self, data: bytes) -> None:
        """Send bytes."""
        self.writer.write(data)

    async def response(self, timeout_s: float = 5) -> tuple[int, bytes]:
        """Return correlation id and body of the next response. Raise IncompleteReadError if the server disconnects."""
        async with asyncio.timeout(timeout_s):
            size = int.from_bytes(await self.reader.readexactly(4), "big")
            frame = await self.reader.readexactly(size)
        return int.from_bytes(frame[:4], "big"), frame[4:]

    async def numbers(self, count: int) -> list[int]:
        """Return the correlation ids of the next responses."""
        return [(await self.response())[0] for _ in range(count)]

    async def closed(self, timeout_s: float = 5) -> bool:
        """Return True if the server closes the connection, after reading what it still sends."""
        try:
            async with asyncio.timeout(timeout_s):
                while await self.reader.read(1 << 16):
                    pass
        except ConnectionError:
            return True
        except TimeoutError:
            return False
        return True


def trusting(**options: Any) -> ssl.SSLContext:
    """Return the TLS context of a client that accepts every server."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    for name, value in options.items():
        setattr(context, name, value)
    return context


@contextlib.asynccontextmanager
async def connected(
    server: Server, *, receive_bytes: int | None = None, source: str = "127.0.0.1"
) -> AsyncIterator[Client]:
    """Connect to the server from an address. With a small `receive_bytes`, the kernel buffers fewer responses."""
    sock = socket.socket()
    sock.bind((source, 0))
    if receive_bytes:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
    sock.setblocking(False)
    await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", server.port))
    tls = {"ssl": trusting(), "server_hostname": ""} if server.listeners[0].tls else {}
    reader, writer = await asyncio.open_connection(sock=sock, limit=1 << 16, **tls)
    try:
        yield Client(reader, writer)
    finally:
        writer.transport.abort()
