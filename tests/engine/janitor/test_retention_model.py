"""What a stream task writes stays for the topic's retention after it was written, however old its timestamps are."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Any

import pytest

from redbroker import RedBroker, Retry, tumbling
from redbroker.app.wiring.engine import open_in_memory
from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.tiered import LOCAL_NOTHING, copy, local_range, tiered_engine

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
LONG_AGO_MS = 1_000_000
AHEAD_MS = 1_000


@dataclass
class Clock:
    now_ms: int = 1_800_000_000_000


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
async def engine(clock: Clock) -> AsyncIterator[Engine]:
    async with open_in_memory(Settings(num_partitions=1, compaction_cpu_share=1), lambda: clock.now_ms) as opened:
        yield opened


async def put(engine: Engine, topic: Topic, time_ms: int = LONG_AGO_MS, *, by_task: bool = True, size: int = 9) -> None:
    batch = build_batch([Record(0, time_ms, b"k", bytes(size), [])])
    [result] = await engine.log.append([Append.of(topic, 0, batch, ages_from_now=by_task)], acks=1, timeout_ms=9_000)
    assert not isinstance(result, KafkaError)


async def trim(engine: Engine, topic: Topic) -> int:
    """Run the retention of a topic, and return its log start offset."""
    partition = engine.log.partitions.get(topic, 0)
    needs_more = True
    while needs_more:
        _, needs_more = await engine.janitor.retention.step(partition)
    [bounds] = await engine.log.bounds([(topic, 0)])
    assert not isinstance(bounds, KafkaError)
    return bounds.log_start_offset


def count_expired(ages_from_ms: list[int], cutoff_ms: float) -> int:
    """The model: a batch expires after all batches before it."""
    return next((index for index, time_ms in enumerate(ages_from_ms) if time_ms >= cutoff_ms), len(ages_from_ms))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_no_batch_goes_early_and_none_stays_much_longer(engine: Engine, clock: Clock, seed: int) -> None:
    random = Random(seed)
    policy = random.choice(["delete", "compact,delete"])
    topic = await engine.topics.create("t", configs={"retention.ms": str(HOUR_MS), "cleanup.policy": policy})
    ages_from_ms = []
    for _ in range(20):
        for _ in range(30):  # a retention has about 300 batches, which is more than there are entries
            clock.now_ms += random.choice([1, 900, 5_000, 40_000])
            time_ms = clock.now_ms - random.choice([0, HOUR_MS // 2, 30 * DAY_MS, 30 * DAY_MS])
            by_task = random.random() < 0.9
            await put(engine, topic, time_ms, by_task=by_task)
            ages_from_ms.append(clock.now_ms if by_task else time_ms)
        start = await trim(engine, topic)
        cutoff_ms = clock.now_ms - HOUR_MS
        assert count_expired(ages_from_ms, cutoff_ms - HOUR_MS / 20) <= start <= count_expired(ages_from_ms, cutoff_ms)
    assert start > 0
    state = engine.log.partitions.get(topic, 0).keys.state
    assert len((await engine.storage.call(state, "HGET", state, "write_times")).split()) <= 100
    clock.now_ms += HOUR_MS + AHEAD_MS + 1
    assert await trim(engine, topic) == len(ages_from_ms)


@pytest.mark.slow
async def test_a_retention_that_is_shortened_later_applies_soon(engine: Engine, clock: Clock) -> None:
    topic = await engine.topics.create("t")
    for _ in range(7 * 24 * 4):
        clock.now_ms += HOUR_MS // 4
        await put(engine, topic)
    topic = await engine.topics.configure("t", {"retention.ms": str(2 * HOUR_MS)})
    kept_count = 7 * 24 * 4 - await trim(engine, topic)
    assert 9 <= kept_count <= 11


async def test_old_records_of_other_producers_go_by_their_timestamps(engine: Engine) -> None:
    topic = await engine.topics.create("t")
    await put(engine, topic, by_task=False)
    await put(engine, topic)
    assert await trim(engine, topic) == 1


async def test_the_limit_of_size_still_applies(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs={"retention.bytes": "1000"})
    for _ in range(100):
        await put(engine, topic)
    assert await trim(engine, topic) == 64


async def test_the_lag_of_compaction_counts_from_the_writing(engine: Engine, clock: Clock) -> None:
    configs = {"cleanup.policy": "compact", "min.compaction.lag.ms": str(HOUR_MS)}
    topic = await engine.topics.create("t", configs=configs)
    partition = engine.log.partitions.get(topic, 0)

    async def compact() -> int:
        assert await engine.janitor.compact_one(partition)
        return int(await engine.storage.call(partition.keys.log, "XLEN", partition.keys.log))

    for _ in range(5):
        await put(engine, topic, size=500_000)
    assert await compact() == 5
    assert await engine.janitor.check_dirty_ratio(partition) is None
    clock.now_ms += HOUR_MS + AHEAD_MS + 1
    assert await engine.janitor.check_dirty_ratio(partition) is not None
    for _ in range(3):
        await put(engine, topic)
    assert await compact() == 1 + 3


async def test_objects_in_the_bucket_stay_for_the_retention_too(valkey: Any, tmp_path: Path) -> None:
    async with tiered_engine(valkey.url, tmp_path, tier_object_bytes=3_000) as worker:
        configs = {**LOCAL_NOTHING, "retention.ms": str(HOUR_MS)}
        topic = await worker.topics.create("t", 1, configs)
        for _ in range(20):
            await put(worker, topic, size=1_000)
        await asyncio.sleep(AHEAD_MS / 1000 + 0.01)
        await copy(worker, topic)
        log_start, start_in_redis, _ = await local_range(worker, topic)
        assert log_start == 0
        assert start_in_redis > 0
        topic = await worker.topics.configure("t", {"retention.ms": "1"})
        assert await trim(worker, topic) == 20


async def test_all_that_an_app_writes_for_old_events_is_kept_with_its_timestamp() -> None:
    app = RedBroker(application_id="traffic")
    flights = app.stream("flights", partitions=1, on_failure="dead-letter", dlq="dead")
    checked = flights.map(lambda seats: 1 / seats)
    checked.to(lambda key, value: "chosen")
    checked.group_by(lambda _: "all").windowed_by(tumbling("1h", grace="0s"), late="late").final().count().to("hours")

    @app.topics["flights"].subscribe(group="billing", retry=Retry(attempts=2), dlq="unbilled")
    async def bill(seats: int) -> None:
        assert seats

    start = datetime(2026, 1, 1, tzinfo=UTC)
    old_ms = int(start.timestamp() * 1000) - 90 * DAY_MS
    async with app.test(start=start) as t:

        async def list_times(name: str) -> list[int]:
            topic = t.engine.topics.get(name)
            assert topic is not None
            await t.engine.janitor.retention.run(t.engine.log.partitions.get(topic, n) for n in range(topic.partitions))
            return [record.timestamp_ms for record in await t.records(name)]

        for seats, time_ms in (1, old_ms), (1, old_ms + HOUR_MS), (1, old_ms + 1), (0, old_ms + HOUR_MS):
            await t.send("flights", seats, key="JFK", timestamp_ms=time_ms)
        await t.advance(60)  # for the retry
        assert await list_times("chosen") == [old_ms, old_ms + HOUR_MS, old_ms + 1]
        assert await list_times("hours") == [old_ms]
        assert await list_times("late") == [old_ms + 1]
        assert len(await list_times("dead")) == 1
        assert len(await list_times("unbilled")) == 1
        await t.advance(8 * DAY_MS / 1000)
        assert [await list_times(name) for name in ("chosen", "hours", "late")] == [[], [], []]
        assert len(await list_times("dead")) == 1
