"""Batches of a transaction, if several workers serve its transactional id."""

import asyncio
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.groups.pending_offsets import PendingOffsets
from redbroker.engine.keys import GroupKeys
from redbroker.engine.log.log import Append, Appended
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.producer_epoch import ProducerEpoch
from tests.engine.transactions.test_transactions import failing_appends, visible
from tests.support.engines import engine_on
from tests.support.errors import code_of, error_of
from tests.support.servers import Server
from tests.support.transactions import Snapshot, TransactionalProducer
from tests.support.worker import a_batch


@pytest.mark.parametrize("at_once", [1, 5])
async def test_a_worker_that_remembers_the_last_transaction_finds_the_present_one(valkey: Server, at_once: int) -> None:
    """In the first protocol, both have the same epoch. The coordinator is another worker. Batches stay in order."""
    async with engine_on(valkey) as coordinator, engine_on(valkey) as leader:
        topic = await coordinator.topics.create("orders", 1, {})
        transactions = coordinator.transactions
        writes = leader.transactional_writes
        producer = await transactions.init_producer("shop", 60_000)
        sent: list[Append] = []

        async def produce(sequence: int) -> int:
            batch = a_batch(
                producer_id=producer.id, producer_epoch=producer.epoch, base_sequence=sequence, transactional=True
            )
            transaction = await writes.enter("shop", producer, [(topic, 0)], add=False)
            append = Append.of(topic, 0, batch)._replace(transaction=transaction)
            sent.append(append)
            [result] = await leader.log.append([append], acks=-1, timeout_ms=1000)
            if sequence >= at_once:
                assert code_of(result) is ErrorCode.INVALID_TXN_STATE
                result = await writes.append_again("shop", append, result, 1000, add=False)
            assert isinstance(result, Appended), result
            return result.base_offset

        for markers in range(5):
            number = await transactions.add("shop", producer, [(topic, 0)])
            sequences = range(markers * at_once, (markers + 1) * at_once)
            assert await asyncio.gather(*map(produce, sequences)) == [each + markers for each in sequences]
            await transactions.end("shop", producer, commit=True, bumps=False, number=number)
        late = await writes.append_again("shop", sent[-1], KafkaError(ErrorCode.INVALID_TXN_STATE), 1000, add=False)
        assert code_of(late) is ErrorCode.INVALID_TXN_STATE


async def test_a_producer_that_is_fenced_while_it_commits_offsets_learns_that_it_is(
    producer: TransactionalProducer, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = PendingOffsets.commit

    async def late(*args: Any, **named: Any) -> Any:
        await TransactionalProducer(engine).begin()
        return await commit(*args, **named)

    monkeypatch.setattr(PendingOffsets, "commit", late)
    assert await error_of(producer.commit_offset("g", Commit("orders", 0, 1))) is ErrorCode.PRODUCER_FENCED


@pytest.mark.parametrize("meanwhile", ["next transaction", "forgotten", "no transaction", "fenced"])
async def test_offsets_never_join_the_transaction_that_a_worker_remembers(
    valkey: Server, meanwhile: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbroker.engine.transactions.transactions.ADDED_S", 600)
    async with engine_on(valkey) as old, engine_on(valkey) as new:
        await old.topics.create("orders", 1, {})
        producer = await old.transactions.init_producer("shop", 60_000)
        await old.transactions.add("shop", producer, groups=["g"])
        await new.transactions.end("shop", producer, commit=False, bumps=False)
        commit = old.transactional_writes.commit_offsets("shop", producer, "g", [Commit("orders", 0, 7)], add=False)
        if meanwhile == "fenced":
            await new.transactions.init_producer("shop", 60_000)
            assert await error_of(commit) is ErrorCode.PRODUCER_FENCED
        elif meanwhile == "no transaction":
            assert await error_of(commit) is ErrorCode.INVALID_TXN_STATE
        else:
            await new.transactions.add("shop", producer, groups=["g"])
            if meanwhile == "forgotten":
                assert valkey.command("DEL", GroupKeys("rb", "g").offset_transactions)
            assert await commit == [None]
            await new.transactions.end("shop", producer, commit=True, bumps=False)
            assert valkey.command("HLEN", GroupKeys("rb", "g").offsets) == 1


async def test_offsets_do_not_wait_while_partitions_are_added(
    producer: TransactionalProducer, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """librdkafka sends both requests at the same time."""
    monkeypatch.setattr("redbroker.engine.transactions.transactions.ADDED_S", 600)
    await producer.commit_offset("g", Commit("orders", 0, 1))
    adding = asyncio.create_task(producer.write(engine.topics.all()["orders"]))
    await asyncio.sleep(0)
    assert engine.transactions.find_open_number_with_group("shop", producer.producer, "g")
    await adding


async def append(
    engine: Engine, topic: Topic, producer: ProducerEpoch, number: int, value: bytes
) -> Appended | KafkaError:
    """Append the first batch of a transaction as the SDK does."""
    batch = a_batch(value, producer_id=producer.id, producer_epoch=producer.epoch, base_sequence=0, transactional=True)
    return await engine.transactional_writes.append("shop", number, Append.of(topic, 0, batch), 30_000)


@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
async def test_a_batch_first_ends_the_transaction_whose_marker_is_lost(
    topic: Topic, producer: TransactionalProducer, engine: Engine, valkey: Server, commit: bool
) -> None:
    await producer.write(topic, 0, b"tea")
    snapshot = Snapshot(valkey, "rb:{orders:0}:*")
    await producer.end(commit=commit)
    snapshot.restore()
    number = await engine.transactions.add("shop", producer.producer, [(topic, 0)])
    assert isinstance(await append(engine, topic, producer.producer, number, b"coffee"), Appended)
    await producer.end(commit=not commit)
    assert await visible(engine, topic) == [b"tea" if commit else b"coffee"]


async def test_a_fenced_producer_cannot_write_into_the_transaction_of_its_successor(
    topic: Topic, producer: TransactionalProducer, engine: Engine
) -> None:
    number = await engine.transactions.add("shop", producer.producer, [(topic, 0)])
    successor = TransactionalProducer(engine)
    await successor.begin()
    await engine.transactions.add("shop", successor.producer, [(topic, 0)])
    await successor.commit_offset("g", Commit("orders", 0, 1))
    assert await error_of(producer.write(topic)) is ErrorCode.PRODUCER_FENCED
    assert await error_of(producer.commit_offset("g", Commit("orders", 0, 7))) is ErrorCode.PRODUCER_FENCED
    assert code_of(await append(engine, topic, producer.producer, number, b"late")) is ErrorCode.PRODUCER_FENCED


async def test_no_batch_joins_a_transaction_whose_outcome_is_decided(
    topic: Topic, producer: TransactionalProducer, engine: Engine
) -> None:
    await producer.write(topic)
    with failing_appends(engine):
        await engine.transactions.end("shop", producer.producer, commit=True, bumps=False)
        entering = engine.transactional_writes.enter("shop", producer.producer, [(topic, 0)], add=False)
        assert await error_of(entering) is ErrorCode.INVALID_TXN_STATE


@pytest.mark.virtual_time
async def test_offsets_do_not_join_an_ended_transaction_whose_marker_is_lost(
    producer: TransactionalProducer, valkey: Server
) -> None:
    await producer.commit_offset("g", Commit("orders", 0, 1))
    snapshot = Snapshot(valkey, "rb:{g:g}:*")
    async with engine_on(valkey) as other:
        await other.transactions.end("shop", producer.producer, commit=True)
    snapshot.restore()
    await asyncio.sleep(2)
    assert await error_of(producer.commit_offset("g", Commit("orders", 0, 7))) is ErrorCode.PRODUCER_FENCED


@pytest.mark.virtual_time
@pytest.mark.parametrize("client", ["kafka", "sdk"])
async def test_a_lost_marker_is_written_again_although_no_consumer_waits(
    topic: Topic, producer: TransactionalProducer, engine: Engine, valkey: Server, client: str
) -> None:
    number = await engine.transactions.add("shop", producer.producer, [(topic, 0)])
    if client == "sdk":
        await append(engine, topic, producer.producer, number, b"tea")
    else:
        await producer.write(topic, 0, b"tea")
    snapshot = Snapshot(valkey, "rb:{orders:0}:*")
    await producer.end()
    snapshot.restore()
    await asyncio.sleep(30)
    assert await visible(engine, topic) == [b"tea"]
