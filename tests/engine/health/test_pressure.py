"""Producers are slowed down and rejected when the memory of a server fills up."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Iterator

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.health.pressure import parse_memory_share
from redbroker.engine.log.log import Append, Appended, Read, ReadResult
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.clusters import a_cluster
from tests.support.errors import code_of
from tests.support.failures import paused
from tests.support.servers import Server

pytestmark = pytest.mark.slow


LIMIT = 24_000_000


@pytest.fixture
def full() -> Iterator[Server]:
    with Server("--maxmemory", str(LIMIT)) as server:
        yield server


@pytest.fixture
async def engine(full: Server) -> AsyncIterator[Engine]:
    settings = Settings(
        storage_url=full.url,
        num_partitions=1,
        memory_throttle_share=0.7,
        memory_refuse_share=0.9,
        memory_check_ms=60_000,
        throttle_ms_max=500,
    )
    async with open_engine(settings) as engine:
        yield engine


async def put(engine: Engine, topic: Topic) -> Appended | KafkaError:
    batch = build_batch([Record(0, 1_000, b"k", bytes(100_000), [])])
    [result] = await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=1_000)
    return result


async def test_producers_are_slowed_down_then_rejected_until_retention_frees_memory(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    topic = await engine.topics.create("t", configs={"retention.ms": "-1"})
    await engine.pressure.check()
    assert not engine.pressure.is_memory_short
    assert engine.log.get_throttle_ms(topic, 0) == 0
    pauses = []
    for _ in range(400):
        result = await put(engine, topic)
        if isinstance(result, KafkaError):
            break
        await engine.pressure.check()
        pauses.append(engine.log.get_throttle_ms(topic, 0))
    assert code_of(result) is ErrorCode.KAFKA_STORAGE_ERROR
    assert result.retriable
    assert "memory.refuse.share" in result.message
    slowed = [pause for pause in pauses if pause]
    assert len(slowed) > 5
    assert slowed == sorted(slowed)
    assert slowed[-1] <= 500
    # Reads, metadata, commits and retention continue.
    [result] = await engine.log.read([Read(topic, 0, 0, 1_000)], max_bytes=1_000)
    assert isinstance(result, ReadResult)
    await engine.topics.configure("t", {"retention.ms": "1"})
    await engine.janitor.trim()
    await engine.pressure.check()
    assert not engine.pressure.is_memory_short
    assert isinstance(await put(engine, topic), Appended)
    messages = [record.getMessage() for record in caplog.records if "maxmemory" in record.getMessage()]
    assert [line.partition(": ")[2] for line in messages] == [
        "RedBroker slows down producers.",
        "RedBroker rejects records.",
        "RedBroker accepts all records again.",
    ]


async def test_the_first_record_of_a_new_process_is_rejected_if_memory_is_full(full: Server) -> None:
    async with open_engine(Settings(storage_url=full.url)) as engine:
        topic = await engine.topics.create("t")
    full.command("CONFIG", "SET", "maxmemory", "1000")
    async with open_engine(Settings(storage_url=full.url)) as engine:
        result = await put(engine, topic)
    assert isinstance(result, KafkaError)
    assert "RedBroker rejects records (memory.refuse.share)" in result.message


async def test_old_records_are_deleted_sooner_if_memory_is_short(full: Server) -> None:
    settings = Settings(
        storage_url=full.url,
        num_partitions=1,
        memory_throttle_share=0.7,
        memory_check_ms=20,
        retention_bytes_check_ms=20,
    )
    async with open_engine(settings) as engine, asyncio.timeout(20):
        old = await engine.topics.create("old")
        bounded = await engine.topics.create("bounded", configs={"retention.bytes": "1000000"})

        async def starts() -> list[int]:
            return [each.log_start_offset for each in await engine.log.bounds([(old, 0), (bounded, 0)])]  # type: ignore[union-attr]

        for _ in range(40):
            await put(engine, old)
            await put(engine, bounded)
        while not (await starts())[1]:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        assert (await starts())[0] == 0, "its records are from 1970, but the next check by age comes later"
        while not (await starts())[0]:
            await put(engine, old)


async def test_compaction_does_not_start_without_free_memory(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs={"cleanup.policy": "compact"})
    while not isinstance(await put(engine, topic), KafkaError):
        await engine.pressure.check()
    await engine.janitor.compact()
    assert engine.janitor.stats.leases_taken == 0


def test_the_used_memory_excludes_what_redis_excludes() -> None:
    assert parse_memory_share(b"used_memory:90\r\nmaxmemory:100\r\nmem_not_counted_for_evict:10\r\n") == 0.8
    assert parse_memory_share(b"used_memory:90\r\nmaxmemory:0\r\n") is None


async def test_an_unreachable_master_keeps_its_level_and_does_not_delay_the_others() -> None:
    with a_cluster(3, 0, "--cluster-node-timeout", "60000") as cluster:
        settings = Settings(storage_url=cluster.url, storage_timeout_ms=10_000, memory_check_ms=60_000)
        async with open_engine(settings) as engine:
            pressure = engine.pressure
            home = cluster.master_of(key_slot(b"rb:{meta}:workers"))
            hanging, other = (node for node in cluster.nodes if node is not home)

            async def checked() -> dict[str, int]:
                """On a busy machine, a check can miss a healthy master, too."""
                began_s = time.monotonic()
                await pressure.check()
                assert time.monotonic() - began_s < 8, "storage_timeout_ms is 10 s"
                return pressure.levels

            async def finds(*full: Server) -> None:
                async with asyncio.timeout(30):
                    while await checked() != {each.address: 2 for each in full}:  # noqa: ASYNC110
                        await asyncio.sleep(0.02)

            hanging.command("CONFIG", "SET", "maxmemory", 1_000)
            await finds(hanging)
            other.command("CONFIG", "SET", "maxmemory", 1_000)
            with paused(hanging):
                await finds(hanging, other)
                other.command("CONFIG", "SET", "maxmemory", 0)
                await finds(hanging)


async def test_many_workers_check_less_often_until_a_master_could_fill_up(full: Server) -> None:
    async with open_engine(Settings(storage_url=full.url)) as engine:

        async def pause_s(maxmemory: str) -> float:
            full.command("CONFIG", "SET", "maxmemory", maxmemory)
            await engine.pressure.check()
            return round(engine.pressure.check_interval_s, 1)

        assert await pause_s("64gb") == 0.5
        registered = ((n, b'{"id": %d, "host": "127.0.0.1", "port": %d}' % (n, n)) for n in range(1_000))
        full.command("HSET", "rb:{meta}:workers", *(word for each in registered for word in each))
        full.command("HSET", "rb:{meta}:versions", "workers", 1)
        await engine.workers.refresh()
        assert [await pause_s(each) for each in ("64gb", "0", "4gb", "100mb", "1000")] == [20, 20, 3, 0.5, 0.5]
