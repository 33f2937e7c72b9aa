"""Offsets in transactions: pending until the end, then committed or dropped."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from redbroker.app.wiring.engine import open_in_memory
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import UNSTABLE, Commit
from redbroker.engine.keys import GroupKeys
from redbroker.settings.config import Settings
from tests.support.engines import either_engine
from tests.support.servers import Server
from tests.support.transactions import Snapshot, TransactionalProducer

ORDERS = TopicPartition("orders", 0)
KEYS = GroupKeys("rb", "g")
needs_server = pytest.mark.parametrize("producer", ["valkey"], indirect=True)


@pytest.fixture(params=["memory", "valkey"])
async def producer(request: pytest.FixtureRequest) -> AsyncIterator[TransactionalProducer]:
    async with either_engine(request) as engine:
        await engine.topics.create("orders", 2, {})
        producer = TransactionalProducer(engine)
        await producer.begin()
        yield producer


async def offset(engine: Engine, *, stable: bool) -> int | None:
    """The committed offset, or None if it is pending."""
    found = (await engine.offsets.fetch("g", [ORDERS], stable=stable))[ORDERS]
    return None if found is UNSTABLE else found.offset


async def test_offsets_are_pending_until_the_transaction_ends(producer: TransactionalProducer) -> None:
    engine = producer.engine
    for commit, after in ((True, 2), (False, 2), (True, 6)):
        before = await offset(engine, stable=True)
        for each in (after - 1, after):  # the last one counts
            await producer.commit_offset("g", Commit("orders", 0, each))
        assert await offset(engine, stable=False) == before
        assert await offset(engine, stable=True) is None
        other = TopicPartition("orders", 1)
        assert (await engine.offsets.fetch("g", [other], stable=True))[other].offset == -1
        await producer.end(commit=commit)
        assert await offset(engine, stable=True) == after


async def test_two_producers_can_commit_to_one_group(producer: TransactionalProducer) -> None:
    other = TransactionalProducer(producer.engine, "other")
    await other.begin()
    await producer.commit_offset("g", Commit("orders", 0, 1))
    await other.commit_offset("g", Commit("orders", 0, 2))
    await other.end(commit=False)
    assert await offset(producer.engine, stable=True) is None
    await producer.end()
    assert await offset(producer.engine, stable=True) == 1


@needs_server
@pytest.mark.virtual_time
async def test_a_pending_offset_replaces_an_earlier_commit_but_no_later_one(producer: TransactionalProducer) -> None:
    engine = producer.engine
    await engine.offsets.commit("g", [Commit("orders", 0, 9)])
    await producer.commit_offset("g", Commit("orders", 0, 5))
    await producer.commit_offset("g", Commit("orders", 1, 5))
    await asyncio.sleep(0.01)
    await engine.offsets.commit("g", [Commit("orders", 1, 2)])
    await producer.end()
    stored = await engine.offsets.fetch("g", stable=True)
    assert {partition.partition: commit.offset for partition, commit in stored.items()} == {0: 5, 1: 2}


@needs_server
async def test_a_commit_drops_what_is_left_of_an_aborted_transaction(
    producer: TransactionalProducer, valkey: Server
) -> None:
    await producer.commit_offset("g", Commit("orders", 0, 7))
    pending = Snapshot(valkey, KEYS.pending_offsets.decode())
    await producer.end(commit=False)
    pending.restore()
    await producer.engine.transactions.add("shop", producer.producer, groups=["g"])
    await producer.end()
    assert await offset(producer.engine, stable=True) == -1


@needs_server
async def test_a_missing_pending_offset_does_not_block_the_others(
    producer: TransactionalProducer, valkey: Server
) -> None:
    await producer.commit_offset("g", Commit("orders", 1, 5))
    [field] = [field for field in valkey.command("HKEYS", KEYS.pending_offsets) if b"orders" in field]
    await producer.commit_offset("g", Commit("orders", 0, 7))
    valkey.command("HDEL", KEYS.pending_offsets, field)
    await producer.end()
    assert await offset(producer.engine, stable=True) == 7


@needs_server
async def test_the_transactions_of_a_group_expire_only_while_it_has_no_offsets(
    producer: TransactionalProducer, valkey: Server
) -> None:
    engine = producer.engine

    async def end_without_offsets() -> int:
        await engine.transactions.add("shop", producer.producer, groups=["g"])
        await producer.end()
        return int(valkey.command("TTL", KEYS.offset_transactions))

    other = TransactionalProducer(engine, "other")
    await other.begin()
    await other.commit_offset("g", Commit("orders", 0, 7))
    assert await end_without_offsets() == -1, "the other transaction is open"
    await other.end(commit=False)
    assert await end_without_offsets() > 3_600, "late offsets of the other transaction must be rejected"
    await engine.offsets.commit("g", [Commit("orders", 0, 1)])
    assert await end_without_offsets() == -1


@pytest.mark.virtual_time
async def test_a_group_forgets_old_producers_unless_their_transaction_is_open() -> None:
    now_ms = 1_800_000_000_000
    async with open_in_memory(Settings(), lambda: now_ms) as engine:
        await engine.topics.create("orders", 1, {})
        for name in ("open", "old", "recent", "new"):
            now_ms += 13 * 3_600_000
            producer = TransactionalProducer(engine, name)
            await producer.begin()
            if name == "new":
                await engine.transactions.add(name, producer.producer, groups=["g"])
            else:
                await producer.commit_offset("g", Commit("orders", 0, 1))
            if name != "open":
                await producer.end()
        entries = await engine.storage.call(KEYS.offset_transactions, "HVALS", KEYS.offset_transactions)
        assert {entry.split()[-1] for entry in entries} == {b"open", b"recent", b"new"}
