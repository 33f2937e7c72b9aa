"""Consumers continue although Redis has lost what ends a transaction."""

from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import orjson
import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import UNSTABLE, Commit
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.transaction import ONGOING
from redbroker.engine.transactions import held_up, maintenance
from redbroker.settings.config import Settings
from tests.support.engines import read_partition
from tests.support.servers import Server
from tests.support.transactions import Snapshot, TransactionalProducer
from tests.support.waiting import until

ORDERS = TopicPartition("orders", 0)
committed = partial(read_partition, committed=True)


@pytest.fixture
async def engine(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Engine]:
    monkeypatch.setattr(held_up, "WAIT_S", 0.2)
    monkeypatch.setattr(held_up, "ROUND_S", 0.05)
    monkeypatch.setattr(maintenance, "IDLE_S", 0.1)
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        yield engine


@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
async def test_a_lost_marker_is_written_again(
    topic: Topic, producer: TransactionalProducer, engine: Engine, valkey: Server, commit: bool
) -> None:
    await producer.write(topic)
    before = Snapshot(valkey, "rb:{orders:0}:*")
    await producer.end(commit=commit)
    before.restore()
    assert (await committed(engine, topic)).last_stable_offset == 0

    async def free() -> bool:
        return bool((await committed(engine, topic)).last_stable_offset == 2)

    await until(free)
    result = await committed(engine, topic)
    assert [each.first_offset for each in result.aborted] == ([] if commit else [0])


async def test_all_lost_markers_are_written_at_once(engine: Engine, valkey: Server) -> None:
    topic = await engine.topics.create("orders", 1, {})
    producers = [TransactionalProducer(engine, name) for name in ("one", "two", "three")]
    for producer in producers:
        await producer.begin()
        await producer.write(topic)
    before = Snapshot(valkey, "rb:{orders:0}:*")
    for producer in producers:
        await producer.end()
    before.restore()
    assert (await committed(engine, topic)).last_stable_offset == 0
    await until(lambda: valkey.command("ZCARD", "rb:{orders:0}:open") == 0)  # without another read


async def test_a_transaction_that_redis_has_lost_is_aborted(
    topic: Topic, producer: TransactionalProducer, engine: Engine, valkey: Server
) -> None:
    await producer.write(topic)
    valkey.command("DEL", "rb:{x:shop}:transaction")

    async def free() -> bool:
        return len((await committed(engine, topic)).aborted) == 1

    await until(free)


@pytest.mark.parametrize("name", ["shop", "shop\0 1\n}"])
async def test_an_open_transaction_continues(engine: Engine, name: str) -> None:
    topic = await engine.topics.create("orders", 1, {})
    producer = TransactionalProducer(engine, name)
    await producer.begin()
    await producer.write(topic)
    await producer.commit_offset("billing", Commit("orders", 0, 1))
    assert (await committed(engine, topic)).last_stable_offset == 0
    assert len(engine.log.partitions.held_up) == 1
    assert not await engine.abandoned_transactions.end(topic, 0, producer.producer.id)
    assert len(await engine.abandoned_transactions.end_offsets("billing")) == 1
    assert (await producer.state()).state == ONGOING
    await producer.end()
    engine.log.partitions.held_up.clear()
    assert (await committed(engine, topic)).last_stable_offset == 2
    assert not engine.log.partitions.held_up


async def test_lost_offsets_of_a_group_are_committed(
    producer: TransactionalProducer, engine: Engine, valkey: Server
) -> None:
    await engine.offsets.commit("billing", [Commit("orders", 0, 0)])  # a snapshot restores only the keys that it has
    await producer.commit_offset("billing", Commit("orders", 0, 7))
    before = Snapshot(valkey, "rb:{g:billing}:*")
    await producer.end()
    before.restore()
    assert (await engine.offsets.fetch("billing", [ORDERS], stable=True))[ORDERS] is UNSTABLE

    async def free() -> bool:
        return (await engine.offsets.fetch("billing", [ORDERS], stable=True))[ORDERS].offset == 7

    await until(free)


async def test_the_next_transaction_commits_offsets_after_a_lost_marker(
    producer: TransactionalProducer, engine: Engine, valkey: Server
) -> None:
    await engine.offsets.commit("billing", [Commit("orders", 0, 0)])  # a snapshot restores only the keys that it has
    await producer.commit_offset("billing", Commit("orders", 0, 7))
    before = Snapshot(valkey, "rb:{g:billing}:*")
    await producer.end()
    before.restore()
    await producer.commit_offset("billing", Commit("orders", 0, 8))
    await producer.end(commit=False)
    assert (await engine.offsets.fetch("billing", [ORDERS], stable=True))[ORDERS].offset == 7


async def test_repeated_offsets_of_a_transaction_need_no_more_memory(engine: Engine, valkey: Server) -> None:
    await engine.topics.create("orders", 2, {})
    producer = TransactionalProducer(engine)
    await producer.begin()
    for offset in range(50):
        await producer.commit_offset("billing", Commit("orders", offset % 2, offset, metadata="m" * 1000))
    assert valkey.command("MEMORY", "USAGE", "rb:{g:billing}:pending_offsets") < 5_000
    await producer.end()
    found = await engine.offsets.fetch("billing", stable=True)
    assert {each.partition: at.offset for each, at in found.items()} == {0: 48, 1: 49}
    assert not valkey.command("EXISTS", "rb:{g:billing}:pending_offsets")


async def test_a_group_can_be_deleted_during_a_transaction(
    producer: TransactionalProducer, engine: Engine, valkey: Server
) -> None:
    await producer.commit_offset("billing", Commit("orders", 0, 7))
    assert await engine.groups.delete(["billing"]) == [None]
    await producer.end()
    assert await engine.offsets.fetch("billing", stable=True) == {}
    await producer.commit_offset("billing", Commit("orders", 0, 8))
    await producer.end()
    assert (await engine.offsets.fetch("billing", [ORDERS], stable=True))[ORDERS].offset == 8


@pytest.mark.virtual_time
async def test_without_workers_a_reader_ends_what_a_dead_process_has_left(engine: Engine, valkey: Server) -> None:
    topic = await engine.topics.create("orders", 1, {})
    async with open_engine(Settings(storage_url=valkey.url)) as other:
        producer = TransactionalProducer(other)
        await producer.begin(timeout_ms=1_000)
        await producer.write(topic)
        await producer.commit_offset("billing", Commit("orders", 0, 7))

    async def free() -> bool:
        offsets = await engine.offsets.fetch("billing", [ORDERS], stable=True)
        return len((await committed(engine, topic)).aborted) == 1 and offsets[ORDERS] is not UNSTABLE

    await until(free)


@pytest.mark.parametrize("change", [{"producer": None}, {"partitions": [1]}, {"state": ["Later"]}, {"number": -1}])
async def test_a_transaction_that_only_a_later_version_can_read_stays_open(
    topic: Topic, producer: TransactionalProducer, engine: Engine, valkey: Server, change: dict[str, Any]
) -> None:
    """It may have been committed, so this version must not abort it."""
    await producer.write(topic)
    key = "rb:{x:shop}:transaction"
    stored = orjson.loads(valkey.command("HGET", key, "value")) | {"state": "Later"} | change
    valkey.command("HSET", key, "value", orjson.dumps(stored), "version", 10**17)
    assert not await engine.abandoned_transactions.end(topic, 0, producer.producer.id)
    assert (await committed(engine, topic)).last_stable_offset == 0
    with pytest.raises(KafkaError, match="only a later version"):
        await producer.end()
