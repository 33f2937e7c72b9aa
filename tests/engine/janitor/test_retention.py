"""Retention deletes batches that are too old or too many, and no others."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.engine.janitor.retention import STEP_BYTES, STEP_ENTRIES
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.features.tier.objects import LogObject
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support import tiered
from tests.support.failures import configured
from tests.support.repetitions import in_long, seeds
from tests.support.storages import on_masters
from tests.support.tiered import (
    LOCAL_NOTHING,
    TIERED,
    clean,
    copied_topic,
    copy,
    in_bucket,
    local_range,
    read_all,
    tiered_engine,
)
from tests.support.truncation import start_epoch
from tests.support.waiting import until

HOUR_MS = 3_600_000


@pytest.fixture(params=["valkey", *in_long("redis7")])
async def engine(request: pytest.FixtureRequest) -> AsyncIterator[Engine]:
    async with open_engine(
        Settings(storage_url=request.getfixturevalue(request.param).url, num_partitions=1)
    ) as engine:
        yield engine


async def put(engine: Engine, topic: Topic, *times: int, size: int = 20) -> None:
    batches = [build_batch([Record(0, at, b"k", bytes(size), [])]) for at in times]
    for start in range(0, len(batches), 500):
        entries = [Append.of(topic, 0, batch) for batch in batches[start : start + 500]]
        assert not [
            each for each in await engine.log.append(entries, acks=1, timeout_ms=1_000) if isinstance(each, KafkaError)
        ]


async def bounds(engine: Engine, topic: Topic) -> tuple[int, int, int]:
    [found] = await engine.log.bounds([(topic, 0)])
    assert not isinstance(found, KafkaError)
    return found.log_start_offset, found.high_watermark, found.nbytes


def ago(hours: float) -> int:
    return int(time.time() * 1000 - hours * HOUR_MS)


async def test_batches_older_than_retention_ms_are_deleted_from_the_next_round_on(engine: Engine) -> None:
    topic = await engine.topics.create("t")
    await put(engine, topic, *[ago(2)] * 70, ago(0.5), ago(3), ago(0))
    await engine.janitor.trim()
    assert (await bounds(engine, topic))[0] == 0
    await engine.topics.configure("t", {"retention.ms": str(HOUR_MS)})
    await engine.janitor.trim()
    assert (await bounds(engine, topic))[:2] == (70, 73), "as in Kafka, an old batch after a younger one is kept"
    assert engine.janitor.stats.trimmed_entries == 70


async def test_retention_ms_is_seven_days_by_default_and_unlimited_if_minus_one(engine: Engine) -> None:
    kept = await engine.topics.create("kept", configs={"retention.ms": "-1"})
    usual = await engine.topics.create("usual")
    compacted = await engine.topics.create("compacted", configs={"cleanup.policy": "compact", "retention.ms": "1"})
    for topic in (kept, usual, compacted):
        await put(engine, topic, ago(24 * 8), ago(24 * 6))
    await engine.janitor.trim()
    assert [(await bounds(engine, topic))[0] for topic in (kept, usual, compacted)] == [0, 1, 0]


async def test_batches_without_a_timestamp_are_deleted_with_the_next_one_that_has_one(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs={"retention.ms": str(HOUR_MS)})
    await put(engine, topic, -1, -1)
    await engine.janitor.trim()
    assert (await bounds(engine, topic))[0] == 0
    await put(engine, topic, ago(2), ago(0))
    await engine.janitor.trim()
    assert (await bounds(engine, topic))[0] == 3


async def test_if_no_batch_has_a_timestamp_their_age_counts_from_the_first_check(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs={"retention.ms": str(HOUR_MS)})
    await put(engine, topic, *[-1] * 70)
    await engine.janitor.trim()
    await put(engine, topic, -1)
    await engine.janitor.trim()
    assert (await bounds(engine, topic))[0] == 0
    await engine.topics.configure("t", {"retention.ms": "200"})
    await asyncio.sleep(0.25)
    await engine.janitor.trim()
    assert (await bounds(engine, topic))[:2] == (70, 71)
    await asyncio.sleep(0.25)
    await engine.janitor.trim()
    assert (await bounds(engine, topic))[:2] == (71, 71)


async def test_a_batch_with_a_future_timestamp_keeps_the_batches_after_it(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs={"retention.ms": str(HOUR_MS)})
    await put(engine, topic, ago(2), ago(-5), *[ago(2)] * 200)
    await engine.janitor.trim()
    assert (await bounds(engine, topic))[0] == 1
    await engine.log.trim([(topic, 0, 2)])  # without it, the others are deleted
    for _ in range(5):
        await engine.janitor.trim()
    assert (await bounds(engine, topic))[0] == 202


async def test_retention_bytes_keeps_at_least_this_size_and_little_more(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs={"retention.bytes": "100000", "retention.ms": "-1"})
    await put(engine, topic, *[ago(0)] * 2_000, size=500)
    await engine.janitor.trim()
    start, end, nbytes = await bounds(engine, topic)
    batch = len(build_batch([Record(0, ago(0), b"k", bytes(500), [])]))
    assert 100_000 <= (end - start) * batch <= 100_000 + 64 * batch
    assert nbytes == (end - start) * batch


async def test_many_batches_are_deleted_in_steps_and_offsets_continue(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs={"retention.ms": str(HOUR_MS)})
    await put(engine, topic, *[ago(2)] * 3_000)
    partition = engine.log.partitions.get(topic, 0)
    freed, more = await engine.janitor.retention.step(partition)
    assert more
    assert 0 < freed <= STEP_ENTRIES
    assert (await bounds(engine, topic))[0] == 3_000
    left = await engine.storage.call(partition.keys.log, "XLEN", partition.keys.log)
    assert left == 3_000 - freed
    await engine.janitor.trim()
    assert await engine.storage.call(partition.keys.log, "XLEN", partition.keys.log) == 0
    assert await bounds(engine, topic) == (3_000, 3_000, 0)
    await put(engine, topic, ago(0))
    assert (await bounds(engine, topic))[:2] == (3_000, 3_001)


async def test_one_step_deletes_only_a_few_large_batches(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs={"retention.ms": str(HOUR_MS)})
    await put(engine, topic, *[ago(2)] * 20, size=500_000)
    step = engine.janitor.retention.step(engine.log.partitions.get(topic, 0))
    assert await step == (STEP_BYTES // 500_100, True)
    await engine.log.trim([(topic, 0, 15)])
    assert (await bounds(engine, topic))[::2] == (20, 0)


@pytest.fixture
async def large_nodes(engine: Engine) -> AsyncIterator[None]:
    """Streams with 2,000 entries per node."""
    for nbytes, entries in ((0, 2_000), (4_096, 100)):
        words = ("stream-node-max-bytes", nbytes, "stream-node-max-entries", entries)
        await engine.storage.call(b"any", "CONFIG", "SET", *words)
        if not nbytes:
            yield


@pytest.mark.usefixtures("large_nodes")
async def test_a_step_deletes_whole_nodes_if_they_are_larger_than_the_limit(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs={"retention.ms": str(HOUR_MS)})
    await put(engine, topic, *[ago(2)] * 9_000)
    partition = engine.log.partitions.get(topic, 0)
    assert await engine.janitor.retention.step(partition) == (4_000, True)
    assert await engine.janitor.retention.step(partition) == (4_000, True)
    assert await engine.janitor.retention.step(partition) == (1_000, True)
    assert await engine.janitor.retention.step(partition) == (0, False)
    assert (await bounds(engine, topic))[2] == 0


async def test_retention_frees_what_an_interrupted_trim_has_left(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs={"cleanup.policy": "compact"})
    await put(engine, topic, *[ago(0)] * 1_000)
    partition = engine.log.partitions.get(topic, 0)
    await engine.storage.call(partition.keys.state, "HSET", partition.keys.state, "start", 900)
    await engine.janitor.trim()
    assert await engine.storage.call(partition.keys.log, "XLEN", partition.keys.log) == 100


async def test_nothing_is_written_for_an_idle_partition(engine: Engine) -> None:
    topic = await engine.topics.create("t")
    await put(engine, topic, ago(0))
    await engine.janitor.trim()
    [(_, before)] = await on_masters(engine.storage, "INFO", "persistence")
    await engine.janitor.trim()
    [(_, after)] = await on_masters(engine.storage, "INFO", "persistence")
    dirty = b"rdb_changes_since_last_save:"
    assert [line for line in after.splitlines() if line.startswith(dirty)] == [
        line for line in before.splitlines() if line.startswith(dirty)
    ]


@pytest.mark.parametrize(
    ("ages", "size", "expected"),
    [
        pytest.param(["none", "young"], 20, 0, id="no timestamp before a young batch"),
        pytest.param(["old", "none", "young"], 20, 2, id="no timestamp after an old batch"),
        pytest.param(["old", "largest", "old"], 20, 1, id="the largest timestamp"),
        pytest.param(["old"] * 64 + ["none", "young"], 20, 65, id="no timestamp after an index entry"),
        pytest.param(
            ["none"] * 70 + ["old"] * 58 + ["young"], 20, 128, id="more without a timestamp than one step reads"
        ),
        pytest.param(["old"] * 4 + ["young"], 600_000, 4, id="more bytes than one step reads"),
    ],
)
async def test_the_steps_of_a_round_delete_exactly_the_expired_batches(
    engine: Engine, ages: list[str], size: int, expected: int
) -> None:
    topic = await engine.topics.create("t", configs={"retention.ms": str(HOUR_MS)})
    times = {"none": -1, "old": ago(2), "young": ago(0), "largest": 2**63 - 1}
    await put(engine, topic, *(times[age] for age in ages), size=size)
    while (await engine.janitor.retention.step(engine.log.partitions.get(topic, 0)))[1]:
        pass
    assert (await bounds(engine, topic))[0] == expected


async def test_retention_bytes_applies_to_a_few_large_batches(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs={"retention.bytes": "1000"})
    for _ in range(2):
        await put(engine, topic, ago(0), size=1 << 20)
    await engine.janitor.trim()
    assert (await bounds(engine, topic))[0] == 1


async def test_old_batches_that_age_from_now_are_kept_and_others_are_not(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs={"retention.ms": str(HOUR_MS)})
    batch = build_batch([Record(0, ago(2), b"k", b"v", [])])
    for ages_from_now in (False, True):
        await engine.log.append([Append.of(topic, 0, batch, ages_from_now=ages_from_now)], acks=1, timeout_ms=9_000)
    await engine.janitor.trim()
    assert (await bounds(engine, topic))[:2] == (1, 2)


async def test_batches_without_a_timestamp_expire_in_a_full_redis(valkey: Any) -> None:
    async with open_engine(Settings(storage_url=valkey.url, num_partitions=1)) as engine:
        topic = await engine.topics.create("t", configs={"retention.ms": "1"})
        await put(engine, topic, -1)

        async def has_expired() -> bool:
            await engine.janitor.retention.step(engine.log.partitions.get(topic, 0))
            return (await bounds(engine, topic))[0] == 1

        with configured(valkey, "maxmemory", "1"):
            await until(has_expired)


@pytest.mark.parametrize(("has_copy", "lease_hours", "kept_keys"), [(True, 1, 2), (True, -1, 0), (False, -1, 1)])
async def test_retention_frees_the_copy_of_a_compaction_only_after_its_lease(
    engine: Engine, has_copy: bool, lease_hours: int, kept_keys: int
) -> None:
    partition = engine.log.partitions.get(await engine.topics.create("t"), 0)
    lease, copied_log, _ = partition.keys.compaction
    await engine.storage.call(lease, "HSET", lease, "until", ago(-lease_hours))
    if has_copy:
        await engine.storage.call(lease, "XADD", copied_log, "1-0", "b", "batch")
    await engine.janitor.retention.step(partition)
    assert await engine.storage.call(lease, "EXISTS", lease, copied_log) == kept_keys


# --- tiered topics ---------------------------------------------------------------------------------------------


OFF = {"remote.storage.enable": "false", "remote.log.delete.on.disable": "true"}


@pytest.fixture
async def worker(valkey: Any, tmp_path: Path) -> AsyncIterator[Engine]:
    async with tiered_engine(valkey.url, tmp_path / "bucket") as engine:
        yield engine


async def fields(engine: Engine, topic: Topic) -> set[bytes]:
    """What Redis stores about the partition only because it is tiered."""
    keys = engine.log.partitions.get(topic, 0).keys
    known = await engine.storage.call(keys.state, "HKEYS", keys.state)
    objects = {b"objects"} if await engine.storage.call(keys.objects, "EXISTS", keys.objects) else set()
    return objects | {each for each in known if each.startswith((b"first", b"tier", b"copying"))}


async def test_a_topic_that_is_not_tiered_any_more_begins_in_redis(worker: Engine) -> None:
    topic = await copied_topic(worker, 50)
    await tiered.put(worker, topic, 5)
    _, local_start, end = await local_range(worker, topic)
    assert 0 < local_start < end
    topic = await worker.topics.configure("t", OFF)
    assert await read_all(worker, topic) == list(range(end)), "until the janitor has noticed it"
    await worker.janitor.trim()
    assert await local_range(worker, topic) == (local_start, local_start, end)
    assert await fields(worker, topic) == set()
    assert await read_all(worker, topic, local_start) == list(range(local_start, end))
    await clean(worker, topic)
    assert await in_bucket(worker) == []

    topic = await worker.topics.configure("t", {"remote.storage.enable": "true"})
    await tiered.put(worker, topic, 50)
    await copy(worker, topic)
    assert (await local_range(worker, topic))[0] == local_start
    assert await read_all(worker, topic, local_start) == list(range(local_start, end + 100))


async def test_a_topic_that_is_tiered_again_before_all_old_objects_are_discarded(valkey: Any, tmp_path: Path) -> None:
    async with tiered_engine(valkey.url, tmp_path, tier_object_bytes=3_000) as worker:
        topic = await copied_topic(worker, 30, TIERED)
        keys = worker.log.partitions.get(topic, 0).keys
        await worker.storage.call(keys.state, "HDEL", keys.state, "first", "tiered", "tiered_written", "tiered_ms")
        first, *_ = await worker.storage.call(keys.objects, "ZRANGE", keys.objects, 0, -1)
        await worker.storage.call(keys.objects, "ZREM", keys.objects, first)
    async with tiered_engine(valkey.url, tmp_path, tier_object_bytes=50_000) as worker:
        await copy(worker, topic)
        await copy(worker, topic)
        topic = await worker.topics.configure("t", {"local.retention.ms": "1"})
        await copy(worker, topic)
        assert (await local_range(worker, topic))[1] == 60
        await clean(worker, topic)
        assert await read_all(worker, topic) == list(range(60))


async def test_a_paused_worker_does_not_delete_what_was_copied_meanwhile(
    worker: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await copied_topic(worker, 30)
    off = await worker.topics.configure("t", OFF)

    async def current(_: Topic) -> Topic:
        on = await worker.topics.configure("t", {"remote.storage.enable": "true"})
        await tiered.put(worker, on, 30)
        await copy(worker, on)
        return off

    monkeypatch.setattr(worker.topics, "load_current", current)
    await worker.janitor.retention.step(worker.log.partitions.get(off, 0))
    topic = worker.topics.get("t") or topic
    assert (await local_range(worker, topic))[1:] == (120, 120)
    assert await read_all(worker, topic) == list(range(120))


async def test_a_worker_that_does_not_know_yet_that_a_topic_is_tiered_deletes_nothing(worker: Engine) -> None:
    old = await worker.topics.create("t", configs={"retention.ms": "1"} | OFF)
    await worker.topics.configure("t", LOCAL_NOTHING | {"remote.log.delete.on.disable": "true"})
    topic = worker.topics.get("t")
    assert topic is not None
    await tiered.put(worker, topic, 30)
    await copy(worker, topic)
    await tiered.put(worker, topic, 5)
    before = await local_range(worker, topic)
    partition = worker.log.partitions.get(old, 0)
    assert not partition.topic.tiered
    assert await worker.janitor.retention.step(partition) == (0, False)
    assert await local_range(worker, topic) == before
    assert await read_all(worker, topic) == list(range(70))


async def test_records_stay_if_an_old_backup_of_redis_does_not_know_that_the_topic_is_tiered(worker: Engine) -> None:
    topic = await copied_topic(worker, 30)
    topic = await worker.topics.configure("t", OFF)
    topic = await worker.topics.configure("t", {}, ["remote.storage.enable", "remote.log.delete.on.disable"])
    assert not topic.tiered
    await worker.janitor.trim()
    assert await read_all(worker, topic) == list(range(60))
    await worker.topics.configure("t", {"retention.ms": "1"})
    await worker.janitor.trim()
    [found] = await worker.log.bounds([(topic, 0)])
    assert not isinstance(found, KafkaError)
    assert found.log_start_offset == 60


async def test_without_copying_the_bucket_is_only_read_and_retention_still_applies(worker: Engine) -> None:
    topic = await copied_topic(worker, 30)
    only_read = {"remote.log.copy.disable": "true", "local.retention.ms": "-2"}
    topic = await worker.topics.configure("t", only_read)
    await tiered.put(worker, topic, 30)
    before = await in_bucket(worker)
    await worker.janitor.trim()
    assert await read_all(worker, topic) == list(range(120))
    await worker.topics.configure("t", {"retention.bytes": "40000"})
    await worker.janitor.trim()
    assert await local_range(worker, topic) == (60, 60, 120)
    await clean(worker, topic)
    assert len(before) > 1
    assert await in_bucket(worker) == []


@pytest.mark.parametrize("seed", seeds(quick=4, total=12))
async def test_an_object_is_deleted_when_kafka_would_delete_a_segment(worker: Engine, seed: int) -> None:
    """The oldest object goes if its newest record is too old, or if the rest of the log has `retention.bytes`."""
    random = Random(seed)
    topic = await worker.topics.create("t", configs=LOCAL_NOTHING)
    log: list[tuple[int, int]] = []  # timestamp and size of each batch; its offset is its index

    async def append(count: int) -> None:
        for _ in range(count):
            timestamp = ago(random.choice((0.5, 3, 2.5 - len(log) / 50)))
            batch = build_batch([Record(0, timestamp, b"k", bytes(random.choice((500, 5_000))), [])])
            log.append((timestamp, len(batch)))
            [result] = await worker.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=1_000)
            assert not isinstance(result, KafkaError)

    await append(80)
    await copy(worker, topic)
    await append(3)
    keys = worker.log.partitions.get(topic, 0).keys
    names = await worker.storage.call(keys.objects, "ZRANGE", keys.objects, 0, -1)
    objects = [each for each in (LogObject.read(name.decode()) for name in names) if each]
    size = sum(nbytes for _, nbytes in log)
    limits = {"retention.ms": random.choice((-1, HOUR_MS)), "retention.bytes": random.choice((-1, size // 2, 20_000))}
    topic = await worker.topics.configure("t", {name: str(value) for name, value in limits.items()})

    expected = 0
    for each in objects:
        inside = log[each.first_offset : each.last_offset + 1]
        rest = log[each.last_offset + 1 :]
        too_old = max(timestamp for timestamp, _ in inside) < ago(1)
        too_large = sum(nbytes for _, nbytes in rest) >= limits["retention.bytes"] >= 0
        if not ((too_old and limits["retention.ms"] > 0) or too_large):
            break
        expected = each.last_offset + 1
    await worker.janitor.trim()
    assert (await local_range(worker, topic))[0] == expected
    await clean(worker, topic)
    assert len(await in_bucket(worker)) == len([each for each in objects if each.last_offset >= expected])


async def test_a_trim_deletes_only_the_objects_and_leader_epochs_before_its_offset(worker: Engine) -> None:
    topic = await copied_topic(worker, 15)
    for _ in range(2):
        await start_epoch(worker.storage, worker.log.partitions.get(topic, 0).name)
        await tiered.put(worker, topic, 15)
        await copy(worker, topic)
    before = await in_bucket(worker)
    ends: list[Any] = await worker.log.epoch_end([(topic, 0, 1)])
    assert ends[0].end_offset == 30
    for offset in (61, 5):
        assert await worker.log.trim([(topic, 0, offset)]) == [61]
    assert (await bounds(worker, topic))[0] == 61
    await clean(worker, topic)
    assert len(await in_bucket(worker)) < len(before)
    assert await read_all(worker, topic, 61) == list(range(61, 90))


@pytest.mark.parametrize("trace", ["first", "tiered", "objects"])
async def test_any_trace_of_the_bucket_stops_a_worker_with_old_configs(worker: Engine, trace: str) -> None:
    old = await worker.topics.create("t", configs={"retention.ms": "1"})
    topic = await worker.topics.configure("t", TIERED)
    await put(worker, topic, ago(1))
    keys = worker.log.partitions.get(topic, 0).keys
    command = ("ZADD", keys.objects, 0, "name") if trace == "objects" else ("HSET", keys.state, trace, 0)
    await worker.storage.call(keys.state, *command)
    await worker.janitor.retention.step(worker.log.partitions.get(old, 0))
    assert await local_range(worker, topic) == (0, 0, 1)
