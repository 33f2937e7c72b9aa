"""Reads during appends, new leader epochs, truncated logs and slow replies, through several workers.

All coroutines of a worker share one `Partition`, so it may change during each `await`. Random pauses around every call
make rare orders of events likely. At the end, each reader must have exactly the batches of the log: none is missing,
read twice, or truncated.
"""

import asyncio
import random
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import pytest

from redbroker.app.wiring.engine import EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.log import reading
from redbroker.engine.log.log import Append, Appended, EpochEnd, Log, Read, ReadResult
from redbroker.engine.log.partition import Partition
from redbroker.engine.log.partitions import AbortedRange, TierRecords
from redbroker.engine.log.recent import Slice
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.notifications import RedisNotifications
from redbroker.engine.redis.storage import RedisStorage
from redbroker.settings.config import Settings
from redbroker.wire.records import EPOCH_END, Record, build_batch, count_records, read_header, with_offset
from tests.engine.log.logs import a_batch, bounds_of, get, put, with_configs
from tests.engine.log.simulated import PAUSED, SimulatedMaster
from tests.support.errors import code_of
from tests.support.log_transactions import LogWriter, batches_of, committed, read_committed
from tests.support.repetitions import in_long
from tests.support.signs import still_waits
from tests.support.slow_storage import SlowStorage
from tests.support.transactions import TransactionalProducer
from tests.support.truncation import save_log, start_epoch, truncate_log

APPENDS_MAX = 10_000
"""A scenario that has not seen everything after so many appends gives up."""
WORKERS = 3
APPENDERS = 3
READERS = 8
RECENT_BYTES = 100_000
"""A worker forgets its oldest records before all readers have them."""
PARTITIONS = 6
TRUNCATED = (0, 1)
"""The partitions whose logs are truncated from time to time. The others only get new leader epochs."""
COMPLETE = range(len(TRUNCATED), PARTITIONS)


class Seen(NamedTuple):
    """One batch in the log, or as a reader received it."""

    base: int
    count: int
    epoch: int
    batch: bytes


class Scenario:
    """One topic, and everything that changes or reads it at the same time."""

    def __init__(
        self,
        storage: RedisStorage,
        notifications: list[RedisNotifications],
        slow: list[SlowStorage],
        dice: random.Random,
    ) -> None:
        self.storage = storage
        self.notifications = notifications
        self.slow = slow
        self.dice = dice
        self.topic = Topic("orders", uuid.uuid4(), PARTITIONS, {}, 1_700_000_000_000)
        self.logs = [self.worker(number) for number in range(WORKERS)]
        self.changing = True
        self.reading = True
        self.counts: Counter[str] = Counter()
        self.stored: list[dict[int, int]] = [{} for _ in range(PARTITIONS)]  # first offset -> largest timestamp

    def worker(self, number: int) -> Log:
        """A worker without any cached state."""
        slow: Any = self.slow[number]
        log = Log(slow, self.notifications[number], self.storage.settings)
        log.keep_recent(RECENT_BYTES)
        return log

    async def run(self, seconds: float) -> None:
        await self.logs[0].open_partitions(self.topic)
        readers = [Reader(self, worker) for worker in range(WORKERS) for _ in range(READERS)]
        changes = self.start(*(self.append(self.logs[0]) for _ in range(APPENDERS)))
        changes += self.start(self.fail_over(), self.truncate(readers), self.restart_workers())
        reads = self.start(*(reader.run() for reader in readers), *(self.search(number) for number in range(WORKERS)))
        done = set[asyncio.Task[None]]()
        end_s = time.monotonic() + seconds
        while not done and (time.monotonic() < end_s or self.needs_more):
            done, _ = await asyncio.wait([*changes, *reads], timeout=0.5, return_when=asyncio.FIRST_COMPLETED)
        for broken in done:
            broken.result()
        self.changing = False
        await asyncio.gather(*changes)
        self.reading = False
        await asyncio.wait_for(asyncio.gather(*reads), 20)
        for partition in range(PARTITIONS):
            log = await self.entries(partition)
            for reader in readers:
                reader.check(partition, log)

    @property
    def has_seen_all(self) -> bool:
        """Whether everything has happened that this test is about. A busy machine needs longer."""
        return self.counts["read"] > 100 and all(self.counts[event] for event in ("truncated", "recent", "epochs"))

    @property
    def needs_more(self) -> bool:
        return not self.has_seen_all and self.counts["appended"] < APPENDS_MAX

    def start(self, *work: Coroutine[Any, Any, None]) -> list[asyncio.Task[None]]:
        return [asyncio.ensure_future(each) for each in work]

    async def pause(self, most_s: float) -> None:
        await asyncio.sleep(self.dice.random() * most_s)

    async def entries(self, partition: int) -> list[Seen]:
        key = PartitionKeys(self.storage.settings.key_prefix, TopicPartition("orders", partition)).log
        found = []
        for id_, (_, batch) in await self.storage.call(key, "XRANGE", key, "-", "+"):
            epoch, _, last = id_.partition(b"-")
            count = count_records([batch])
            found.append(Seen(int(last) - count + 1, count, int(epoch), batch[EPOCH_END:]))
        return found

    # --- what changes ----------------------------------------------------------------------------------------

    async def append(self, log: Log) -> None:
        while self.changing:
            partition = self.dice.randrange(PARTITIONS)
            time = self.dice.randrange(100_000)
            self.counts["appended"] += 1
            key = b"%d" % self.counts["appended"]
            size = self.dice.randrange(400)
            records = [Record(i, time + i, key, bytes(size), []) for i in range(self.dice.randint(1, 4))]
            batch = build_batch(records)
            entry = Append.of(self.topic, partition, batch)
            [result] = await log.append([entry], acks=1, timeout_ms=1000)
            assert isinstance(result, Appended), result
            self.stored[partition][result.base_offset] = time + len(records) - 1
            await self.pause(0.003)

    async def fail_over(self) -> None:
        # On a busy machine, each epoch would end before a reader gets its records from memory.
        while self.changing and not self.counts["recent"]:
            await self.pause(0.01)
        while self.changing:
            await start_epoch(self.storage, TopicPartition("orders", self.dice.choice(COMPLETE)))
            self.counts["epochs"] += 1
            await self.pause(0.1)

    async def truncate(self, readers: list[Reader]) -> None:
        while self.changing:
            partition = TopicPartition("orders", self.dice.choice(TRUNCATED))
            await save_log(self.storage, partition)
            await self.pause(0.1)
            if not self.counts["truncated"]:
                # On a busy machine, no reader gets a new record within the pause.
                await self.wait_for_new_read(readers, partition.partition)
            await truncate_log(self.storage, partition)
            self.counts["truncations"] += 1
            await self.pause(0.1)

    async def wait_for_new_read(self, readers: list[Reader], partition: int) -> None:
        """Wait until a reader has a record that is not in the log yet."""
        log = await self.entries(partition)
        end_offset = max((entry.base + entry.count for entry in log), default=0)
        while self.changing and all(reader.offset[partition] <= end_offset for reader in readers):
            await self.pause(0.01)

    async def restart_workers(self) -> None:
        while self.changing:
            number = self.dice.randrange(1, WORKERS)  # the first one appends, so it has the newest records in memory
            self.logs[number] = self.worker(number)
            self.counts["workers"] += 1
            await self.pause(0.06)

    # --- lookups ---------------------------------------------------------------------------------------------

    async def search(self, worker: int) -> None:
        """A lookup by time must find every record that was stored before it."""
        while self.reading:
            partition = self.dice.choice(COMPLETE)
            known = dict(self.stored[partition])
            [found] = await self.logs[worker].find_max_time([(self.topic, partition)])
            if known:
                assert isinstance(found, tuple), found
                assert found[1] >= max(known.values())
                self.counts["searches"] += 1
            await self.pause(0.05)


class Reader:
    """A client that reads several partitions in one request, and reacts to new leader epochs.

    Only a client that sends its leader epoch can notice that a log was truncated. Many do not send it.
    """

    def __init__(self, scenario: Scenario, worker: int) -> None:
        self.scenario = scenario
        self.worker = worker
        self.dice = scenario.dice
        self.sends_epoch = self.dice.random() < 0.25
        self.seen: list[list[Seen]] = [[] for _ in range(PARTITIONS)]
        self.offset = [0] * PARTITIONS
        self.epoch = [-1] * PARTITIONS
        self.waited: list[int] = []  # the partitions that may have new records

    async def run(self) -> None:
        while self.scenario.reading:
            if self.dice.random() < 0.1:
                self.restart(self.dice.randrange(PARTITIONS))
            some = self.waited or self.dice.sample(range(PARTITIONS), self.dice.randint(1, PARTITIONS))
            await self.read(some, self.dice.choice((600, 3_000, 30_000)), allow_cached=self.dice.random() < 0.5)
        while await self.read(range(PARTITIONS), 1 << 20, allow_cached=False):
            pass

    def restart(self, partition: int) -> None:
        """Continue as a new client, anywhere in the log."""
        self.seen[partition] = []
        self.epoch[partition] = -1
        self.offset[partition] = int(self.offset[partition] * self.dice.random())

    async def read(self, partitions: Any, max_bytes: int, *, allow_cached: bool) -> bool:
        """Read once, and wait if there are no records. Returns whether there were any."""
        log = self.scenario.logs[self.worker]
        topic = self.scenario.topic
        reads = [Read(topic, each, self.offset[each], max_bytes, self.epoch[each], recent=True) for each in partitions]
        results = await log.read(
            reads,
            max_bytes=max_bytes * self.dice.randint(1, PARTITIONS),
            allow_cached=allow_cached,
            after_wait=bool(self.waited),
        )
        quiet = []
        for read, result in zip(reads, results, strict=True):
            if isinstance(result, KafkaError):
                await self.failed(read.partition, result, log)
            else:
                self.take(read.partition, result)
                if result.high_watermark <= read.offset:
                    quiet.append((read, result))
        if len(quiet) == len(reads) and self.scenario.reading:
            await log.wait(quiet, 1, 0.02)
            self.waited = [read.partition for read, _ in quiet]
        else:
            self.waited = []
        return len(quiet) < len(reads)

    def take(self, partition: int, result: ReadResult) -> None:
        if self.sends_epoch or partition in TRUNCATED:
            self.epoch[partition] = result.leader_epoch
        seen = self.seen[partition]
        recent = [(batch, *read_header(batch)[:3:2]) for batch in batches_of(result.slices)]
        self.scenario.counts["recent"] += len(recent)
        for batch, base, epoch in recent or [(batch, base, epoch) for batch, base, _, epoch in result.batches]:
            at = self.offset[partition]
            count = count_records([batch])
            assert (base == at) if seen else (base <= at < base + count), f"{partition}: {base}, {count} long, at {at}"
            assert (seen[-1].epoch if seen else 0) <= epoch <= result.leader_epoch
            seen.append(Seen(base, count, epoch, batch[EPOCH_END:]))
            self.offset[partition] = base + count
            self.scenario.counts["read"] += 1

    async def failed(self, partition: int, error: KafkaError, log: Log) -> None:
        self.scenario.counts[error.code.name] += 1
        seen = self.seen[partition]
        if error.code == ErrorCode.NOT_LEADER_OR_FOLLOWER:
            return
        if not seen:
            assert error.code in (ErrorCode.FENCED_LEADER_EPOCH, ErrorCode.OFFSET_OUT_OF_RANGE)
            assert partition in TRUNCATED or error.code == ErrorCode.FENCED_LEADER_EPOCH
            self.restart(partition)
            return
        assert error.code == ErrorCode.FENCED_LEADER_EPOCH
        [end] = await log.epoch_end([(self.scenario.topic, partition, seen[-1].epoch)])
        assert isinstance(end, EpochEnd) and end.epoch >= 0
        while seen and (seen[-1].base >= end.end_offset or seen[-1].epoch > end.epoch):
            seen.pop()
        self.scenario.counts["truncated"] += self.offset[partition] > end.end_offset
        self.offset[partition] = min(self.offset[partition], end.end_offset)
        self.epoch[partition] = end.leader_epoch

    def check(self, partition: int, log: list[Seen]) -> None:
        seen = self.seen[partition]
        expected = [each for each in log if seen and each.base >= seen[0].base]
        pairs = enumerate(zip(seen, expected, strict=False))
        wrong = next((at for at, (one, other) in pairs if one != other), None)
        assert wrong is None, f"{partition}: {seen[wrong][:3]} was read where {expected[wrong][:3]} is"
        assert len(seen) == len(expected), f"{partition}: {len(seen)} batches were read, the log has {len(expected)}"


@asynccontextmanager
async def a_scenario(url: str, dice: random.Random) -> AsyncIterator[Scenario]:
    settings = Settings(storage_url=url)
    storage = await RedisStorage.open(settings, EXTENSIONS)
    notifications = [RedisNotifications(storage, settings) for _ in range(WORKERS)]
    slow = [SlowStorage(storage, dice) for _ in range(WORKERS)]
    scenario = Scenario(storage, notifications, slow, dice)
    yield scenario
    for each in (*scenario.logs, *notifications, *slow, storage):
        await each.close()


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "seconds"), [(1, 1.0), *in_long((1, 3.5), (2, 3.5))])
async def test_readers_get_exactly_the_batches_of_the_log(
    valkey: Any, seed: int, seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reading, "PROVEN_S", 0.02)  # the calls are slower than usual
    async with a_scenario(valkey.url, random.Random(seed)) as scenario:
        await scenario.run(seconds)
    assert scenario.has_seen_all, scenario.counts


async def test_a_log_that_is_truncated_between_both_requests_of_a_read_is_read_again(
    valkey: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The connection breaks after the first reply, and the second request is sent again to another master."""
    async with a_scenario(valkey.url, random.Random(1)) as scenario:
        first = TopicPartition("orders", 0)
        storage = scenario.storage
        log, other = (Log(storage, notifications, storage.settings) for notifications in scenario.notifications[:2])
        await log.open_partitions(scenario.topic)

        async def append(through: Log, times: int) -> None:
            batch = build_batch([Record(0, 1_000, None, b"", [])])
            for _ in range(times):
                await through.append([Append.of(scenario.topic, 0, batch)], acks=1, timeout_ms=1000)

        await append(log, 7)
        await save_log(storage, first)
        await append(log, 3)
        call = storage.call

        def late(key: bytes, command: str, *words: Any, **options: Any) -> asyncio.Future[Any]:
            async def after_a_failover() -> Any:
                await truncate_log(storage, first)
                await append(other, 5)
                return await call(key, command, *words, **options)

            if command != "XRANGE":
                return call(key, command, *words, **options)
            monkeypatch.undo()
            return asyncio.ensure_future(after_a_failover())

        monkeypatch.setattr(storage, "call", late)
        [result] = await log.read([Read(scenario.topic, 0, 9, 1 << 20, 1)], max_bytes=1 << 20)
        assert code_of(result) is ErrorCode.FENCED_LEADER_EPOCH
        await other.close()
        await log.close()


async def test_an_aborted_transaction_without_its_marker_is_not_returned(engine: Engine, valkey: Any) -> None:
    """The reader would search for the marker, and skip the next transaction of the producer.

    A compaction can remove both between the requests of a read.
    """
    topic = await engine.topics.create("orders", 1, {})
    producer = TransactionalProducer(engine)
    await producer.begin()
    for commit in (False, True):
        await producer.write(topic)
        await producer.end(commit=commit)
    read = Read(topic, 0, 0, 1 << 20, committed=True)
    [before] = await engine.log.read([read], max_bytes=1 << 20)
    assert valkey.command("XDEL", "rb:{orders:0}:log", "1-0", "1-1") == 2
    [after] = await engine.log.read([read], max_bytes=1 << 20)
    assert isinstance(before, ReadResult)
    assert isinstance(after, ReadResult)
    assert ([each.first_offset for each in before.aborted], len(before.batches)) == ([0], 4)
    assert ([*after.aborted], len(after.batches)) == ([], 2)


async def test_a_reader_behind_an_open_transaction_waits_for_its_marker(
    valkey: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It neither polls nor reads the records of other producers again and again."""
    async with a_scenario(valkey.url, random.Random(1)) as scenario:
        storage = scenario.storage
        topic = scenario.topic
        notifications = scenario.notifications
        log, other = (Log(storage, each, storage.settings) for each in notifications[:2])
        await log.open_partitions(topic)
        writer = LogWriter(other, topic, 1)
        committed_read = Read(topic, 0, 0, 1 << 20, committed=True)
        await writer.write((b"k", b"v"))
        call = storage.call
        run = storage.run
        calls = Counter[str]()

        async def held_up() -> ReadResult:
            [result] = await log.read([committed_read], max_bytes=1 << 20, allow_cached=True)
            assert isinstance(result, ReadResult)
            return result

        first = await held_up()
        assert (first.batches, first.last_stable_offset, first.high_watermark) == ([], 0, 1)
        await log.wait([(committed_read, first)], 10_000, 5)  # it ends when the subscription begins
        monkeypatch.setattr(storage, "call", lambda *words, **more: calls.update([words[1]]) or call(*words, **more))
        monkeypatch.setattr(storage, "run", lambda *words, **more: calls.update([words[0].name]) or run(*words, **more))
        second = await held_up()
        waiting = asyncio.ensure_future(log.wait([(committed_read, second)], 10_000, 60))
        plain = Append.of(topic, 0, build_batch([Record(0, 1_000, None, bytes(2_000), [])]))
        for _ in range(20):
            await other.append([plain], acks=1, timeout_ms=1000)
        assert await still_waits(waiting, notifications[0])
        assert calls == {"read_state": 1, "append": 20}
        await writer.end(commit=True)
        assert await asyncio.wait_for(waiting, 4) == [0]
        assert (await held_up()).batches[-1].next_offset == 22
        await log.close()
        await other.close()


async def test_a_transaction_that_is_aborted_during_a_read_is_listed(
    valkey: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its records reach the memory of the worker after the request, and are in the log before the reply."""
    async with a_scenario(valkey.url, random.Random(1)) as scenario:
        storage = scenario.storage
        topic = scenario.topic
        log = Log(storage, scenario.notifications[0], storage.settings)
        log.keep_recent(RECENT_BYTES)
        await log.open_partitions(topic)
        plain = Append.of(topic, 0, build_batch([Record(0, 1_000, None, b"v", [])]))
        read = Read(topic, 0, 0, 1 << 20, committed=True, recent=True)
        await log.append([plain], acks=1, timeout_ms=1000)
        await log.read([read], max_bytes=1 << 20)
        run = storage.run
        writer = LogWriter(log, topic, 1)

        def late(script: Any, *words: Any, **options: Any) -> asyncio.Future[Any]:
            async def after_a_transaction() -> Any:
                await writer.write((b"k", b"aborted"))
                await writer.end(commit=False)
                return await run(script, *words, **options)

            if script.name != "read_state":
                return run(script, *words, **options)
            monkeypatch.undo()
            return asyncio.ensure_future(after_a_transaction())

        monkeypatch.setattr(storage, "run", late)
        [result] = await log.read([read], max_bytes=1 << 20)
        assert isinstance(result, ReadResult)
        assert (result.last_stable_offset, [each.first_offset for each in result.aborted]) == (3, [1])
        await log.close()


async def test_aborted_transactions_are_listed_also_if_redis_has_lost_the_script_of_the_state(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The script is sent again, so the state is newer than the list and the records."""
    topic = await engine.topics.create("orders", 1, {})
    first, second = (LogWriter(engine.log, topic, number) for number in (1, 2))
    await first.write((b"k", b"aborted"))
    await first.end(commit=False)
    await second.write((b"k", b"aborted, too"))
    await first.write((b"k", b"open"))
    read = Read(topic, 0, 0, 1 << 20, committed=True)
    run = engine.storage.run
    await engine.log.read([read], max_bytes=1 << 20)

    async def again(*words: Any, **options: Any) -> Any:
        monkeypatch.undo()
        await second.end(commit=False)
        return await run(*words, **options)

    monkeypatch.setattr(engine.storage, "run", lambda *words, **more: asyncio.ensure_future(again(*words, **more)))
    [result] = await engine.log.read([read], max_bytes=1 << 20)
    assert isinstance(result, ReadResult)
    assert (len(result.batches), [each.first_offset for each in result.aborted]) == (3, [0, 2])


async def test_after_a_wait_only_a_transaction_needs_a_request(valkey: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The reply to a duplicate has the log end, but not the transaction that another worker has begun."""
    monkeypatch.setattr(reading, "PROVEN_S", 60)
    async with a_scenario(valkey.url, random.Random(1)) as scenario:
        topic, log, other = scenario.topic, *scenario.logs[:2]
        await log.open_partitions(topic)
        records = [Record(0, 1_000, None, b"v", [])]
        plain = Append.of(topic, 0, build_batch(records, producer_id=7, producer_epoch=0, base_sequence=0))
        read = Read(topic, 0, 0, 1 << 20, committed=True, recent=True)
        await log.append([plain], acks=1, timeout_ms=1000)
        await log.read([read], max_bytes=1 << 20)
        with monkeypatch.context() as without_requests:
            without_requests.setattr(scenario.slow[0], "run", None)
            [result] = await log.read([read], max_bytes=1 << 20, after_wait=True)
        assert isinstance(result, ReadResult)
        assert (result.last_stable_offset, [each.records for each in result.slices]) == (1, [1])
        await LogWriter(other, topic, 1).write((b"k", b"open"))
        await log.append([plain], acks=1, timeout_ms=1000)
        [result] = await log.read([read], max_bytes=1 << 20, after_wait=True)
        assert isinstance(result, ReadResult)
        assert (result.last_stable_offset, result.high_watermark) == (1, 2)


def list_offsets(result: Any) -> list[int]:
    """Return the first offset of each batch, whether it has come from Redis or from memory."""
    from_memory = [read_header(batch).base_offset for batch in batches_of(result.slices)]
    return from_memory + [stored.base_offset for stored in result.batches]


def summarize(result: Any) -> Any:
    if isinstance(result, KafkaError):
        return result.code
    return list_offsets(result), result._replace(batches=[], slices=(), aborted=list(result.aborted))


@pytest.mark.virtual_time
@pytest.mark.parametrize("copies", [1, 2])
@pytest.mark.parametrize("event", ["append", "trim", "later trim", "open", "abort", "duplicate", "unconfirmed"])
async def test_a_read_from_memory_equals_a_read_from_redis(
    simulated: SimulatedMaster, topic: Topic, copies: int, event: str
) -> None:
    log, other = (simulated.start_worker(copies) for _ in range(2))
    log.keep_recent(RECENT_BYTES)
    batches = [a_batch(producer_id=7, producer_epoch=0, base_sequence=sequence) for sequence in range(3)]
    await put(log, topic, batches[0], acks=-1)
    writer = LogWriter(other if event == "open" else log, topic, 1)
    if event in ("open", "abort"):
        await writer.write((None, b"v"))
    if event == "abort":
        await writer.end(commit=False)
    await get(log, topic, 0)
    if event == "trim":
        await other.trim([(topic, 0, 1)])
    simulated.replica_delay_s = PAUSED if event == "unconfirmed" else 0
    appends = [Append.of(topic, 0, batch) for batch in batches[0 if event == "duplicate" else 1 :]]
    await log.append(appends, acks=1 if event == "unconfirmed" else -1, timeout_ms=1_000)
    if event == "later trim":
        await other.trim([(topic, 0, 2)])
        await asyncio.sleep(2 * reading.PROVEN_S)
    reads = [
        Read(topic, 0, offset, max_bytes, epoch, committed=True)
        for offset, max_bytes, epoch in ((1, 1, -1), (1, 9_000, 1), (2, 9_000, -1), (2, 9_000, 2))
    ]
    recent_reads = [read._replace(recent=True) for read in reads]
    results = await log.read(recent_reads, max_bytes=1 << 20, after_wait=True, allow_arriving=True)
    assert list(map(summarize, results)) == list(map(summarize, await log.read(reads, max_bytes=1 << 20)))


@pytest.mark.virtual_time
@pytest.mark.parametrize("recent", [False, True])
async def test_only_as_many_batches_of_a_later_partition_are_returned_as_fit(
    simulated: SimulatedMaster, topic: Topic, recent: bool
) -> None:
    """The first partition exceeds its own limit, so less is left for the second one than expected."""
    log = simulated.start_worker()
    log.keep_recent(1 << 20)
    batch = a_batch(size=20_000)
    for partition, batches in enumerate([[a_batch(size=60_000), *[a_batch()] * 3], [batch] * 4]):
        await log.append([Append.of(topic, partition, batch) for batch in batches], acks=1, timeout_ms=1_000)
        await get(log, topic, 0, partition=partition)
    reads = [Read(topic, 0, 0, 1, recent=recent), Read(topic, 1, 0, 85_000, recent=recent)]
    results: list[Any] = await log.read(reads, max_bytes=110_000)
    assert list(map(list_offsets, results)) == [[0], [0, 1]]
    assert (results[1].nbytes, results[1].more) == (2 * len(batch), True)


@pytest.mark.virtual_time
@pytest.mark.parametrize("rounds_before", [1, 2, 3])
async def test_a_read_with_several_rounds_returns_nothing_of_the_log_before_a_truncation(
    simulated: SimulatedMaster, topic: Topic, monkeypatch: pytest.MonkeyPatch, rounds_before: int
) -> None:
    monkeypatch.setattr(Partition, "estimate_entry_count", lambda *_: 1)
    empty = simulated.save()
    snapshots = []
    for outcomes in ((False, True, False), (True, False, True)):
        simulated.restore(empty)
        writer = LogWriter(simulated.start_worker(), topic, 1)
        for commit in outcomes:
            await writer.write((None, b"committed" if commit else b"aborted"))
            await writer.end(commit=commit)
        snapshots.append(simulated.save())

    def replace_log() -> None:
        simulated.restore(snapshots[0])
        simulated.fail_over()

    simulated.before_scripts = [*[lambda: None] * rounds_before, replace_log]
    [result] = await simulated.start_worker().read([Read(topic, 0, 0, 9_000, committed=True)], max_bytes=9_000)
    assert isinstance(result, ReadResult)
    assert committed(result) == [(2, b"committed")]
    assert result.nbytes == sum(len(stored.batch) for stored in result.batches)


@pytest.mark.parametrize("compacted_count", [0, 6])
async def test_aborted_records_stay_hidden_if_their_list_has_several_pages(
    log: Log, topic: Topic, valkey: Any, monkeypatch: pytest.MonkeyPatch, compacted_count: int
) -> None:
    monkeypatch.setattr(reading, "ABORTED_MAX", 2)
    monkeypatch.setattr(reading, "ABORTED_GROWTH_FACTOR", 1)
    await log.open_partitions(topic)
    short, long = (LogWriter(log, topic, producer) for producer in (1, 2))
    expected = []
    for number in range(10):
        if number == 3:
            await long.write((None, b"aborted last"))
        offset = await short.write((None, b"v"))
        await short.end(commit=number in (4, 9))
        if number in (4, 9):
            expected.append((offset, b"v"))
    await long.end(commit=False)
    valkey.command("XTRIM", log.partitions.get(topic, 0).keys.log, "MINID", f"1-{compacted_count}")
    for max_bytes in (1, 1 << 20):
        assert await read_committed(log, topic, 0, max_bytes) == expected
    assert not (await get(log, topic, 0)).aborted


@pytest.mark.virtual_time
async def test_a_wait_names_the_reads_that_may_have_records(simulated: SimulatedMaster, topic: Topic) -> None:
    log, other = (simulated.start_worker() for _ in range(2))
    await LogWriter(other, topic, 1).write((None, b"open"))
    reads = [Read(topic, 0, 1, 9_000), Read(topic, 1, 0, 9_000, committed=True)]

    async def read_all() -> list[Any]:
        return list(zip(reads, await log.read(reads, max_bytes=9_000), strict=True))

    last_reads = await read_all()
    await put(other, topic, a_batch(), partition=1)
    assert 1 in await log.wait(last_reads, 1, 60), "its notification came before the subscription"
    assert not await log.wait(await read_all(), 1, 60)
    for partition in (0, 1):
        waiting = asyncio.create_task(log.wait(await read_all(), 1, 60))
        await put(other, topic, a_batch(), partition)
        assert list(await waiting) == [partition]


@pytest.mark.virtual_time
async def test_only_a_reader_at_the_end_of_a_log_without_an_open_transaction_can_follow_it(
    simulated: SimulatedMaster, topic: Topic
) -> None:
    log = simulated.start_worker()
    log.keep_recent(RECENT_BYTES)
    await put(log, topic, a_batch())
    read = Read(topic, 0, 1, 9_000, committed=True, recent=True)
    await log.wait([(read, await get(log, topic, 0))], 1, 60)  # it ends when the subscription begins
    await get(log, topic, 0)
    results: list[Any] = []
    assert log.follow([read], 1, 60, results.append)
    await put(log, topic, a_batch())
    await asyncio.sleep(1)
    assert [list_offsets(result) for [result] in results] == [[1]]
    assert not log.follow([read], 1, 60, results.append)
    await LogWriter(log, topic, 1).write((None, b"open"))
    await get(log, topic, 0)
    read = read._replace(offset=3, leader_epoch=1)
    assert not log.follow([read], 1, 60, results.append)

    simulated.fail_over()
    await put(log, topic, a_batch())
    [fenced] = await log.read([read._replace(offset=4)], max_bytes=9_000, allow_cached=True)
    assert code_of(fenced) is ErrorCode.FENCED_LEADER_EPOCH


# --- records in the bucket --------------------------------------------------------------------------------------


class SlowBucket:
    """Has the first 10 offsets of each partition. So many reads must first wait for a second."""

    def __init__(self, master: SimulatedMaster, topic: Topic, waits: int) -> None:
        self.waits = waits
        self.error: KafkaError | None = None
        self.log = master.start_worker()
        self.log.partitions.tier = self  # type: ignore[assignment]
        for partition in range(topic.partitions):
            state = self.log.partitions.get(topic, partition).keys.state
            master.server.command("HSET", state, "first", 0, "start", 10, "next", 10)

    def read(self, partition: Partition, offset: int, nbytes: int) -> Any:
        if self.waits:
            self.waits -= 1
            return asyncio.create_task(asyncio.sleep(1))
        batch = memoryview(b"".join(with_offset(a_batch(2), offset, 1)))
        aborted = [AbortedRange(1, 0, 3), AbortedRange(2, 5, 7), AbortedRange(3, 1, 8), AbortedRange(4, 6, 9)]
        return self.error or TierRecords(Slice(batch, offset + 2, 2), aborted)


@pytest.mark.virtual_time
async def test_a_read_waits_for_the_bucket_and_lists_the_aborted_transactions_of_its_records(
    simulated: SimulatedMaster, topic: Topic
) -> None:
    bucket = SlowBucket(simulated, topic, waits=3)
    began_s = time.monotonic()
    [result] = await bucket.log.read([Read(topic, 0, 4, 9_000, committed=True)], max_bytes=9_000)
    assert isinstance(result, ReadResult)
    assert time.monotonic() - began_s >= 3
    assert [stored[1:] for stored in result.batches] == [(4, 6, 1)]
    assert [transaction.producer_id for transaction in result.aborted] == [3, 2]
    assert not (await get(bucket.log, topic, 4)).aborted
    bucket.error = KafkaError(ErrorCode.CORRUPT_MESSAGE, "The object is lost.")
    for waits, code in ((0, bucket.error.code), (1, bucket.error.code), (100, ErrorCode.REQUEST_TIMED_OUT)):
        bucket.waits = waits
        assert code_of(await get(bucket.log, topic, 4)) is code


@pytest.mark.virtual_time
async def test_a_fetch_loads_only_what_fits_and_its_wait_ends_when_the_records_arrive(
    simulated: SimulatedMaster, topic: Topic
) -> None:
    log = SlowBucket(simulated, topic, waits=100).log
    await log.bounds([(topic, partition) for partition in range(3)])
    reads = [Read(topic, 0, 0, 9_000), Read(topic, 1, 0, 9_000), Read(topic, 2, 10, 9_000)]
    results: list[Any] = await log.read(reads, max_bytes=9_000, allow_arriving=True)
    assert [result.arriving is not None for result in results] == [True, False, False]
    last_reads = list(zip(reads, results, strict=True))
    assert await log.wait(last_reads, 1, 60)  # it ends when the subscription begins
    assert not await log.wait(last_reads, 1, 0.1)
    assert list(await asyncio.wait_for(log.wait(last_reads, 1, 60), 2)) == [0]


@pytest.mark.virtual_time
async def test_a_partition_behind_an_idle_one_is_loaded_if_it_may_fill_the_whole_fetch(
    simulated: SimulatedMaster, topic: Topic
) -> None:
    log = SlowBucket(simulated, topic, waits=100).log
    await log.bounds([(topic, partition) for partition in range(3)])
    reads = [Read(topic, 0, 10, 9_000), Read(topic, 1, 0, 9_000), Read(topic, 2, 0, 9_000)]
    results: list[Any] = await log.read(reads, max_bytes=9_000, allow_arriving=True)
    assert [result.arriving is not None for result in results] == [False, True, False]


@pytest.mark.virtual_time
@pytest.mark.parametrize(("is_in_bucket", "expected"), [(True, [10]), (False, [12])])
async def test_records_that_move_to_the_bucket_amid_a_read_are_not_skipped(
    simulated: SimulatedMaster, topic: Topic, is_in_bucket: bool, expected: list[int]
) -> None:
    """The state is older than the entries. A gap that a compaction has left looks the same at first."""
    topic = with_configs(topic, {"remote.storage.enable": "true"})
    log = SlowBucket(simulated, topic, waits=0).log
    for _ in range(2):
        await put(log, topic, a_batch(2))
    await bounds_of(log, topic)
    keys = log.partitions.get(topic, 0).keys
    simulated.server.command("XDEL", keys.log, "1-11")
    if is_in_bucket:
        simulated.before_scripts = [lambda: None, lambda: simulated.server.command("HSET", keys.state, "start", 12)]
    assert list_offsets(await asyncio.wait_for(get(log, topic, 10), 0.05)) == expected
