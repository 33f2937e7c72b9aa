"""The janitor: which partitions a process cleans, and when a compaction is due."""

import asyncio
import time
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.engine import Engine
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.clusters import a_cluster
from tests.support.waiting import until


async def put(engine: Engine, topic: Topic, count: int, partition: int = 0) -> None:
    now = int(time.time() * 1000)
    batches = [build_batch([Record(0, now, b"%d" % (number % 10), bytes(100), [])]) for number in range(count)]
    entries = [Append.of(topic, partition, batch) for batch in batches]
    await engine.log.append(entries, acks=1, timeout_ms=1_000)


async def entries(engine: Engine, topic: Topic, partition: int = 0) -> int:
    key = engine.log.partitions.get(topic, partition).keys.log
    return int(await engine.storage.call(key, "XLEN", key))


async def test_retention_and_compaction_run_in_the_background(valkey: Any) -> None:
    settings = Settings(
        storage_url=valkey.url,
        retention_check_ms=20,
        compaction_check_ms=20,
        compaction_dirty_bytes_min=0,
        num_partitions=1,
    )
    async with open_engine(settings) as engine:
        short = await engine.topics.create("short", configs={"retention.ms": "1"})
        compacted = await engine.topics.create("compacted", configs={"cleanup.policy": "compact"})
        await put(engine, short, 20)
        await put(engine, compacted, 200)
        async with asyncio.timeout(15):
            while await entries(engine, short) or await entries(engine, compacted) > 11:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        assert engine.janitor.stats.compactions >= 1


async def test_the_broker_configs_of_the_cleaner_apply_at_once(valkey: Any) -> None:
    settings = Settings(
        storage_url=valkey.url, compaction_check_ms=3_600_000, compaction_dirty_bytes_min=0, metadata_refresh_ms=100
    )
    async with open_engine(settings) as engine:
        topic = await engine.topics.create("compacted", 1, {"cleanup.policy": "compact"})
        batches = [build_batch([Record(0, 1_000, b"%d" % (number % 50), b"", [])]) for number in range(100)]
        await engine.log.append([Append.of(topic, 0, batch) for batch in batches], acks=1, timeout_ms=1_000)
        keys_20 = {"log.cleaner.dedupe.buffer.size": "4096"}
        await engine.topics.configs.change_broker({"log.cleaner.backoff.ms": "0", **keys_20})
        await until(lambda: engine.janitor.stats.compactions >= 5)  # one for each 20 keys


async def test_workers_share_the_partitions_and_take_over_from_each_other(valkey: Any) -> None:
    settings = Settings(storage_url=valkey.url, num_partitions=16)
    async with open_engine(settings) as one, open_engine(settings) as two, open_engine(settings) as client:
        await one.topics.create("t")
        assert len(await one.janitor.list_led_partitions()) == 16, (
            "without workers, the elected one cleans all partitions"
        )
        await one.workers.register("127.0.0.1", 1)
        await two.workers.register("127.0.0.1", 2)
        for engine in (one, two, client):
            await engine.topics.reload()
            await engine.workers.refresh()
        shares = [{str(each.name) for each in await engine.janitor.list_led_partitions()} for engine in (one, two)]
        assert len(shares[0] | shares[1]) == 16
        assert not shares[0] & shares[1]
        assert not await client.janitor.list_led_partitions()
        await two.workers.deregister()
        await one.workers.refresh()
        assert len(await one.janitor.list_led_partitions()) == 16


async def test_a_compaction_is_due_by_dirty_ratio_or_age_but_not_for_the_last_batch_alone(valkey: Any) -> None:
    async with open_engine(Settings(storage_url=valkey.url, num_partitions=1, compaction_dirty_bytes_min=0)) as engine:
        topic = await engine.topics.create("t", configs={"cleanup.policy": "compact"})
        partition = engine.log.partitions.get(topic, 0)
        assert await engine.janitor.check_dirty_ratio(partition) is None
        await put(engine, topic, 1)
        assert await engine.janitor.check_dirty_ratio(partition) is None, "only the last batch is dirty"
        await put(engine, topic, 100)
        assert await engine.janitor.check_dirty_ratio(partition) == 1
        await engine.janitor.compact()
        assert await entries(engine, topic) == 11
        assert await engine.janitor.check_dirty_ratio(partition) is None
        await put(engine, topic, 5)
        assert await engine.janitor.check_dirty_ratio(partition) is None, "only a third is dirty"
        await engine.topics.configure("t", {"min.cleanable.dirty.ratio": "0.1"})
        await engine.janitor.list_led_partitions()
        assert await engine.janitor.check_dirty_ratio(partition) is not None
        await engine.topics.configure("t", {"min.cleanable.dirty.ratio": "1", "max.compaction.lag.ms": "1"})
        await engine.janitor.list_led_partitions()
        assert await engine.janitor.check_dirty_ratio(partition) is not None, "older than max.compaction.lag.ms"


async def test_the_rest_of_an_unfinished_compaction_is_deleted(valkey: Any) -> None:
    async with open_engine(Settings(storage_url=valkey.url, num_partitions=1)) as engine:
        topic = await engine.topics.create("t", configs={"cleanup.policy": "compact"})
        await put(engine, topic, 3)
        keys = engine.log.partitions.get(topic, 0).keys
        await engine.storage.call(keys.compacted, "XADD", keys.compacted, "1-1", "b", "x")
        await engine.topics.configure("t", {"cleanup.policy": "delete"})
        await engine.janitor.trim()
        assert not await engine.storage.call(keys.log, "EXISTS", keys.compacted, keys.janitor)
        await engine.storage.call(keys.compacted, "XADD", keys.compacted, "1-1", "b", "x")
        await engine.topics.delete("t")
        assert not await engine.storage.call(keys.log, "EXISTS", keys.compacted)


async def test_log_memory_returns_the_memory_of_each_partition(valkey: Any) -> None:
    async with open_engine(Settings(storage_url=valkey.url, num_partitions=2)) as engine:
        topic = await engine.topics.create("t")
        await put(engine, topic, 1_000)
        full, empty = await engine.log.measure_memory(topic)
        assert full > 150_000 > 10_000 > empty > 0


@pytest.mark.slow
async def test_a_master_that_hangs_does_not_stop_the_compaction_of_other_partitions() -> None:
    """It needs less than one timeout. A round also skips a master that is slow for a moment; the next one does not."""
    with a_cluster(3, 0, "--cluster-node-timeout", "60000") as cluster:
        settings = Settings(
            storage_url=cluster.url,
            storage_timeout_ms=20_000,
            compaction_dirty_bytes_min=0,
            compaction_check_ms=3_600_000,
        )
        async with open_engine(settings) as engine:
            topic = await engine.topics.create("compacted", 24, {"cleanup.policy": "compact"})
            for number in range(24):
                await put(engine, topic, 200, number)
            home = cluster.master_of(key_slot(b"rb:{meta}:workers"))
            silent = next(node for node in cluster.nodes if node is not home)
            places = [engine.log.partitions.get(topic, number) for number in range(24)]
            served = [at for at, each in enumerate(places) if cluster.master_of(each.slot) is not silent]
            assert 0 < len(served) < 24
            silent.stop()
            try:
                async with asyncio.timeout(19):
                    while any([await entries(engine, topic, number) == 200 for number in served]):
                        await engine.janitor.compact()
                assert all([await entries(engine, topic, number) < 200 for number in served])
            finally:
                silent.cont()
