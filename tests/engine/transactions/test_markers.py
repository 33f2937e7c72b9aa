"""Markers end exactly their own transaction, however late and often they arrive."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import orjson
import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.log.log import Append
from redbroker.engine.memory.storage import MemoryStorage
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.transaction import COMPLETE_COMMIT
from redbroker.engine.transactions import markers
from redbroker.engine.transactions.writes import encode_transaction
from redbroker.settings.config import Settings
from tests.engine.transactions.test_transactions import failing_appends, seen, visible
from tests.support.engines import either_engine, engine_on, read_partition
from tests.support.errors import code_of, raises_code
from tests.support.failures import configured
from tests.support.servers import Server
from tests.support.transactions import Snapshot, TransactionalProducer
from tests.support.worker import a_batch

ORDERS = TopicPartition("orders", 0)
committed = partial(read_partition, committed=True)
needs_server = pytest.mark.parametrize("engine", ["valkey"], indirect=True)


@pytest.fixture(params=["memory", "valkey"])
async def engine(request: pytest.FixtureRequest) -> AsyncIterator[Engine]:
    async with either_engine(request, lambda: 1_800_000_000_000) as engine:
        yield engine


async def test_late_markers_do_not_end_a_later_transaction(
    topic: Topic, producer: TransactionalProducer, engine: Engine
) -> None:
    await producer.write(topic)
    await producer.commit_offset("g", Commit("orders", 0, 1))
    await producer.end()
    first = await producer.state()
    assert first.marker is not None
    await producer.write(topic)
    await producer.commit_offset("g", Commit("orders", 0, 3))
    for commits in (True, False):
        markers = engine.transactions._markers
        await markers.end("shop", [(topic, 0)], first.marker, first.number, commits=commits, now_ms=0)
        await markers._pending_offsets.end("g", first.marker.id, "shop", first.number, commits=commits)
    result = await committed(engine, topic)
    assert (result.last_stable_offset, result.high_watermark, result.aborted) == (2, 3, ())
    assert (await engine.offsets.fetch("g", [ORDERS]))[ORDERS].offset == 1
    await producer.end()
    assert (await committed(engine, topic)).last_stable_offset == 4
    assert (await engine.offsets.fetch("g", [ORDERS]))[ORDERS].offset == 3


async def test_a_late_batch_or_offset_finds_the_transaction_ended(
    topic: Topic, producer: TransactionalProducer, engine: Engine
) -> None:
    """Also where the transaction had written nothing: otherwise it would stay open."""
    number = await engine.transactions.add("shop", producer.producer, [(topic, 0)], ["g"])
    await producer.end()
    late = Append.of(topic, 0, a_batch(producer_id=producer.producer.id, producer_epoch=0, base_sequence=0))
    [result] = await engine.log.append(
        [late._replace(transaction=encode_transaction("shop", number))], acks=-1, timeout_ms=1000
    )
    assert code_of(result) is ErrorCode.INVALID_TXN_STATE
    with raises_code(ErrorCode.INVALID_TXN_STATE):
        await engine.transactional_writes.commit_offsets(
            "shop", producer.producer, "g", [Commit("orders", 0, 1)], number=number
        )
    assert (await committed(engine, topic)).high_watermark == 0


@needs_server
async def test_offsets_are_committed_although_the_clock_was_set_back(
    producer: TransactionalProducer, engine: Engine, valkey: Server
) -> None:
    """After a failover, the clock of the new master may be behind that of the old one."""
    await producer.commit_offset("g", Commit("orders", 0, 1))
    await producer.end()
    [partition, entry] = valkey.command("HGETALL", "rb:{g:g}:offsets")
    offset, epoch, metadata, time_ms, topic_id = orjson.loads(entry)
    later = orjson.dumps([offset, epoch, metadata, time_ms + 60_000, topic_id])
    valkey.command("HSET", "rb:{g:g}:offsets", partition, later)
    await producer.commit_offset("g", Commit("orders", 0, 2))
    await producer.end()
    assert (await engine.offsets.fetch("g", [ORDERS]))[ORDERS].offset == 2


async def test_a_transaction_ends_although_its_topic_was_deleted(engine: Engine) -> None:
    deleted, again = [await engine.topics.create(name, 1, {}) for name in ("orders", "invoices")]
    producer = TransactionalProducer(engine)
    await producer.begin()
    for topic in (deleted, again):
        await producer.write(topic)
        await engine.topics.delete(topic.name)
    again = await engine.topics.create("invoices", 1, {})
    await producer.end()
    assert (await producer.state()).state == COMPLETE_COMMIT
    assert (await committed(engine, again)).high_watermark == 0


@needs_server
@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
async def test_a_lost_marker_does_not_hold_up_the_next_transaction(
    topic: Topic, producer: TransactionalProducer, engine: Engine, valkey: Server, commit: bool
) -> None:
    """It has added the partition and the group, but wrote nothing there."""
    await producer.write(topic)
    await producer.commit_offset("g", Commit("orders", 0, 1))
    lost = [Snapshot(valkey, pattern) for pattern in ("rb:{orders:0}:*", "rb:{g:g}:*")]
    await producer.end(commit=commit)
    for each in lost:
        each.restore()
    await engine.transactions.add("shop", producer.producer, [(topic, 0)], ["g"])
    await producer.end(commit=False)
    await producer.begin()  # needs all markers
    result = await committed(engine, topic)
    assert (result.last_stable_offset, len(result.aborted)) == (2, 0 if commit else 1)
    assert (await engine.offsets.fetch("g", [ORDERS], stable=True))[ORDERS].offset == (1 if commit else -1)


@pytest.mark.parametrize("at_once", [markers.AT_ONCE, 5])
async def test_markers_are_sent_together_but_not_too_many(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, at_once: int
) -> None:
    monkeypatch.setattr(markers, "AT_ONCE", at_once)
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        topic = await engine.topics.create("orders", 20, {})
        producer = TransactionalProducer(engine)
        await producer.begin()
        for partition in range(topic.partitions):
            await producer.write(topic, partition)
        events = []
        run = engine.storage.run

        def noted(script: Any, *words: Any, **options: Any) -> Any:
            reply = run(script, *words, **options)
            if script.name == "append":
                events.append("sent")
                reply.add_done_callback(lambda _: events.append("stored"))
            return reply

        monkeypatch.setattr(engine.storage, "run", noted)
        await producer.end()
        assert events.index("stored") == min(at_once, topic.partitions)


@needs_server
async def test_a_new_producer_aborts_the_open_transaction_when_redis_is_full(
    topic: Topic, producer: TransactionalProducer, engine: Engine, valkey: Server
) -> None:
    await producer.write(topic)
    with configured(valkey, "maxmemory", "1mb"):
        await producer.begin()
        assert (await committed(engine, topic)).last_stable_offset == 2


@needs_server
async def test_an_open_transaction_cannot_expire(engine: Engine, valkey: Server) -> None:
    """With the policy volatile-lru, Redis would delete it when memory is full."""
    topic = await engine.topics.create("orders", 1, {})
    producer = TransactionalProducer(engine)
    for _ in range(2):
        await producer.begin()
        assert valkey.command("TTL", "rb:{x:shop}:transaction") > 0
        await producer.write(topic)
        await producer.commit_offset("g", Commit("orders", 0, 1))
        assert {valkey.command("TTL", key) for key in valkey.command("KEYS", "rb:{[xg]:*")} == {-1}
        await producer.end()
        assert valkey.command("TTL", "rb:{g:g}:offset_transactions") == -1
    await engine.groups.delete("g")
    assert valkey.command("KEYS", "rb:{g:*") == []


@needs_server
async def test_groups_without_offsets_are_soon_forgotten(
    producer: TransactionalProducer, engine: Engine, valkey: Server
) -> None:
    for used in (False, False, True, False):
        await engine.transactions.add("shop", producer.producer, groups=["g"])
        if used:
            await producer.commit_offset("g", Commit("orders", 0, 1))
        await producer.end()
        known = used or valkey.command("EXISTS", "rb:{g:g}:offsets")
        assert valkey.command("TTL", "rb:{g:g}:offset_transactions") in ([-1] if known else range(1, 301))


async def test_consumers_wait_for_the_oldest_open_transaction(topic: Topic, engine: Engine) -> None:
    first, second, third = producers = [TransactionalProducer(engine, name) for name in ("one", "two", "three")]
    for producer in producers:
        await producer.begin()
        await producer.write(topic, 0, producer.name.encode())
    for producer, commit, stable_offset in ((second, False, 0), (first, True, 2), (third, False, 6)):
        await producer.end(commit=commit)
        assert (await committed(engine, topic)).last_stable_offset == stable_offset
    assert await visible(engine, topic) == [b"one"]


@pytest.mark.virtual_time
async def test_a_worker_writes_markers_to_a_topic_that_it_does_not_know_yet(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with engine_on(valkey) as engine, engine_on(valkey) as other:
        await asyncio.sleep(0.1)
        assert isinstance(other.storage, MemoryStorage)
        monkeypatch.setattr(other.storage.server, "publish", lambda *_: None)  # the notification is lost
        topic = await engine.topics.create("orders", 1, {})
        producer = TransactionalProducer(engine)
        await producer.begin()
        await producer.write(topic, 0, b"tea")
        await other.transactions.end("shop", producer.producer, commit=True)
        assert await visible(engine, topic) == [b"tea"]


@needs_server
async def test_a_transaction_ends_although_its_topic_is_deleted_during_the_commit(
    topic: Topic, producer: TransactionalProducer, engine: Engine
) -> None:
    await producer.write(topic)
    with failing_appends(engine, ErrorCode.UNKNOWN_TOPIC_ID):
        await producer.end()
        assert (await producer.state()).state == COMPLETE_COMMIT


@needs_server
@pytest.mark.virtual_time
@pytest.mark.parametrize("lost_keys", ["rb:{orders:0}:*", "rb:{g:g}:*"], ids=["partition", "group"])
async def test_a_single_lost_marker_keeps_its_outcome_if_the_next_transaction_aborts(
    topic: Topic, producer: TransactionalProducer, engine: Engine, valkey: Server, lost_keys: str
) -> None:
    await producer.write(topic, 0, b"tea")
    await engine.offsets.commit("g", [Commit("orders", 0, 0)])  # a snapshot restores only the keys that it has
    await producer.commit_offset("g", Commit("orders", 0, 7))
    snapshot = Snapshot(valkey, lost_keys)
    await producer.end()
    snapshot.restore()
    await engine.transactions.add("shop", producer.producer, [(topic, 0)], ["g"])
    await producer.end(commit=False)
    await asyncio.sleep(0.5)
    assert not (await producer.state()).is_open
    assert await seen(engine) == ([b"tea"], 7)


async def test_only_a_new_producer_displaces_the_last_transaction_of_another(valkey: Server) -> None:
    async with engine_on(valkey, producers_max=2) as engine:
        topic = await engine.topics.create("orders", 1, {})
        for name, remembered_count in (("one", 1), ("two", 2), ("three", 2)):
            producer = TransactionalProducer(engine, name)
            await producer.begin()
            await producer.write(topic)
            await producer.end()
            assert valkey.command("HLEN", "rb:{orders:0}:transactions") == remembered_count
