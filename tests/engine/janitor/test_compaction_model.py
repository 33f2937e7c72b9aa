"""Old values and tombstones leave a compacted topic of any size in time, and never early."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from random import Random
from typing import Any, NamedTuple

import pytest

from redbroker.app.wiring.engine import open_engine, open_in_memory
from redbroker.base.errors import value_or_raise
from redbroker.engine import Engine
from redbroker.engine.log.log import Append, Read
from redbroker.engine.metadata.topic import Topic
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch, iter_records, read_header
from tests.support.log_transactions import LogWriter, read_committed
from tests.support.repetitions import in_long

DAY_MS = 86_400_000
WEEK_MS = 7 * DAY_MS
ROUND_MS = DAY_MS // 2
LONG_AGO_MS = 1_000_000

Row = tuple[bytes, bytes | None]


@dataclass
class Clock:
    now_ms: int = 1_800_000_000_000


class Written(NamedTuple):
    key: bytes
    value: bytes | None
    time_ms: int


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
async def engine(clock: Clock) -> AsyncIterator[Engine]:
    async with open_in_memory(Settings(num_partitions=1, compaction_cpu_share=1), lambda: clock.now_ms) as opened:
        yield opened


async def create(engine: Engine, configs: dict[str, str] | None = None) -> Topic:
    return await engine.topics.create("t", configs={"cleanup.policy": "compact", **(configs or {})})


async def put(engine: Engine, topic: Topic, *rows: Row, time_ms: int = LONG_AGO_MS, by_task: bool = False) -> None:
    batch = build_batch([Record(index, time_ms, key, value, []) for index, (key, value) in enumerate(rows)])
    [result] = await engine.log.append([Append.of(topic, 0, batch, ages_from_now=by_task)], acks=1, timeout_ms=9_000)
    value_or_raise(result)


async def read(engine: Engine, topic: Topic) -> dict[int, Row]:
    """Return the records by offset, as a consumer gets them. It must reach the end of the log."""
    rows: dict[int, Row] = {}
    offset = 0
    while True:
        [result] = map(value_or_raise, await engine.log.read([Read(topic, 0, offset, 1 << 20)], max_bytes=1 << 20))
        if not result.batches:
            assert offset == result.high_watermark
            return rows
        for stored in result.batches:
            if read_header(stored.batch).control:
                continue
            for record in iter_records(stored.batch):
                rows[stored.base_offset + record.offset] = (record.key or b"", record.value)
        offset = result.batches[-1].next_offset


async def wait(engine: Engine, clock: Clock, duration_ms: int) -> None:
    """Run a round of the janitor before and after this time."""
    await engine.janitor.compact()
    clock.now_ms += duration_ms
    await engine.janitor.compact()


@pytest.mark.parametrize("seed", [0, *in_long(*range(1, 8))])
@pytest.mark.parametrize("lag_ms", [0, 2 * DAY_MS])
async def test_no_record_goes_early_and_none_stays_long(engine: Engine, clock: Clock, seed: int, lag_ms: int) -> None:
    random = Random(seed)
    topic = await create(engine, {"min.compaction.lag.ms": str(lag_ms)})
    compacted_within_ms = WEEK_MS + lag_ms + 2 * ROUND_MS
    log: list[Written] = []
    alone_since_ms: dict[int, int] = {}  # for each tombstone: since when its key has no older record
    for round_number in range(90):
        if round_number < 55 and random.random() < 0.3:
            rows = [(b"%d" % random.randrange(4), random.choice([None, b"v"])) for _ in range(random.randint(1, 3))]
            by_task = random.random() < 0.5
            await put(engine, topic, *rows, time_ms=LONG_AGO_MS if by_task else clock.now_ms, by_task=by_task)
            log += [Written(key, value, clock.now_ms) for key, value in rows]
        await engine.janitor.compact()
        stored = await read(engine, topic)

        for offset, (key, value, time_ms) in enumerate(log):
            age_ms = clock.now_ms - time_ms
            newer_ages_ms = [clock.now_ms - newer.time_ms for newer in log[offset + 1 :] if newer.key == key]
            has_older = any(older < offset and row[0] == key for older, row in stored.items())
            if value is None and not has_older:
                alone_since_ms.setdefault(offset, clock.now_ms)
            if offset in stored:
                assert stored[offset] == (key, value)
                assert max(newer_ages_ms, default=0) <= compacted_within_ms, "an old value stays"
                assert value is not None or age_ms <= compacted_within_ms + 2 * DAY_MS, "a tombstone stays"
                continue
            assert not has_older, "an older value has come back"
            assert clock.now_ms - log[0].time_ms >= WEEK_MS, "Kafka's first segment is still active"
            is_replaced = bool(newer_ages_ms) and newer_ages_ms[0] >= lag_ms
            has_expired = value is None and clock.now_ms - alone_since_ms[offset] >= DAY_MS and age_ms >= lag_ms
            assert is_replaced or has_expired, "a record has gone early"
        clock.now_ms += ROUND_MS

    newest = {key: value for key, value, _ in log}
    assert sorted(stored.values()) == sorted(row for row in newest.items() if row[1] is not None)
    leases_taken = engine.janitor.stats.leases_taken
    await wait(engine, clock, 10 * WEEK_MS)
    assert engine.janitor.stats.leases_taken == leases_taken, "an idle topic is left alone"


@pytest.mark.parametrize("config", ["segment.ms", "max.compaction.lag.ms"])
async def test_a_tombstone_in_the_last_batch_empties_the_topic(engine: Engine, clock: Clock, config: str) -> None:
    topic = await create(engine, {config: "1000"})
    await put(engine, topic, (b"ann", b"address"), (b"ann", None))
    await wait(engine, clock, 999)
    assert len(await read(engine, topic)) == 2, "old timestamps do not shorten the wait"
    await wait(engine, clock, 1)
    assert await read(engine, topic) == {1: (b"ann", None)}
    await wait(engine, clock, DAY_MS - 1)
    assert await read(engine, topic) == {1: (b"ann", None)}
    await wait(engine, clock, 2)
    assert await read(engine, topic) == {}
    assert await engine.log.find_time([(topic, 0, LONG_AGO_MS + 1)]) == [None]
    value_or_raise(*await engine.log.find_max_time([(topic, 0)]))
    await put(engine, topic, (b"bob", b"address"))
    assert await read(engine, topic) == {2: (b"bob", b"address")}


@pytest.mark.parametrize(
    ("configs", "wait_ms"),
    [({}, WEEK_MS), ({"max.compaction.lag.ms": str(DAY_MS)}, DAY_MS), ({"min.cleanable.dirty.ratio": "0"}, 100)],
)
async def test_a_short_segment_ms_does_not_rewrite_a_large_topic_for_a_few_records(
    engine: Engine, clock: Clock, configs: dict[str, str], wait_ms: int
) -> None:
    topic = await create(engine, {"segment.ms": "100", **configs})
    for key in (b"ann", b"bob", b"eve"):
        await put(engine, topic, (key, bytes(400_000)), time_ms=clock.now_ms)
    await wait(engine, clock, 100)
    await wait(engine, clock, 100)
    await put(engine, topic, (b"ann", None), time_ms=clock.now_ms)
    compactions = engine.janitor.stats.compactions
    await wait(engine, clock, wait_ms - 1)
    assert engine.janitor.stats.compactions == compactions
    await wait(engine, clock, 1)
    assert list(await read(engine, topic)) == [1, 2, 3]


async def test_tombstones_that_are_counted_in_end_tombstones_are_removed(engine: Engine, clock: Clock) -> None:
    topic = await create(engine)
    await put(engine, topic, (b"ann", b"address"), (b"bob", None))
    await put(engine, topic, (b"eve", None))
    await wait(engine, clock, WEEK_MS)
    key = engine.log.partitions.get(topic, 0).keys.state
    assert await engine.storage.call(key, "HMGET", key, "cleaned", "tombstones") == [b"3", b"2"]
    await engine.storage.call(key, "HSET", key, "tombstones", 0, "end_tombstones", 2)
    await wait(engine, clock, DAY_MS + 1)
    assert await read(engine, topic) == {0: (b"ann", b"address")}


@pytest.mark.parametrize("commit", [True, False])
async def test_an_open_transaction_holds_the_compaction(engine: Engine, clock: Clock, commit: bool) -> None:
    topic = await create(engine)
    await put(engine, topic, (b"ann", b"address"))
    writer = LogWriter(engine.log, topic, 7)
    await writer.write((b"ann", None))
    for _ in range(3):
        await wait(engine, clock, WEEK_MS)
    assert len(await read(engine, topic)) == 2
    assert engine.janitor.stats.leases_taken == 1
    await writer.end(commit=commit)
    await wait(engine, clock, WEEK_MS)
    assert await read(engine, topic) == ({} if commit else {0: (b"ann", b"address")})
    await writer.write((b"bob", b"address"))
    await writer.end(commit=True)
    assert (await read_committed(engine.log, topic))[-1] == (3, b"address")


async def test_redis_has_nothing_of_a_deleted_key(valkey: Any) -> None:
    async with open_engine(Settings(storage_url=valkey.url, num_partitions=1)) as engine:
        topic = await create(engine, {"segment.ms": "1", "delete.retention.ms": "1"})
        await put(engine, topic, (b"ann-key", b"address"))
        await put(engine, topic, (b"ann-key", None))
        for _ in range(1_000):
            await engine.janitor.compact()
            if not await read(engine, topic):
                break
        key = engine.log.partitions.get(topic, 0).keys.log
        [(_, (_, batch))] = await engine.storage.call(key, "XRANGE", key, "-", "+")
        assert b"ann-key" not in batch
        assert b"address" not in batch
