"""Records are copied when they should be, once, and by one worker."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.log.log import Read, ReadResult
from redbroker.engine.metadata.topic import Topic
from redbroker.features.tier import copying
from redbroker.features.tier.objects import LogObject
from redbroker.features.tier.tier import WorkerTier
from tests.support.engines import ignore_memory_measurements
from tests.support.tiered import LOCAL_NOTHING, TIERED, copied_topic, copy, local_range, put, read_all, tiered_engine
from tests.support.transactions import TransactionalProducer
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def names(engine: Engine, topic: Topic, key: str = "objects") -> list[LogObject]:
    """The objects that Redis lists, or those that will be deleted (`waste`)."""
    name = getattr(engine.log.partitions.get(topic, 0).keys, key)
    found = [LogObject.read(each.decode()) for each in await engine.storage.call(name, "ZRANGE", name, 0, -1)]
    assert None not in found
    return [each for each in found if each is not None]


async def test_objects_follow_each_other_without_gaps_and_redis_keeps_what_local_retention_allows(
    engine: Engine,
) -> None:
    topic = await copied_topic(engine, 60, {**TIERED, "local.retention.bytes": "1000000"})
    assert await local_range(engine, topic) == (0, 0, 120)
    objects = await names(engine, topic)
    assert len(objects) >= 5
    assert objects[0].first_offset == 0
    assert [each.first_offset for each in objects[1:]] == [each.last_offset + 1 for each in objects[:-1]]
    assert all(each.max_timestamp == 1_000 + each.last_offset for each in objects)


async def test_few_records_wait_for_more(valkey: Any, tmp_path: Path) -> None:
    async with tiered_engine(valkey.url, tmp_path, tier_upload_ms=60_000) as engine:
        topic = await engine.topics.create("t", configs=TIERED)
        await copy(engine, topic)
        await put(engine, topic, 2)
        await copy(engine, topic)
        assert await names(engine, topic) == []
        state = engine.log.partitions.get(topic, 0).keys.state
        copied_ms = int(await engine.storage.call(state, "HGET", state, "tiered_ms"))
        await engine.storage.call(state, "HSET", state, "tiered_ms", copied_ms - 60_000)
        await copy(engine, topic)
        assert [each.last_offset for each in await names(engine, topic)] == [3]


async def test_records_leave_redis_early_while_it_fills_up(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    topic = await copied_topic(engine, 80, {**TIERED, "local.retention.ms": "-1"})
    assert (await local_range(engine, topic))[1] == 0
    ignore_memory_measurements(engine, monkeypatch)
    engine.pressure.filling.set()
    await copy(engine, topic)
    assert (await local_range(engine, topic))[1] == 0, "another master fills up"
    monkeypatch.setattr(engine.pressure, "get_excess_bytes", lambda key: 10_000_000)
    await copy(engine, topic)
    assert (await local_range(engine, topic))[1] > 100
    assert await read_all(engine, topic) == list(range(160))


async def test_a_copy_that_did_not_end_begins_again_and_its_object_is_deleted_later(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await engine.topics.create("t", configs=LOCAL_NOTHING)
    await put(engine, topic, 15)
    bucket = engine.part(WorkerTier).bucket
    assert bucket is not None

    async def lost(path: str, data: Any) -> None:
        raise KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, "the connection is lost")

    with monkeypatch.context() as patch:
        patch.setattr(bucket, "put", lost)
        await copy(engine, topic)
    assert await names(engine, topic) == []
    assert (await local_range(engine, topic))[1] == 0, "nothing leaves Redis before it is in the bucket"
    await copy(engine, topic)
    assert [each.first_offset for each in await names(engine, topic, "waste")] == [0]
    assert len(await names(engine, topic)) == 2
    assert await read_all(engine, topic) == list(range(30))


async def test_an_object_that_returns_other_bytes_is_not_recorded(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await engine.topics.create("t", configs=LOCAL_NOTHING)
    await put(engine, topic, 15)
    bucket = engine.part(WorkerTier).bucket
    assert bucket is not None
    write = bucket.put

    async def damaged(path: str, data: Any) -> None:
        changed = bytearray(data)
        changed[-1] ^= 1
        await write(path, changed)

    with monkeypatch.context() as patch:
        patch.setattr(bucket, "put", damaged)
        await copy(engine, topic)
    assert engine.part(WorkerTier).stats.failures["copy"] == 1
    assert await names(engine, topic) == []
    assert await read_all(engine, topic) == list(range(30))


async def test_an_object_lists_the_aborted_transactions_of_its_records(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copying, "ABORTED_PAGE", 2)
    topic = await engine.topics.create("t", configs=LOCAL_NOTHING)
    producer = TransactionalProducer(engine)
    await producer.begin()
    for commits in (False, True, False, False, True):  # each has one record and a marker
        await producer.write(topic)
        await producer.end(commit=commits)
    await put(engine, topic, 60)
    await producer.write(topic)
    await producer.end(commit=False)
    await copy(engine, topic)
    assert (await local_range(engine, topic))[1] > 10, "Redis does not have these transactions any more"

    [result] = await engine.log.read([Read(topic, 0, 0, 10_000, committed=True)], max_bytes=10_000)
    assert isinstance(result, ReadResult)
    assert [aborted.first_offset for aborted in result.aborted] == [0, 4, 6]


async def test_the_copying_loop_frees_a_redis_that_fills_up(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    topic = await engine.topics.create("t", configs=LOCAL_NOTHING)
    await put(engine, topic, 60)
    monkeypatch.setattr(engine.pressure, "get_excess_bytes", lambda key: 10_000_000)
    ignore_memory_measurements(engine, monkeypatch)
    engine.pressure.filling.set()
    assert engine.part(WorkerTier).copying is not None

    async def is_freed() -> bool:
        return (await local_range(engine, topic))[1] > 0

    task = asyncio.create_task(engine.part(WorkerTier).copying.run(engine.janitor.list_led_partitions))
    await until(is_freed)
    task.cancel()
    assert await read_all(engine, topic) == list(range(120))
