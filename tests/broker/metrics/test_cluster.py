"""The counts of appended records and bytes include all writers, and never depend on what is still stored."""

import os
from pathlib import Path

import pytest

from redbroker import RedBroker
from redbroker.broker.server import Server as Worker
from redbroker.engine.janitor.compaction import Compaction
from redbroker.engine.janitor.stats import JanitorStats
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.wire.records import Record, build_batch
from tests.broker.metrics.test_exporter import labels, scraped, workers
from tests.support.servers import Server
from tests.support.tiered import LOCAL_NOTHING, copy
from tests.support.waiting import until

pytestmark = pytest.mark.slow


BATCH = build_batch([Record(offset, 1_000, b"key", bytes(1_000), []) for offset in range(2)])
TEN_BATCHES = (20, 10 * len(BATCH))


async def append(worker: Worker, topic: Topic, count: int = 10) -> None:
    """Append `count` batches to each partition."""
    appends = [Append.of(topic, partition, BATCH) for partition in range(topic.partitions)] * count
    await worker.engine.log.append(appends, acks=-1, timeout_ms=5_000)


async def total(served: list[Worker], metric: str, topic: str) -> float:
    samples = (await scraped(served)).get(metric, {})
    return sum(value for names, value in samples.items() if ("topic", topic) in names)


async def traffic(served: list[Worker], topic: str) -> tuple[float, float]:
    """Return the records and bytes that the workers report for a topic."""
    records = await total(served, "redbroker_partition_appended_records_total", topic)
    return records, await total(served, "redbroker_partition_appended_bytes_total", topic)


async def test_records_and_jobs_of_the_sdk_are_counted(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    events = app.topic("events", value=bytes)
    mails = app.queue("mails", value=bytes)
    received: list[bytes] = []

    @mails.worker
    async def receive(mail: bytes) -> None:
        received.append(mail)

    async with workers(valkey.url, 1) as served, app:
        for _ in range(3):
            await events.send(os.urandom(5_000))
        await mails.send(os.urandom(5_000))
        await mails.send(os.urandom(5_000), delay=0.05)
        await mails.send(os.urandom(5_000), delay="1h")
        await until(lambda: len(received) == 2)
        await served[0].engine.topics.reload()
        for topic, count in (("events", 3), ("mails", 2)):
            records, nbytes = await traffic(served, topic)
            assert records == count
            assert count * 5_000 < nbytes < count * 5_500
        assert await total(served, "redbroker_topic_records_in_total", "events") == 0


async def test_deleted_records_stay_counted(valkey: Server, tmp_path: Path) -> None:
    async with workers(valkey.url, 1, tier_url=f"file://{tmp_path}", tier_object_bytes=4_000) as served:
        engine = served[0].engine
        expired = await engine.topics.create("expired", 1, configs={"retention.ms": "1"})
        compacted = await engine.topics.create("compacted", 1, configs={"cleanup.policy": "compact"})
        tiered = await engine.topics.create("tiered", 1, configs=LOCAL_NOTHING)
        for topic in (expired, compacted, tiered):
            await append(served[0], topic)
        partitions = engine.log.partitions
        await engine.janitor.retention.step(partitions.get(expired, 0))
        await Compaction(
            engine.storage, partitions, partitions.get(compacted, 0), engine.settings, JanitorStats()
        ).run()
        await copy(engine, tiered)
        for name in ("expired", "compacted", "tiered"):

            async def has_shrunk(name: str = name) -> bool:
                return await total(served, "redbroker_partition_bytes", name) < 5 * len(BATCH)

            await until(has_shrunk)
            assert await traffic(served, name) == TEN_BATCHES


async def test_another_worker_continues_the_counts(valkey: Server) -> None:
    async with workers(valkey.url, 1) as first:
        await append(first[0], await first[0].engine.topics.create("orders", 1))
        assert await traffic(first, "orders") == TEN_BATCHES
    async with workers(valkey.url, 2) as others:
        assert await traffic(others, "orders") == TEN_BATCHES


async def test_a_topic_that_is_created_again_has_new_series(valkey: Server) -> None:
    async with workers(valkey.url, 1) as served:
        topics = served[0].engine.topics
        for count in (10, 1):
            topic = await topics.create("orders", 1)
            await append(served[0], topic, count)
            samples = (await scraped(served))["redbroker_partition_appended_bytes_total"]
            assert samples == {labels(topic="orders", topic_id=topic.id, partition=0): count * len(BATCH)}
            await topics.delete("orders")


async def test_the_memory_of_a_topic_shows_that_its_log_was_evicted(valkey: Server) -> None:
    async with workers(valkey.url, 1) as served:
        await append(served[0], await served[0].engine.topics.create("orders", 1), count=1_100)
        assert await total(served, "redbroker_partition_memory_bytes", "orders") > 2_000_000
        log_key = served[0].engine.log.partitions.get(served[0].engine.topics.all()["orders"], 0).keys.log
        assert valkey.command("DEL", log_key) == 1
        assert await total(served, "redbroker_partition_memory_bytes", "orders") < 20_000
