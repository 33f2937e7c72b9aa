"""A master that hangs delays only reads of its own partitions."""

import asyncio
import contextlib
import gc
import socket
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from statistics import median
from typing import Any

import pytest

from redbroker.app.wiring.engine import EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.engine.log.log import Append, Appended, Log, Read, ReadResult
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.notifications import RedisNotifications
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.engine.redis.replicated import stopped
from tests.support.background import running
from tests.support.clusters import Cluster, a_cluster
from tests.support.repetitions import in_long
from tests.support.servers import Server
from tests.support.storages import impatient, opened
from tests.support.waiting import ATTEMPTS, at_best_within

pytestmark = pytest.mark.slow


TIMEOUT_S = 2.0
HANG_S = TIMEOUT_S / 10
TICK_S = 0.05
LONG_TIMEOUT_S = 8.0
"""The timeout while a test measures a single read. It is much longer than the stalls of a busy machine."""
LONG_HANG_S = LONG_TIMEOUT_S / 10
HANG_MAX_S = LONG_TIMEOUT_S * 0.9
"""A read that waits only `LONG_HANG_S` takes less than this. One that times out does not."""
PARTITIONS = 12


@pytest.fixture(scope="module")
def masters_alone() -> Iterator[Cluster]:
    """Three masters without replicas. Their cluster does not notice that one hangs."""
    options = ("--cluster-node-timeout", "60000", "--enable-debug-command", "yes")
    with a_cluster(3, 0, *options) as cluster:
        yield cluster


def offsets(result: ReadResult) -> list[int]:
    return [batch.base_offset for batch in result.batches]


class SpreadTopic:
    """A topic with a record in each partition."""

    def __init__(self, storage: RedisStorage, log: Log, topic: Topic, masters: list[Server]) -> None:
        self.storage = storage
        self.log = log
        self.topic = topic
        self.masters = masters
        self.took_s = 0.0

    def long_timeout(self) -> contextlib.AbstractContextManager[None]:
        """In this block, calls time out after `LONG_TIMEOUT_S`."""
        return impatient(self.storage, int(LONG_TIMEOUT_S * 1_000))

    def of(self, server: Server) -> list[int]:
        """The partitions of a master."""
        return [number for number, master in enumerate(self.masters) if master is server]

    def others(self, server: Server) -> list[int]:
        """The partitions of the other masters."""
        return [number for number, master in enumerate(self.masters) if master is not server]

    async def append(self, number: int) -> None:
        batch = build_batch([Record(0, 1_000, b"k", b"%d" % number, [])])
        entry = Append.of(self.topic, number, batch)
        [answer] = await self.log.append([entry], acks=1, timeout_ms=1_000)
        assert isinstance(answer, Appended)

    async def read(self, offset: int = 0) -> list[ReadResult | KafkaError]:
        """Read all partitions from an offset."""
        reads = [Read(self.topic, number, offset, 1 << 20) for number in range(PARTITIONS)]
        began_s = time.monotonic()
        results = await self.log.read(reads, max_bytes=PARTITIONS << 20)
        self.took_s = time.monotonic() - began_s
        return results

    def fails_at_once(self, server: Server) -> bool:
        """Whether a read of this server fails without waiting."""
        partition = self.log.partitions.get(self.topic, self.of(server)[0])
        reply = self.log.partitions.request_state(partition, fail_fast=True)
        at_once = reply.done() and isinstance(reply.exception(), KafkaError)
        reply.cancel()
        return at_once

    async def answered(self, offset: int = 0) -> list[int]:
        """Read, and return the partitions that returned their record. Others must return a retriable error."""
        return self._partitions_in(await self.read(offset), offset)

    def _partitions_in(self, results: list[ReadResult | KafkaError], offset: int) -> list[int]:
        assert all(result.retriable for result in results if isinstance(result, KafkaError))
        read = {number: each for number, each in enumerate(results) if isinstance(each, ReadResult)}
        assert all(offsets(each) == [offset] for each in read.values())
        return list(read)

    async def answered_without(self, broken: Server | None, offset: int = 0) -> list[int]:
        """Like `answered`, but a healthy master that a busy machine has delayed is read again."""
        results = await self.without_late(broken, lambda: self.read(offset))
        return self._partitions_in(results, offset)

    async def without_late(self, broken: Server | None, read: Callable[[], Awaitable[list[Any]]]) -> list[Any]:
        """Repeat a read while it fails because a healthy master itself was late. `took_s` is of the first one."""
        results = await read()
        first_s = self.took_s
        async with asyncio.timeout(10):
            while any(
                isinstance(result, KafkaError) and master is not broken and f"{master.address} " in str(result)
                for result, master in zip(results, self.masters, strict=True)
            ):
                await asyncio.sleep(0.02)
                results = await read()
        self.took_s = first_s
        return results

    async def read_again(self, offset: int = 0) -> list[ReadResult]:
        """Read until no partition returns an error."""
        until_s = time.monotonic() + 5
        while time.monotonic() < until_s:
            results = await self.read(offset)
            answered = [each for each in results if isinstance(each, ReadResult)]
            if len(answered) == PARTITIONS:
                return answered
            await asyncio.sleep(0.02)
        raise AssertionError(f"still errors: {results}")


@contextlib.asynccontextmanager
async def open_topic(url: str, master_of: Any) -> AsyncIterator[SpreadTopic]:
    settings = Settings(storage_url=url, storage_timeout_ms=int(TIMEOUT_S * 1_000))
    storage = await RedisStorage.open(settings, EXTENSIONS)
    notifications = RedisNotifications(storage, settings)
    log = Log(storage, notifications, settings)
    topic = Topic("spread", uuid.uuid4(), PARTITIONS, {}, 1_700_000_000_000)
    logged: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
    await log.open_partitions(topic)
    spread = SpreadTopic(
        storage, log, topic, [master_of(key_slot(f"rb:{{spread:{n}}}:log".encode())) for n in range(PARTITIONS)]
    )
    for number in range(PARTITIONS):
        await spread.append(number)
    yield spread
    await log.close()
    await notifications.close()
    await storage.close()
    gc.collect()
    await asyncio.sleep(0)
    assert logged == []


@pytest.fixture
async def spread(masters_alone: Cluster) -> AsyncIterator[SpreadTopic]:
    masters_alone.heal()
    masters_alone.flush()
    async with open_topic(masters_alone.url, masters_alone.master_of) as spread:
        yield spread
    masters_alone.heal()


@pytest.mark.parametrize("met", [*in_long(True), False], ids=["met before", "never met"])
async def test_a_master_that_hangs_delays_only_the_first_read_of_others(spread: SpreadTopic, met: bool) -> None:
    if met:
        assert await spread.answered_without(None) == list(range(PARTITIONS))
    hanging = spread.masters[0]
    with stopped(hanging):
        with spread.long_timeout():
            assert await spread.answered_without(hanging) == spread.others(hanging)
        assert LONG_HANG_S - TICK_S <= spread.took_s < HANG_MAX_S
        for _ in range(ATTEMPTS):  # on a busy machine, the others can be late, too
            took_s = []
            missed = 0
            until_s = time.monotonic() + 2 * TIMEOUT_S  # meanwhile its connection is closed, and the next one hangs
            while time.monotonic() < until_s:
                assert spread.fails_at_once(hanging)
                missed += await spread.answered() != spread.others(hanging)
                took_s.append(spread.took_s)
                await asyncio.sleep(0.01)
            if missed <= len(took_s) // 20:
                break
        assert median(took_s) < HANG_S / 2
        assert missed <= len(took_s) // 20
        for number in spread.others(hanging):
            await spread.append(number)
        assert await spread.answered_without(hanging, 1) == spread.others(hanging)
    await spread.read_again()
    for number in spread.of(hanging):
        await spread.append(number)
    assert [offsets(result) for result in await spread.read_again()] == [[0, 1]] * PARTITIONS


async def test_leader_epochs_are_read_without_waiting_for_a_master_that_hangs(spread: SpreadTopic) -> None:
    hanging = spread.masters[0]
    hanging.stop()
    wants = [(spread.topic, number, 0) for number in range(PARTITIONS)]
    places = [(topic, number) for topic, number, _ in wants]

    async def timed(reading: Awaitable[list[Any]]) -> list[Any]:
        began_s = time.monotonic()
        with spread.long_timeout():
            results = await reading
        assert time.monotonic() - began_s < HANG_MAX_S
        return results

    for known in (False, True):
        assert spread.fails_at_once(hanging) is known
        ends = await spread.without_late(hanging, lambda: timed(spread.log.epoch_end(wants, fail_fast=True)))
        bounds = await spread.without_late(hanging, lambda: timed(spread.log.bounds(places, fail_fast=True)))
        for results in (ends, bounds):
            assert [n for n, each in enumerate(results) if not isinstance(each, KafkaError)] == spread.others(hanging)


async def test_an_append_waits_for_a_master_for_which_reads_do_not_wait(spread: SpreadTopic) -> None:
    hanging = spread.masters[0]
    hanging.stop()
    with spread.long_timeout():
        await spread.answered()
        appending = asyncio.create_task(spread.append(0))
        assert await spread.answered_without(hanging) == spread.others(hanging)
        assert not appending.done()
        hanging.cont()
        await appending
    assert [offsets(result) for result in await spread.read_again()] == [[0, 1]] + [[0]] * (PARTITIONS - 1)


async def test_a_dead_master_does_not_delay_other_reads(spread: SpreadTopic) -> None:
    await spread.answered()
    dead = spread.masters[0]
    dead.kill()
    with spread.long_timeout():
        assert await spread.answered_without(dead) == spread.others(dead)
    assert spread.took_s < HANG_MAX_S
    await asyncio.sleep(HANG_S)
    for _ in range(10):
        assert spread.fails_at_once(dead)
        assert await spread.answered_without(dead) == spread.others(dead)
        await asyncio.sleep(0.02)


async def test_a_master_that_is_always_slow_can_be_read(spread: SpreadTopic) -> None:
    slow = spread.masters[0]
    slow_s = 2.5 * HANG_S
    stopping = asyncio.Event()

    async def keep_busy() -> None:
        while not stopping.is_set():
            await asyncio.to_thread(slow.command, "DEBUG", "SLEEP", slow_s)

    busy = asyncio.create_task(keep_busy())
    await asyncio.sleep(0.1)
    whole = 0
    began_s = time.monotonic()
    while time.monotonic() - began_s < 2 * TIMEOUT_S:
        whole += len(await spread.answered()) == PARTITIONS
        await asyncio.sleep(0.02)
    stopping.set()
    await busy
    assert whole >= 3


async def test_a_read_creates_no_task_and_no_timer(spread: SpreadTopic, monkeypatch: pytest.MonkeyPatch) -> None:
    await spread.answered()
    loop = asyncio.get_running_loop()
    made: dict[str, int] = {}

    def counted(name: str) -> None:
        method = getattr(loop, name)

        def counting(*what: Any, **how: Any) -> Any:
            made[name] = made.get(name, 0) + 1
            return method(*what, **how)

        monkeypatch.setattr(loop, name, counting)

    for name in ("create_task", "call_later", "call_at"):
        counted(name)
    began_s = time.monotonic()
    for _ in range(50):
        await spread.answered()
    monkeypatch.undo()
    ticks = (time.monotonic() - began_s) / TICK_S + 1
    assert made.get("create_task", 0) == 0
    assert made.get("call_later", 0) <= 3 * ticks  # one timer for each of three pipelines


async def test_a_read_waits_longer_for_a_single_master() -> None:
    with Server() as server:
        async with open_topic(server.url, lambda slot: server) as spread:
            server.stop()
            with spread.long_timeout():
                reading = asyncio.create_task(spread.answered())
                await asyncio.sleep(0.6 * LONG_TIMEOUT_S)
                server.cont()
                assert await reading == list(range(PARTITIONS))


async def test_a_process_starts_while_a_master_is_silent(masters_alone: Cluster) -> None:
    has_metadata = masters_alone.master_of(key_slot(b"{meta}"))
    silent = next(node for node in masters_alone.nodes if node is not has_metadata)

    async def start() -> float:
        began_s = time.monotonic()
        async with opened(masters_alone.url):
            return time.monotonic() - began_s

    with stopped(silent):
        await at_best_within(2, start)  # storage_timeout_ms is 5 s


async def test_a_pipeline_shows_its_state_and_no_password() -> None:
    with Server(password="secret") as server:
        async with opened(server.url) as storage:
            [node] = storage.masters.nodes.values()
            storage.call(b"k", "SET", "k", "secret")
            assert repr(node.pipeline) == f"<Pipeline {server.address}: connected, 1 pending, 0 queued>"
    assert repr(node.pipeline) == f"<Pipeline {server.address}: disconnected, retired, 0 pending, 0 queued>"


class SlowNetwork:
    """Forwards connections to a server. `hold` stops those that are open; `release` delivers what was sent there."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._open = []
        self._held = []
        self._listener = socket.socket()
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)  # the rest remains at the sender
        self._listener.bind(("127.0.0.1", 0))
        self._listener.listen()
        self._listener.setblocking(False)
        self.url = f"redis://127.0.0.1:{self._listener.getsockname()[1]}"

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        with self._listener:
            async with asyncio.TaskGroup() as tasks:
                while True:
                    client, _ = await loop.sock_accept(self._listener)
                    server = socket.create_connection(("127.0.0.1", self._server.port))
                    server.setblocking(False)
                    gate = asyncio.Event()
                    gate.set()
                    self._open.append((gate, tasks.create_task(self._forward(client, server, gate))))
                    tasks.create_task(self._forward(server, client, gate))

    async def _forward(self, source: socket.socket, target: socket.socket, gate: asyncio.Event) -> None:
        loop = asyncio.get_running_loop()
        with contextlib.suppress(OSError):
            while data := await loop.sock_recv(source, 4_096):
                await gate.wait()
                await loop.sock_sendall(target, data)
            target.shutdown(socket.SHUT_WR)

    def hold(self) -> None:
        self._held = self._open
        self._open = []
        for gate, _ in self._held:
            gate.clear()

    async def release(self) -> None:
        for gate, _ in self._held:
            gate.set()
        await asyncio.wait([forwarding for _, forwarding in self._held], timeout=1)


async def test_a_write_that_has_timed_out_never_replaces_a_later_one(valkey: Server) -> None:
    network = SlowNetwork(valkey)
    async with running(network.run), opened(network.url) as storage:
        network.hold()
        with impatient(storage, 500):
            old = [storage.call(b"k", "SET", b"k", text) for text in (bytes(50_000), b"old")]
            assert all(isinstance(each, KafkaError) for each in await asyncio.gather(*old, return_exceptions=True))
        await storage.call(b"k", "SET", b"k", b"new")
        await network.release()
        assert await storage.call(b"k", "GET", b"k") == b"new"
