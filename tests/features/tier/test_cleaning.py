"""Objects that nothing needs leave the bucket, and no others."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.topic import Topic
from redbroker.features.tier import cleaning as cleaning_module
from redbroker.features.tier.cleaning import CLOCK_SKEW_MS_MAX
from redbroker.features.tier.objects import LogObject, format_partition_path
from redbroker.features.tier.tier import WorkerTier
from tests.support.repetitions import in_long, seeds
from tests.support.servers import Server
from tests.support.tiered import (
    LOCAL_NOTHING,
    clean,
    copied_topic,
    copy,
    in_bucket,
    local_range,
    put,
    read_all,
    tiered_engine,
)
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(params=["folder", *in_long("s3", "redis cluster")])
async def engine(request: Any, tmp_path: Path) -> AsyncIterator[Engine]:
    url = request.getfixturevalue("s3").url if request.param == "s3" else tmp_path / "bucket"
    redis = request.getfixturevalue("cluster" if request.param == "redis cluster" else "valkey")
    async with tiered_engine(redis.url, url) as engine:
        yield engine


async def test_objects_are_deleted_an_hour_after_their_records(engine: Engine) -> None:
    topic = await copied_topic(engine, 100)
    before = await in_bucket(engine)
    await engine.log.trim([(topic, 0, 100)])
    await clean(engine, topic, due=False)
    assert await in_bucket(engine) == before
    await clean(engine, topic)
    left = await in_bucket(engine)
    assert left == before[-len(left) :]
    assert 0 < len(left) < len(before)
    assert await read_all(engine, topic, 100) == list(range(100, 200))
    waste = engine.log.partitions.get(topic, 0).keys.waste
    assert await engine.storage.call(waste, "ZCARD", waste) == 0


async def test_objects_in_use_and_their_topic_stay_whatever_waste_says(engine: Engine) -> None:
    topic = await copied_topic(engine, 30)
    before = await in_bucket(engine)
    keys = engine.log.partitions.get(topic, 0).keys
    for name in await engine.storage.call(keys.objects, "ZRANGE", keys.objects, 0, -1):
        await engine.storage.call(keys.waste, "ZADD", keys.waste, 1, name)
    deleted_topics = MetaKeys("rb").waste
    await engine.storage.call(deleted_topics, "ZADD", deleted_topics, 1, topic.hex + b" t")
    await clean(engine, topic)
    assert await in_bucket(engine) == before
    assert (await local_range(engine, topic))[0] == 0


async def test_nothing_is_deleted_if_the_clocks_differ(engine: Engine) -> None:
    topic = await copied_topic(engine, 30)
    await engine.log.trim([(topic, 0, 60)])
    before = await in_bucket(engine)
    own = engine.part(WorkerTier).cleaning
    assert own is not None
    own._now_s = lambda: time.time() + 2 * CLOCK_SKEW_MS_MAX / 1000
    with pytest.raises(KafkaError, match="differ by 120 s; fix: synchronize them"):
        await clean(engine, topic)
    assert await in_bucket(engine) == before


@pytest.mark.parametrize("engine", ["folder", "s3", *in_long("redis cluster")], indirect=True)
async def test_all_objects_of_a_deleted_topic_are_deleted_and_those_of_the_next_one_stay(engine: Engine) -> None:
    await copied_topic(engine, 30)
    await engine.topics.delete("t")
    new = await copied_topic(engine, 30)
    before = await in_bucket(engine)
    await clean(engine, new, due=False)
    assert await in_bucket(engine) == before
    await clean(engine, new)
    left = [path for path in before if path.startswith(new.hex.decode())]
    assert await in_bucket(engine) == left
    assert 0 < len(left) < len(before)
    assert await read_all(engine, new) == list(range(60))


async def test_an_upload_that_ends_after_its_topic_was_deleted_leaves_nothing(engine: Engine) -> None:
    topic = await copied_topic(engine, 30)
    late = await in_bucket(engine)
    bucket = engine.part(WorkerTier).bucket
    assert bucket is not None
    await engine.topics.delete("t")
    await clean(engine)
    assert await in_bucket(engine) == []
    await bucket.put(format_partition_path(engine.cluster_id, topic.id, 0) + late[0].rpartition("/")[2], b"late")
    await clean(engine)
    assert await in_bucket(engine) == []
    await clean(engine)
    waste = engine.part(WorkerTier).cleaning._keys.waste
    assert await engine.storage.call(waste, "EXISTS", waste) == 0


async def test_thousands_of_objects_are_deleted_in_steps(valkey: Any, tmp_path: Path) -> None:
    async with tiered_engine(valkey.url, tmp_path) as engine:
        topic = await engine.topics.create("t", configs=LOCAL_NOTHING)
        keys = engine.log.partitions.get(topic, 0).keys
        folder = tmp_path / format_partition_path(engine.cluster_id, topic.id, 0)
        folder.mkdir(parents=True)
        objects = [LogObject(10 * i, 10 * i + 9, 1_000, 1, 100 * i + 100, "0" * 8) for i in range(1_750)]
        for each in objects:
            (folder / str(each)).touch()
        names = [word for each in objects for word in (each.last_offset, str(each))]
        await engine.storage.call(keys.objects, "ZADD", keys.objects, *names)
        state = {"first": 0, "start": 17_500, "tiered": 17_500, "next": 17_500, "written": 175_000, "trimmed": 175_000}
        await engine.storage.call(keys.state, "HSET", keys.state, *(word for pair in state.items() for word in pair))

        topic = await engine.topics.configure("t", {"retention.ms": "1000"})
        steps = 1
        while (await engine.janitor.retention.step(engine.log.partitions.get(topic, 0)))[1]:
            steps += 1
            assert valkey.command("ZCARD", keys.waste) <= 500 * steps
        assert valkey.command("ZCARD", keys.waste) == 1_750
        for name in await engine.storage.call(keys.waste, "ZRANGE", keys.waste, 0, -1):
            await engine.storage.call(keys.waste, "ZADD", keys.waste, 1, name)
        partition = engine.log.partitions.get(topic, 0)
        left = []
        assert engine.part(WorkerTier).cleaning is not None
        while await engine.part(WorkerTier).cleaning.clean(partition):
            left.append(len(await in_bucket(engine)))
        assert left == [1_250, 750, 250]
        assert await in_bucket(engine) == []


async def test_nothing_is_deleted_while_a_replica_is_missing(valkey: Any, tmp_path: Path) -> None:
    async with tiered_engine(valkey.url, tmp_path, replicas=0) as engine:  # or a poll would count them again
        engine.durability._timeout_ms = 500  # only for the replica
        topic = await copied_topic(engine, 30)
        await engine.log.trim([(topic, 0, 60)])
        before = await in_bucket(engine)
        engine.durability.set_replicas([([(0, 16_383)], 1)])
        with pytest.raises(KafkaError, match="only 0 of 1 replicas"):
            await clean(engine, topic)
        assert await in_bucket(engine) == before
        engine.durability.set_replicas([([(0, 16_383)], 0)])
        await clean(engine, topic)
        assert await in_bucket(engine) == []


async def test_redis_restarts_without_the_last_deletions(tmp_path: Path) -> None:
    with Server() as server:
        async with tiered_engine(server.url, tmp_path, storage_retry_ms=5_000) as engine:
            deleted = await copied_topic(engine, 30, name="deleted")
            shorter = await copied_topic(engine, 30, name="shorter")
            server.command("SAVE")
            await engine.topics.delete("deleted")
            await engine.log.trim([(shorter, 0, 50)])
            await clean(engine, shorter, due=False)
            server.restart()
            await engine.topics.reload(check=True)
            assert engine.topics.get("deleted") is not None
            await clean(engine, deleted, shorter)
            for topic in (deleted, shorter):
                assert await read_all(engine, topic) == list(range(60))


@pytest.mark.parametrize("seed", seeds(quick=1, total=12))
async def test_whatever_happens_the_bucket_has_exactly_what_the_log_needs(
    valkey: Any, tmp_path: Path, seed: int
) -> None:
    """Random steps at the same time: append, copy, delete, and switch tiering off and on."""
    random = Random(seed)
    async with tiered_engine(valkey.url, tmp_path, tier_object_bytes=5_000, tier_upload_ms=100) as engine:
        await engine.topics.create("t", configs=LOCAL_NOTHING | {"remote.log.delete.on.disable": "true"})

        def now() -> Topic:
            found = engine.topics.get("t")
            assert found is not None
            return found

        async def trim() -> None:
            start, _, end = await local_range(engine, now())
            await engine.log.trim([(now(), 0, random.randint(start, max(start, end - 10)))])

        async def switch() -> None:
            await engine.topics.configure("t", {"remote.storage.enable": "false" if now().tiered else "true"})

        async def put_one_by_one() -> None:
            topic = now()
            for _ in range(6):
                await put(engine, topic, 1, size=400)

        steps: list[Callable[[], Awaitable[Any]]] = [
            put_one_by_one,
            lambda: copy(engine, now()),
            lambda: copy(engine, now()),
            engine.janitor.trim,
            trim,
            switch,
            lambda: clean(engine, now()),
        ]
        before = 0
        for _ in range(25):
            await asyncio.gather(*(step() for step in random.sample(steps, 3)))
            start, _, end = await local_range(engine, now())
            assert start >= before
            assert await read_all(engine, now(), start) == list(range(start, end))
            before = start

        topic = await engine.topics.configure("t", {"remote.storage.enable": "true"})
        await put(engine, topic, 20)
        await copy(engine, topic)
        await clean(engine, topic)
        keys = engine.log.partitions.get(topic, 0).keys
        names = [name.decode() for name in await engine.storage.call(keys.objects, "ZRANGE", keys.objects, 0, -1)]
        assert [path.rpartition("/")[2] for path in await in_bucket(engine)] == names
        assert names


async def test_a_worker_deletes_by_itself_what_is_due(engine: Engine) -> None:
    kept = await copied_topic(engine, 30, name="kept")
    await copied_topic(engine, 30, name="deleted")
    await engine.topics.delete("deleted")
    await engine.log.trim([(kept, 0, 60)])
    partition = engine.log.partitions.get(kept, 0)
    cleaning = engine.part(WorkerTier).cleaning
    assert cleaning is not None
    for key in (MetaKeys("rb").waste, partition.keys.waste):
        for entry in await engine.storage.call(key, "ZRANGE", key, 0, -1):
            await engine.storage.call(key, "ZADD", key, 1, entry)
    task = asyncio.create_task(cleaning.run(engine.janitor.list_led_partitions, lambda: True))

    async def empty() -> bool:
        return await in_bucket(engine) == []

    await until(empty)
    task.cancel()
    assert engine.part(WorkerTier).stats.failures == {}


@pytest.mark.parametrize("error", [KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, "denied"), OSError("denied")], ids=type)
async def test_a_failed_deletion_is_counted_and_tried_again(
    engine: Engine, error: Exception, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    attempts = []

    async def fail_once() -> None:
        attempts.append(error)
        if len(attempts) == 1:
            raise error

    cleaning = engine.part(WorkerTier).cleaning
    assert cleaning is not None
    monkeypatch.setattr(cleaning_module, "CHECK_S", 0)
    monkeypatch.setattr(cleaning, "clean_topics", fail_once)
    task = asyncio.create_task(cleaning.run(engine.janitor.list_led_partitions, lambda: True))
    await until(lambda: len(attempts) >= 2)
    task.cancel()
    assert engine.part(WorkerTier).stats.failures == {"delete": 1}
    assert "Old objects were not deleted from the bucket" in caplog.text
