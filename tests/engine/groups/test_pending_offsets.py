"""Offsets in transactions: pending until the end, then committed or dropped."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import UNSTABLE, Commit
from tests.support.engines import either_engine
from tests.support.transactions import TransactionalProducer

ORDERS = TopicPartition("orders", 0)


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
