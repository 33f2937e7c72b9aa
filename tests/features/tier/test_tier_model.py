"""Compares a tiered partition with a list, after random steps of everything that changes it.

Two workers and an app use the partition. Each request of a copy to the bucket is a step of its own, so a worker can
pause or die between any two, and its last request may arrive late. Redis can restart without its last writes.

After each step, every offset from log start to log end is read once, with the bytes that were written.
"""

import asyncio
import contextlib
import itertools
import shutil
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.engine.health.pressure import Pressure
from redbroker.engine.janitor.retention import Retention
from redbroker.engine.janitor.stats import JanitorStats
from redbroker.engine.log.log import Append, Appended, Bounds, Read, ReadResult
from redbroker.engine.log.partitions import split_batches
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.transactions.held_up import HeldUp
from redbroker.features.tier import log_object, parts, reading
from redbroker.features.tier.copying import Copying
from redbroker.features.tier.reading import TierReader
from redbroker.features.tier.retention import TieredRetention
from redbroker.features.tier.stats import TierStats
from redbroker.features.tier.tier import WorkerTier
from redbroker.settings.config import Settings
from redbroker.wire.markers import build_marker_batch
from redbroker.wire.records import Record, build_batch, iter_records, read_header
from tests.support.log_transactions import committed
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server
from tests.support.tiered import clean, tiered_engine
from tests.system.faults.scenarios import patched_scripts

pytestmark = pytest.mark.slow


HOUR_MS = 3_600_000
HOURS = 10
PRODUCERS = (1, 2, 2**62 + 1)
topics = itertools.count(1)
STEPS = 12
REMEMBERED = 12
"""From so many of the last steps, Redis can have a copy."""
HOURS_OF_BATCH = st.lists(st.integers(0, HOURS - 1), min_size=1, max_size=4)
"""When the records of a batch were written."""


class Entry(NamedTuple):
    """A batch in the log. `times`: the timestamps of its records."""

    first: int
    next: int
    epoch: int
    batch: bytes
    times: tuple[int, ...]


@dataclass
class Expected:
    """What the log must have."""

    entries: list[Entry] = field(default_factory=list)
    start: int = 0
    sequences: dict[int, int] = field(default_factory=lambda: dict.fromkeys(PRODUCERS, 0))
    open: dict[int, tuple[int, list[int]]] = field(default_factory=dict)
    """By producer: the number of its transaction, and the first offsets of its batches."""
    hidden: set[int] = field(default_factory=set)
    """The first offsets of the batches that consumers with read_committed skip."""

    def copy(self) -> Expected:
        """The same, which later steps do not change."""
        opened = {producer: (number, [*batches]) for producer, (number, batches) in self.open.items()}
        return Expected([*self.entries], self.start, {**self.sequences}, opened, {*self.hidden})

    @property
    def end(self) -> int:
        return self.entries[-1].next if self.entries else 0

    @property
    def stable(self) -> int:
        return max(self.start, min([self.end, *(batches[0] for _, batches in self.open.values())]))

    def records(self, offset: int) -> list[tuple[int, Any]]:
        """What a consumer with read_committed receives from an offset on."""
        return [
            (each.first + index, record.value.split()[0])
            for each in self.entries
            if each.next > offset and each.next <= self.stable and each.first not in self.hidden
            for index, record in enumerate(iter_records(each.batch))
            if each.first + index >= offset
        ]

    def times(self) -> list[tuple[int, int, int]]:
        """(offset, timestamp, leader epoch) of each record."""
        return [
            (each.first + index, time_ms, each.epoch)
            for each in self.entries
            for index, time_ms in enumerate(each.times)
            if each.first + index >= self.start
        ]


class Janitor:
    """Copies the partition. Each of its requests waits until `advance` lets it arrive."""

    def __init__(self, engine: Engine, pressure: Pressure, late: list[Callable[[], Awaitable[Any]]]) -> None:
        self._engine = engine
        self._late = late
        self._copying = Copying(
            self,
            engine.log.partitions,
            self,
            engine.cluster_id,
            engine.settings,
            pressure,
            TierStats(),  # type: ignore[arg-type]
            may_write,
            engine.janitor.retention.run,
        )
        self._request: tuple[Callable[[], Awaitable[Any]], asyncio.Future[Any]] | None = None
        self._task: asyncio.Task[bool] | None = None
        self._dead = False
        self.has_copied = False
        """Whether the last copy has written an object."""

    @property
    def copies(self) -> bool:
        """Whether a copy has begun and not ended."""
        return self._task is not None

    def run(self, *words: Any) -> Awaitable[Any]:
        return self._send(lambda: self._engine.storage.run(*words))

    def call(self, *words: Any) -> Awaitable[Any]:
        return self._send(lambda: self._engine.storage.call(*words))

    def put(self, path: str, data: bytearray) -> Awaitable[Any]:
        assert self._engine.part(WorkerTier).bucket is not None
        return self._send(lambda: self._engine.part(WorkerTier).bucket.put(path, bytes(data)))  # type: ignore[union-attr]

    def get(self, *words: Any) -> Awaitable[Any]:
        return self._send(lambda: self._engine.part(WorkerTier).bucket.get(*words))  # type: ignore[union-attr]

    async def _send(self, request: Callable[[], Awaitable[Any]]) -> Any:
        if self._dead:
            raise asyncio.CancelledError
        arrived = asyncio.get_running_loop().create_future()
        self._request = request, arrived
        return await arrived

    async def advance(self, topic: Topic) -> bool:
        """Begin a copy, or continue it until its next request. Returns whether it has not ended."""
        if self._task is None:
            self._task = asyncio.create_task(self._copying.copy(self._engine.log.partitions.get(topic, 0)))
        elif self._request is not None:
            request, arrived = self._request
            self._request = None
            try:
                arrived.set_result(await request())
            except KafkaError as error:
                arrived.set_exception(error)
        while self._request is None and not self._task.done():  # noqa: ASYNC110 - either ends it
            await asyncio.sleep(0)
        if self._task.done():
            task = self._task
            self._task = None
            self.has_copied = task.exception() is None and task.result()
        return self._task is not None

    async def die(self) -> None:
        """Stop as after SIGKILL. A request that is under way can still arrive."""
        if self._task is None:
            return
        if self._request is not None:
            self._late.append(self._request[0])
        self._dead = True
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        self._task = None
        self._request = None
        self._dead = False


def new_reader(worker: Engine) -> TierReader:
    """What a restarted worker has."""
    tier = worker.part(WorkerTier)
    assert tier.bucket is not None and tier.reader is not None
    restoring = tier.reader._restoring
    return TierReader(worker.storage, tier.bucket, worker.cluster_id, worker.settings, TierStats(), restoring)


async def may_write() -> bool:
    """The bucket has no other owner."""
    return True


class Place(NamedTuple):
    """What all examples use."""

    server: Server
    loop: asyncio.AbstractEventLoop
    workers: list[Engine]
    app: Engine
    folder: Path


class TierModel(RuleBasedStateMachine):
    """One partition, and `expected`."""

    place: Place

    # --- begin and end -----------------------------------------------------------------------------------------------

    @initialize()
    def begin(self) -> None:
        self.numbers = itertools.count(1)
        self.late: list[Callable[[], Awaitable[Any]]] = []
        self.expected = Expected()
        self.epoch = 0
        self.copies: deque[tuple[Expected, list[bytes | None]]] = deque(maxlen=REMEMBERED)
        self.began_ms = int(time.time() * 1000) - (HOURS + 1) * HOUR_MS
        self.wait(self._begin())
        self.move_on(0, 8)

    async def _begin(self) -> None:
        one, *others = self.place.workers
        name = f"t{next(topics)}"
        self.topic = await one.topics.create(name, 1, configs={"remote.storage.enable": "true", "retention.ms": "-1"})
        for engine in (*others, self.place.app):
            await engine.topics.reload()
        partition = one.log.partitions.get(self.topic, 0)
        keys = partition.keys
        self.names = (
            keys.log,
            keys.state,
            keys.epochs,
            keys.producers,
            keys.times,
            keys.janitor,
            *keys.transactional,
            *keys.tier,
        )
        self.pressure = Pressure(one.storage, one.settings)
        self.janitors = [Janitor(engine, self.pressure, self.late) for engine in self.place.workers]
        self.retention = [
            Retention(
                each.storage,
                each.log.partitions,
                each.topics,
                each.settings,
                self.pressure,
                JanitorStats(),
                partial(TieredRetention, each.storage, each.log.partitions, self.pressure),
            )
            for each in self.place.workers
        ]

    def teardown(self) -> None:
        if not hasattr(self, "janitors"):
            return

        async def end() -> None:
            for janitor in self.janitors:
                await janitor.die()

        self.wait(end())

    def wait(self, work: Awaitable[Any]) -> Any:
        return self.place.loop.run_until_complete(work)  # type: ignore[arg-type]

    # --- producers ---------------------------------------------------------------------------------------------------

    async def _append(self, batch: bytes, times: tuple[int, ...], transaction: bytes = b"") -> int:
        append = Append(self.topic, 0, batch, read_header(batch), transaction)
        worker = self.place.workers[next(self.numbers) % 2]
        [result] = await worker.log.append([append], acks=-1, timeout_ms=5_000)
        assert isinstance(result, Appended), result
        assert result.base_offset == self.expected.end
        self.epoch = result.leader_epoch
        self.expected.entries.append(
            Entry(result.base_offset, result.base_offset + len(times), result.leader_epoch, batch, times)
        )
        return result.base_offset

    def times(self, hours: list[int]) -> tuple[int, ...]:
        """Timestamps that all differ."""
        return tuple(self.began_ms + hour * HOUR_MS + next(self.numbers) % HOUR_MS for hour in hours)

    def records(self, times: tuple[int, ...], size: int) -> list[Record]:
        """Records whose values all differ."""
        values = [b"%d " % next(self.numbers) + bytes(size) for _ in times]
        return [Record(index, time_ms, b"k", values[index], []) for index, time_ms in enumerate(times)]

    @rule(batches=st.lists(HOURS_OF_BATCH, min_size=1, max_size=8), size=st.integers(100, 500))
    def produce(self, batches: list[list[int]], size: int) -> None:
        for hours in batches:
            times = self.times(hours)
            self.wait(self._append(build_batch(self.records(times, size)), times))
        self.check()

    @rule(producer=st.sampled_from(PRODUCERS), batches=st.lists(HOURS_OF_BATCH, min_size=1, max_size=4))
    def produce_in_a_transaction(self, producer: int, batches: list[list[int]]) -> None:
        expected = self.expected
        number, offsets = expected.open.get(producer) or (next(self.numbers), [])
        for hours in batches:
            times = self.times(hours)
            batch = build_batch(
                self.records(times, 200),
                producer_id=producer,
                producer_epoch=0,
                base_sequence=expected.sequences[producer],
                transactional=True,
            )
            offsets.append(self.wait(self._append(batch, times, b"write %d id-%d" % (number, producer))))
            expected.open[producer] = number, offsets
            expected.sequences[producer] += len(times)
        self.check()

    @precondition(lambda self: self.expected.open)
    @rule(data=st.data(), commits=st.booleans())
    def end_a_transaction(self, data: st.DataObject, commits: bool) -> None:
        expected = self.expected
        producer = data.draw(st.sampled_from(sorted(expected.open)))
        number, batches = expected.open.pop(producer)
        [time_ms] = times = self.times([0])
        marker = build_marker_batch(producer, 0, commits=commits, now_ms=time_ms)
        step = b"commit" if commits else b"abort"
        expected.hidden.add(self.wait(self._append(marker, times, b"%s %d id-%d" % (step, number, producer))))
        if not commits:
            expected.hidden.update(batches)
        self.check()

    # --- the bucket --------------------------------------------------------------------------------------------------

    @rule(janitor=st.integers(0, 1), steps=st.sampled_from([2, 5, 6, 6, 7, 9]))
    def copy(self, janitor: int, steps: int) -> None:
        if not self.janitors[janitor].copies:
            self.produce([[1], [2]] * 3, 400)  # otherwise there may be too little to copy
        for _ in range(steps):
            if not self.wait(self.janitors[janitor].advance(self.topic)):
                break
        self.check()

    @rule(janitor=st.integers(0, 1))
    def copy_all(self, janitor: int) -> None:
        copying = self.janitors[janitor]
        while self.wait(copying.advance(self.topic)) or copying.has_copied:
            pass
        self.check()

    @rule(worker=st.integers(0, 1), batches=st.integers(5, 10))
    def move_on(self, worker: int, batches: int) -> None:
        """Produce, copy and remove from Redis, as if nothing failed for a while."""
        self.produce([[batch % HOURS, 1] for batch in range(batches)], 300)
        self.the_lease_runs_out()
        self.copy_all(worker)
        self.expire(worker, 0, HOURS + 1, -2)

    @rule(paused=st.integers(0, 1), steps=st.integers(2, 7))
    def both_copy(self, paused: int, steps: int) -> None:
        """A worker is paused during a copy, until the other one has copied the same records."""
        self.copy(paused, steps)
        self.move_on(1 - paused, 5)
        self.copy_all(paused)

    @rule(janitor=st.integers(0, 1))
    def kill_a_copy(self, janitor: int) -> None:
        self.wait(self.janitors[janitor].die())

    @precondition(lambda self: self.late)
    @rule(data=st.data())
    def a_late_request_arrives(self, data: st.DataObject) -> None:
        request = self.late.pop(data.draw(st.integers(0, len(self.late) - 1)))

        async def arrive() -> None:
            with contextlib.suppress(KafkaError):
                await request()

        self.wait(arrive())
        self.check()

    @rule()
    def the_lease_runs_out(self) -> None:
        key = self.names[5]
        if self.place.server.command("EXISTS", key):
            self.place.server.command("HSET", key, "until", 0)

    # --- what removes records ----------------------------------------------------------------------------------------

    @rule(
        worker=st.integers(0, 1),
        hour=st.sampled_from([0, 0, 2, 4, HOURS]),
        local_hour=st.sampled_from([HOURS + 1, 3, 0]),
        local_bytes=st.sampled_from([-2, 0, 1_000, 5_000]),
    )
    def expire(self, worker: int, hour: int, local_hour: int, local_bytes: int) -> None:
        """Records older than `hour` expire. Redis keeps those younger than `local_hour`, and `local_bytes`."""
        now_ms = int(time.time() * 1000)
        ages_ms = [now_ms - self.began_ms - each * HOUR_MS for each in (hour, max(hour, local_hour))]
        configs = {
            "remote.storage.enable": "true",
            "retention.ms": str(ages_ms[0] if hour else -1),
            "local.retention.ms": str(ages_ms[1]),
            "local.retention.bytes": str(local_bytes),
        }
        partition = self.place.workers[worker].log.partitions.get(replace(self.topic, configs=configs), 0)
        while self.wait(self.retention[worker].step(partition))[1]:
            pass
        old_start = self.expected.start
        start = self.bounds().log_start_offset
        assert start >= old_start
        for each in self.expected.entries:
            if old_start <= each.first < start:
                assert max(each.times) < self.began_ms + hour * HOUR_MS + 60_000, "a record was deleted too early"
        self.expected.start = start
        self.clean(worker, False)

    @rule(share=st.floats(0, 1))
    def delete_records(self, share: float) -> None:
        before = int(self.expected.end * share)
        [start] = self.wait(self.place.workers[0].log.trim([(self.topic, 0, before)]))
        self.expected.start = max(self.expected.start, before)
        assert start == self.expected.start
        self.clean(0, False)

    @rule(short=st.booleans())
    def memory_pressure(self, short: bool) -> None:
        for event in (self.pressure.short, self.pressure.filling):
            if short:
                event.set()
            else:
                event.clear()

    @rule(worker=st.integers(0, 1), later=st.booleans())
    def clean(self, worker: int, later: bool) -> None:
        """Delete the objects that are due. `later`: after an hour, when Redis has no older copy any more."""
        if later:
            self.copies.clear()
        self.wait(clean(self.place.workers[worker], self.topic, due=later))
        self.check()

    # --- failures of Redis -------------------------------------------------------------------------------------------

    @rule()
    def fail_over(self) -> None:
        self.place.server.command("DEBUG", "CHANGE-REPL-ID")
        self.check()

    @precondition(lambda self: self.copies)
    @rule(data=st.data())
    def restart_without_the_last_writes(self, data: st.DataObject) -> None:
        expected, values = self.copies[data.draw(st.integers(0, len(self.copies) - 1))]
        self.expected = expected.copy()
        server = self.place.server
        restored = [("RESTORE", name, 0, value) for name, value in zip(self.names, values, strict=True) if value]
        server.commands(("DEL", *self.names), *restored, ("DEBUG", "CHANGE-REPL-ID"))
        server.command("HSET", self.names[1], "epoch", self.epoch)  # the next one is later, as time has passed
        self.check()
        # All objects must still be in the bucket. The other worker has none in memory.
        self.wait(self._check_reads(self.place.workers[1], self.expected.start, 100_000, slices=True))

    # --- what must hold ----------------------------------------------------------------------------------------------

    def bounds(self) -> Bounds:
        [bounds] = self.wait(self.place.workers[0].log.bounds([(self.topic, 0)]))
        assert isinstance(bounds, Bounds), bounds
        self.epoch = bounds.leader_epoch
        return bounds

    def check(self) -> None:
        expected = self.expected
        bounds = self.bounds()
        assert (bounds.log_start_offset, bounds.high_watermark) == (expected.start, expected.end)
        assert bounds.last_stable_offset == expected.stable
        one, other = self.place.workers
        other.log.partitions.tier = new_reader(other)  # as after a restart, it has nothing in memory
        middle = (expected.start + expected.end) // 2
        last = max(expected.start, expected.end - 15)
        self.wait(self._check_reads(one, expected.start, 100_000, slices=True))
        self.wait(self._check_reads(other, middle, 5_000, slices=True))
        self.wait(self._check_reads(one, last, 1, slices=False))
        state = ("HMGET", self.names[1], "first", "start", "tiered", "next")
        positions, *copy_of_redis = self.place.server.commands(state, *(("DUMP", name) for name in self.names))
        positions = [int(each) for each in positions if each is not None]  # `first` and `tiered` begin with a copy
        assert positions == sorted(positions), positions
        self.copies.append((expected.copy(), copy_of_redis))

    @rule(hour=st.integers(0, HOURS))
    def find_times(self, hour: int) -> None:
        worker = self.place.workers[hour % 2]
        target_ms = self.began_ms + hour * HOUR_MS
        times = self.expected.times()
        wanted = next((each for each in times if each[1] >= target_ms), None)
        assert self.wait(worker.log.find_time([(self.topic, 0, target_ms)])) == [wanted]
        wanted = max(times, key=lambda each: each[1], default=None)
        assert self.wait(worker.log.find_max_time([(self.topic, 0)])) == [wanted]

    @rule(share=st.floats(0, 1), nbytes=st.sampled_from([1, 2_000, 100_000]))
    def an_app_reads(self, share: float, nbytes: int) -> None:
        offset = self.expected.start + int((self.expected.end - self.expected.start) * share)
        self.wait(self._check_reads(self.place.app, offset, nbytes, slices=False))

    async def _check_reads(self, engine: Engine, offset: int, nbytes: int, *, slices: bool) -> None:
        """Read from an offset to the end, with and without read_committed, and compare."""
        expected = self.expected
        wanted = [(*each[:3], each.batch[16:]) for each in expected.entries if each.next > offset]
        found = [
            (each.base_offset, each.next_offset, each.leader_epoch, each.batch[16:])
            for result in await self._read(engine, offset, nbytes, slices, committed=False)
            for each in result.batches
        ]
        assert found == wanted
        results = await self._read(engine, offset, nbytes, slices, committed=True)
        found = [(at, value.split()[0]) for result in results for at, value in committed(result, offset)]
        assert found == expected.records(offset)

    async def _read(
        self, engine: Engine, offset: int, nbytes: int, slices: bool, *, committed: bool
    ) -> list[ReadResult]:
        """As a consumer does. With `slices`, as Kafka's Fetch: records may arrive later."""
        results = list[ReadResult]()
        end = self.expected.stable if committed else self.expected.end
        while offset < end:
            read = Read(self.topic, 0, offset, nbytes, committed=committed, recent=slices)
            [result] = await engine.log.read([read], max_bytes=nbytes, allow_arriving=slices)
            assert isinstance(result, ReadResult), result
            if result.arriving is not None:
                assert await engine.log.wait([(read, result)], 1, 10.0)
                continue
            batches = result.batches or [each for part in result.slices for each in split_batches(part)]
            assert batches, f"nothing is at offset {offset}"
            results.append(result._replace(batches=batches, slices=()))
            offset = batches[-1].next_offset
        return results


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Place]:
    monkeypatch.setattr(log_object, "BLOCK_BYTES", 700)
    monkeypatch.setattr(reading, "FIRST_BYTES", log_object.HEAD_BYTES + 1_000)
    monkeypatch.setattr(parts, "PART_BLOCKS", 2)
    monkeypatch.setattr(HeldUp, "run", lambda _: asyncio.Event().wait())  # it aborts transactions without a coordinator
    loop = asyncio.new_event_loop()
    folder = tmp_path / "bucket"
    never = {"retention_check_ms": 10**9, "retention_bytes_check_ms": 10**9, "compaction_check_ms": 10**9}
    never |= {"tier_upload_ms": 10**9, "tier_object_bytes": 2_000}
    with Server("--enable-debug-command", "local") as server, contextlib.closing(loop):
        stack = contextlib.AsyncExitStack()

        async def open_engines() -> Place:
            workers = [
                await stack.enter_async_context(tiered_engine(server.url, folder, port=port, **never))
                for port in (9092, 9093)
            ]
            app = await stack.enter_async_context(open_engine(Settings(storage_url=server.url, **never)))
            return Place(server, loop, workers, app, folder)

        try:
            yield loop.run_until_complete(open_engines())
        finally:
            loop.run_until_complete(stack.aclose())
    shutil.rmtree(folder, ignore_errors=True)


def compare(place: Place, examples: int) -> None:
    """Run random steps; AssertionError if the partition and the list differ."""

    class Model(TierModel):
        pass

    Model.place = place
    phases = [Phase.generate]  # add Phase.shrink to find the shortest steps that fail: this can take ten minutes
    run_state_machine_as_test(
        Model,
        settings=settings(
            max_examples=examples,
            stateful_step_count=STEPS,
            suppress_health_check=list(HealthCheck),
            phases=phases,
            database=None,
        ),
    )


@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("examples", quick_and_long(4, settings.default.max_examples // 6))
def test_each_offset_is_read_with_the_bytes_written(place: Place, examples: int) -> None:
    compare(place, examples)


SABOTAGE = {
    "an object recorded without a lease": {
        b"if not renew_lease(state, janitor, topic_id, holder, lease_ms, rid) then return 0 end": b"",
        b"if tonumber(copied or -1) ~= first or last >= tonumber(log_end) or copying ~= name": b"if false",
    },
    "records that were removed and not copied": {b"math.min(new_start, copied)": b"new_start"},
    "objects that were deleted at once": {b"OBJECTS_MAX, DELAY_MS = 500, 3600000": b"OBJECTS_MAX, DELAY_MS = 500, 0"},
}


@pytest.mark.long  # it checks the model
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("what", SABOTAGE)
def test_the_model_finds(place: Place, what: str) -> None:
    with contextlib.ExitStack() as stack:
        for line, instead in SABOTAGE[what].items():
            stack.enter_context(patched_scripts(line, instead))
        with pytest.raises(AssertionError):
            compare(place, 500)
