"""Retention and compaction must not rely on records that no replica has, because a failover may lose them."""

import contextlib
import time
from collections.abc import AsyncIterator

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.engine import Engine
from redbroker.engine.log.log import Append, Appended
from redbroker.engine.metadata.topic import Topic
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.servers import Server, started, valkey_binary, wait_until
from tests.support.tools import need

OLD_MS = 3_600_000


@contextlib.asynccontextmanager
async def a_pair(kind: str) -> AsyncIterator[tuple[Engine, Server]]:
    """An engine with a master and its replica."""
    binary = valkey_binary() if kind == "valkey" else need("redis-server")
    master = Server(binary=binary)
    replica = Server("--replicaof", f"127.0.0.1 {master.port}", binary=binary)
    with started([master, replica]):
        wait_until(lambda: "state=online" in master.info("slave0"), what="replica connects")
        async with open_engine(
            Settings(storage_url=master.url, num_partitions=1, compaction_dirty_bytes_min=1)
        ) as engine:
            assert engine.durability.copies_default == 2
            yield engine, replica


async def put(engine: Engine, topic: Topic, key: bytes, count: int, age_ms: int = 0) -> None:
    batch = build_batch([Record(0, int(time.time() * 1000) - age_ms, key, b"v" * 50, [])])
    for _ in range(count):
        [answer] = await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=1_000)
        assert isinstance(answer, Appended)


async def until_confirmed(engine: Engine, topic: Topic) -> None:
    partition = engine.log.partitions.get(topic, 0)
    deadline = time.monotonic() + 20
    while not await engine.log.partitions.confirm(partition):
        assert time.monotonic() < deadline


@pytest.mark.parametrize("kind", ["valkey", "redis"])
async def test_expired_records_are_kept_until_a_replica_has_them(kind: str) -> None:
    async with a_pair(kind) as (engine, replica):
        topic = await engine.topics.create("t", configs={"retention.ms": "60000"})
        await put(engine, topic, b"k", 70, OLD_MS)
        await engine.janitor.trim()  # without a reader, the janitor asks the replica to confirm them
        [found] = await engine.log.bounds([(topic, 0)])
        assert (found.log_start_offset, found.high_watermark) == (70, 70)  # type: ignore[union-attr]
        replica.stop()
        try:
            await put(engine, topic, b"k", 70, OLD_MS)
            await engine.janitor.trim()
            state = engine.log.partitions.get(topic, 0).keys.state
            assert await engine.storage.call(state, "HMGET", state, "start", "next") == [b"70", b"140"]
        finally:
            replica.cont()
        await until_confirmed(engine, topic)
        await engine.janitor.trim()
        [found] = await engine.log.bounds([(topic, 0)])
        assert (found.log_start_offset, found.high_watermark) == (140, 140)  # type: ignore[union-attr]


async def test_a_record_without_a_replica_does_not_delete_an_older_one_with_the_same_key() -> None:
    async with a_pair("valkey") as (engine, replica):
        topic = await engine.topics.create("t", configs={"cleanup.policy": "compact"})
        partition = engine.log.partitions.get(topic, 0)

        async def lasts() -> list[int]:
            entries = await engine.storage.call(partition.keys.log, "XRANGE", partition.keys.log, "-", "+")
            return [int(id_.partition(b"-")[2]) for id_, _ in entries]

        await put(engine, topic, b"a", 2)
        await put(engine, topic, b"b", 1)
        await until_confirmed(engine, topic)
        replica.stop()
        try:
            await put(engine, topic, b"a", 3)
            assert await engine.janitor.compact_one(partition)
            assert await lasts() == [1, 2, 3, 4, 5]  # the newest record that the replica has is kept
        finally:
            replica.cont()
        await until_confirmed(engine, topic)
        assert await engine.janitor.compact_one(partition)
        assert await lasts() == [2, 4, 5]
