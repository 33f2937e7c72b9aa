"""A partition that Redis has lost comes back from the bucket when a client needs it."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.metadata.topic import Topic
from redbroker.features.tier.checking import Checking
from redbroker.features.tier.objects import LogObject
from redbroker.features.tier.restoring import UNKNOWN_LOG, estimate_first_written, plan_restore, store_restored_log
from redbroker.features.tier.snapshots import SavedLog
from redbroker.features.tier.status import TierStatus, load_tier_status
from redbroker.features.tier.tier import WorkerTier
from redbroker.settings.config import Settings
from tests.support.errors import raises_code
from tests.support.tiered import (
    TIERED,
    copied_topic,
    copy,
    in_bucket,
    local_range,
    put,
    read_all,
    write_snapshot,
)
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def lose(engine: Engine, topic: Topic, *names: str) -> None:
    """Delete keys of partition 0, or all."""
    keys = engine.log.partitions.get(topic, 0).keys
    kept = {"tail", "stable"}
    for name in names or [each for each in keys.__slots__ if each not in kept]:
        await engine.storage.call(keys.log, "UNLINK", getattr(keys, name))


async def objects(engine: Engine, topic: Topic) -> list[bytes]:
    """The names that Redis has."""
    key = engine.log.partitions.get(topic, 0).keys.objects
    found: list[bytes] = await engine.storage.call(key, "ZRANGE", key, 0, -1)
    return found


async def test_a_lost_partition_is_read_from_the_start_and_written_on(engine: Engine) -> None:
    topic = await copied_topic(engine, 100)
    copied = (await local_range(engine, topic))[1]
    await put(engine, topic, 5)
    before = (await engine.log.partitions.load_state(engine.log.partitions.get(topic, 0))).leader_epoch
    await lose(engine, topic)
    results = await asyncio.gather(*(read_all(engine, topic) for _ in range(5)))
    assert results == [list(range(copied))] * 5
    [status] = await load_tier_status(engine.storage, engine.settings, [(topic, 0)])
    assert isinstance(status, TierStatus)
    assert status.bucket_bytes == pytest.approx(208_000, rel=0.01)
    state = await engine.log.partitions.load_state(engine.log.partitions.get(topic, 0))
    assert state.leader_epoch > before
    assert state.written == state.trimmed > 100_000
    await put(engine, topic, 50)
    await copy(engine, topic)
    assert await read_all(engine, topic) == list(range(copied + 100))
    assert await read_all(engine, topic, 33, committed=True) == list(range(33, copied + 100))
    [newest] = await engine.log.find_max_time([(topic, 0)])
    assert isinstance(newest, tuple)
    assert newest[:2] == (copied + 99, 1_000 + copied + 99)


async def test_a_share_group_continues_in_a_restored_partition(engine: Engine) -> None:
    topic = await copied_topic(engine, 100)
    share = engine.shares.of(topic, 0, "workers")
    await share.move(50)
    await write_snapshot(engine)
    await lose(engine, topic)
    await read_all(engine, topic)
    assert (await share.describe()).next_offset == 50


async def test_an_evicted_log_is_restored_by_the_next_copy(engine: Engine) -> None:
    topic = await copied_topic(engine, 100, TIERED)
    assert await local_range(engine, topic) == (0, 0, 200)
    await put(engine, topic, 3)
    await lose(engine, topic, "log")
    with pytest.raises(AssertionError, match="a worker restores it from the bucket"):
        await put(engine, topic, 1)
    await copy(engine, topic)
    start, local_start, end = await local_range(engine, topic)
    assert (start, local_start) == (0, end)
    assert 190 <= end <= 200
    await put(engine, topic, 1)
    assert await read_all(engine, topic) == list(range(end + 2))


@pytest.mark.parametrize("need", ["read", "search", "copy", "check"])
async def test_evicted_names_are_restored_when_they_are_needed(engine: Engine, need: str) -> None:
    topic = await copied_topic(engine, 100)
    names = await objects(engine, topic)
    await lose(engine, topic, "objects")
    if need == "search":
        assert (await engine.log.find_time([(topic, 0, 1_050)]))[0] == (50, 1_050, 1)
    elif need == "check":
        assert engine.part(WorkerTier).bucket is not None
        checking = Checking(
            engine.storage, engine.settings, engine.topics, engine.part(WorkerTier).bucket, engine.cluster_id
        )
        assert (await checking.run()).problems == []
    else:
        if need == "copy":  # Redis then has only the new names
            await put(engine, topic, 50)
            await copy(engine, topic)
        assert await read_all(engine, topic, 33) == list(range(33, (await local_range(engine, topic))[2]))
    assert (await objects(engine, topic))[: len(names)] == names
    [status] = await load_tier_status(engine.storage, engine.settings, [(topic, 0)])
    assert isinstance(status, TierStatus)
    assert status.bucket_bytes == pytest.approx(312_000 if need == "copy" else 208_000, rel=0.01)


async def test_an_app_lets_a_worker_restore_evicted_names(engine: Engine, valkey: Any) -> None:
    topic = await copied_topic(engine, 50)
    assert len(await read_all(engine, topic)) == 100  # so the worker has the records in memory
    await lose(engine, topic, "objects")
    async with open_engine(Settings(storage_url=valkey.url)) as app:
        assert isinstance((await app.log.find_time([(topic, 0, 1_050)]))[0], KafkaError)
        await until(lambda: objects(engine, topic))
        assert (await app.log.find_time([(topic, 0, 1_050)]))[0] == (50, 1_050, 1)


async def test_names_before_a_lost_object_stay_missing(engine: Engine) -> None:
    topic = await copied_topic(engine, 50)
    names = await objects(engine, topic)
    [_, lost, *_] = await in_bucket(engine)
    assert engine.part(WorkerTier).bucket is not None
    await engine.part(WorkerTier).bucket.delete([f"{engine.cluster_id}/log/{lost}"])
    await lose(engine, topic, "objects")
    with pytest.raises(AssertionError, match="Redis knows no object"):
        await read_all(engine, topic)
    assert await objects(engine, topic) == names[2:]


async def test_deleted_records_stay_deleted(engine: Engine) -> None:
    topic = await copied_topic(engine, 100, TIERED)
    await engine.log.trim([(topic, 0, 77)])
    await write_snapshot(engine)
    await lose(engine, topic)
    assert (await read_all(engine, topic, 77))[0] == 77
    assert (await local_range(engine, topic))[0] == 77


async def test_a_new_topic_without_objects_is_opened_empty(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs=TIERED)
    await lose(engine, topic)
    await put(engine, topic, 1)
    assert await read_all(engine, topic) == [0, 1]


@pytest.mark.parametrize("empty", [False, True])
async def test_without_the_bucket_the_partition_stays_missing(engine: Engine, tmp_path: Path, *, empty: bool) -> None:
    topic = await copied_topic(engine, 50)
    assert engine.part(WorkerTier).owner is not None
    await engine.part(WorkerTier).owner.claim()
    await engine.part(WorkerTier).owner.check()
    await lose(engine, topic)
    shutil.move(tmp_path / "bucket", tmp_path / "away")
    if empty:  # it is not mounted
        (tmp_path / "bucket").mkdir()
    else:
        (tmp_path / "bucket").write_text("no folder")
    with pytest.raises(KafkaError) as failure:
        await local_range(engine, topic)
    assert failure.value.retriable
    if empty:
        shutil.rmtree(tmp_path / "bucket")
    else:
        (tmp_path / "bucket").unlink()
    shutil.move(tmp_path / "away", tmp_path / "bucket")
    assert len(await read_all(engine, topic)) > 80


async def test_an_app_lets_a_worker_restore_a_partition(engine: Engine, valkey: Any) -> None:
    topic = await copied_topic(engine, 50)
    await lose(engine, topic)
    async with open_engine(Settings(storage_url=valkey.url)) as app:
        with raises_code(ErrorCode.KAFKA_STORAGE_ERROR, match="restores it now"):
            await local_range(app, topic)
        state = engine.log.partitions.get(topic, 0).keys.state
        await until(lambda: app.storage.call(state, "HGET", state, "id"))
        assert len(await read_all(app, topic)) > 80


async def test_a_long_list_of_objects_is_stored_once_also_by_several_processes(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs=TIERED)
    await lose(engine, topic)
    names = [LogObject(10 * n, 10 * n + 9, n, 1 + n // 1000, n * 100, f"{n:08x}") for n in range(2_500)]
    name = TopicPartition("t", 0)
    before = SavedLog(5, -1, 10, 10)
    results = await asyncio.gather(
        *(
            store_restored_log(engine.storage, "rb", name, topic.id, 0, plan_restore(names, before), before)
            for _ in range(3)
        )
    )
    assert set(results) <= {"done", "exists"}
    keys = engine.log.partitions.get(topic, 0).keys
    assert await engine.storage.call(keys.objects, "ZCARD", keys.objects) == 2_500
    assert await local_range(engine, topic) == (5, 25_000, 25_000)
    epochs = await engine.storage.call(keys.epochs, "ZRANGE", keys.epochs, 0, -1, "WITHSCORES")
    assert epochs[:6] == [b"1", b"0", b"2", b"10000", b"3", b"20000"]
    assert epochs[7:] == [b"25000"]


def test_the_size_of_the_first_object_is_estimated() -> None:
    def of(*sizes: tuple[int, int, int]) -> int:
        return estimate_first_written([LogObject(first, last, 1, 1, written, "a") for first, last, written in sizes])

    assert of() == of((0, 99, 5_000)) == 0
    assert of((100, 199, 10_000)) == 5_000
    assert of((100, 199, 10_000), (200, 299, 30_000)) == 0
    assert of((100, 199, 50_000), (200, 399, 70_000)) == 40_000


def test_a_log_without_objects_begins_where_the_lost_one_ended() -> None:
    what = plan_restore([], SavedLog(100, 500, 1, 1))
    assert (what.log_start, what.log_end) == (500, 500)
    old = [LogObject(0, 99, 1, 1, 1, "a")]
    what = plan_restore(old, SavedLog(100, 100, 1, 1))
    assert (what.log_start, what.log_end, what.chain.objects) == (100, 100, ())
    assert plan_restore(old, UNKNOWN_LOG).chain.objects == old
