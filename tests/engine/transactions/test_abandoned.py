"""A transaction without its marker ends as its coordinator has decided, or as an operator demands."""

import asyncio

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.transaction import COMPLETE_COMMIT
from tests.engine.transactions.test_transactions import failing_appends, seen, visible
from tests.support.engines import engine_on
from tests.support.errors import error_of
from tests.support.servers import Server
from tests.support.transactions import Snapshot, TransactionalProducer

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
async def test_lost_markers_are_written_once_while_the_next_transaction_is_open(
    topic: Topic, producer: TransactionalProducer, engine: Engine, valkey: Server, commit: bool
) -> None:
    abandoned = engine.abandoned_transactions
    await producer.write(topic, 0, b"tea")
    await engine.offsets.commit("g", [Commit("orders", 0, 0)])  # a snapshot restores only the keys that it has
    await producer.commit_offset("g", Commit("orders", 0, 7))
    snapshots = [Snapshot(valkey, pattern) for pattern in ("rb:{orders:0}:*", "rb:{g:g}:*")]
    await producer.end(commit=commit)
    for snapshot in snapshots:
        snapshot.restore()
    await producer.commit_offset("other", Commit("orders", 0, 8))
    for _ in range(2):
        assert await abandoned.end(topic, 0, producer.producer.id)
        assert await abandoned.end_offsets("g") == []
        assert await abandoned.find_oldest_open(topic, 0) is None
        assert await seen(engine) == (([b"tea"], 7) if commit else ([], 0))


@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
async def test_a_marker_that_is_lost_after_its_producer_has_closed_keeps_its_outcome(
    topic: Topic, producer: TransactionalProducer, engine: Engine, valkey: Server, commit: bool
) -> None:
    await producer.write(topic, 0, b"tea")
    snapshot = Snapshot(valkey, "rb:{orders:0}:*")
    await producer.end(commit=commit)
    await engine.transactions.forget("shop")
    assert 0 < valkey.command("TTL", "rb:{x:shop}:transaction") <= 3_600
    await asyncio.sleep(10)
    snapshot.restore()
    assert await engine.abandoned_transactions.end(topic, 0, producer.producer.id)
    assert await visible(engine, topic) == ([b"tea"] if commit else [])


async def test_the_commit_of_a_stopped_worker_is_completed(topic: Topic, engine: Engine, valkey: Server) -> None:
    async with engine_on(valkey) as stopped:
        producer = TransactionalProducer(stopped)
        await producer.begin()
        await producer.write(topic, 0, b"tea")
        with failing_appends(stopped):
            await producer.end()
    assert await visible(engine, topic) == []
    assert await engine.abandoned_transactions.end(topic, 0, producer.producer.id)
    assert await visible(engine, topic) == [b"tea"]
    assert (await TransactionalProducer(engine).state()).state == COMPLETE_COMMIT


@pytest.mark.parametrize("place", ["partition", "group"])
async def test_a_transaction_that_ends_during_the_check_is_not_reported_as_lost(
    topic: Topic,
    producer: TransactionalProducer,
    engine: Engine,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    place: str,
) -> None:
    get = engine.transactions.get

    async def commit_and_get(name: str, *, certain: bool) -> object:
        await producer.end()
        return await get(name, certain=certain)

    await producer.write(topic, 0, b"tea")
    await producer.commit_offset("g", Commit("orders", 0, 7))
    monkeypatch.setattr(engine.transactions, "get", commit_and_get)
    caplog.clear()
    if place == "partition":
        assert await engine.abandoned_transactions.end(topic, 0, producer.producer.id)
    else:
        assert await engine.abandoned_transactions.end_offsets("g") == []
    assert "WARNING" not in caplog.text


@pytest.mark.parametrize("commits", [True, False], ids=["commit", "abort"])
async def test_an_operator_ends_a_transaction_only_with_its_producer_id_and_epoch(
    topic: Topic, producer: TransactionalProducer, engine: Engine, commits: bool
) -> None:
    abandoned = engine.abandoned_transactions
    older = producer.producer
    await producer.begin()
    await producer.write(topic, 0, b"tea")
    assert await error_of(abandoned.end_by_hand(topic, 0, older, commits=commits)) is ErrorCode.INVALID_PRODUCER_EPOCH
    await abandoned.end_by_hand(topic, 0, older._replace(id=1), commits=commits)
    assert await abandoned.find_oldest_open(topic, 0) is not None
    await abandoned.end_by_hand(topic, 0, producer.producer, commits=commits)
    assert await abandoned.find_oldest_open(topic, 0) is None
    assert await visible(engine, topic) == ([b"tea"] if commits else [])
