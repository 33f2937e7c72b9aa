"""Batches of a transaction, if several workers serve its transactional id."""

from __future__ import annotations

import asyncio

from redbroker.config import Settings
from redbroker.engine import Engine
from redbroker.engine.log.log import Append, Appended
from redbroker.errors import ErrorCode, KafkaError
from tests.support.errors import code_of
from tests.support.servers import Server
from tests.support.worker import a_batch


async def test_a_worker_that_remembers_the_last_transaction_finds_the_present_one(valkey: Server) -> None:
    """In the first protocol, both have the same epoch. The coordinator is another worker."""
    settings = Settings(storage_url=valkey.url)
    async with Engine.open(settings) as coordinator, Engine.open(settings) as leader:
        topic = await coordinator.topics.create("orders", 1, {})
        transactions, writes = coordinator.transactions, leader.transactional_writes
        producer = await transactions.init_producer("shop", 60_000)
        found = []
        for sequence in range(3):
            number = await transactions.add("shop", producer, [(topic, 0)])
            batch = a_batch(
                producer_id=producer.id, producer_epoch=producer.epoch, base_sequence=sequence, transactional=True
            )
            transaction = await writes.enter("shop", producer, [(topic, 0)], add=False)
            append = Append.of(topic, 0, batch)._replace(transaction=transaction)
            [result] = await leader.log.append([append], acks=-1, timeout_ms=1000)
            if sequence:
                assert code_of(result) is ErrorCode.INVALID_TXN_STATE
                result = await writes.again("shop", append, result, 1000, add=False)
            assert isinstance(result, Appended)
            found.append(result.base_offset)
            await transactions.end("shop", producer, commit=True, bumps=False, number=number)
        assert found == [0, 2, 4]
        late = await writes.again("shop", append, KafkaError(ErrorCode.INVALID_TXN_STATE), 1000, add=False)
        assert code_of(late) is ErrorCode.INVALID_TXN_STATE


async def test_pipelined_batches_stay_in_order_if_all_are_sent_again(valkey: Server) -> None:
    settings = Settings(storage_url=valkey.url)
    async with Engine.open(settings) as coordinator, Engine.open(settings) as leader:
        topic = await coordinator.topics.create("orders", 1, {})
        transactions, writes = coordinator.transactions, leader.transactional_writes
        producer = await transactions.init_producer("shop", 60_000)

        async def produce(sequence: int) -> Appended | KafkaError:
            batch = a_batch(
                producer_id=producer.id, producer_epoch=producer.epoch, base_sequence=sequence, transactional=True
            )
            transaction = await writes.enter("shop", producer, [(topic, 0)], add=False)
            append = Append.of(topic, 0, batch)._replace(transaction=transaction)
            [result] = await leader.log.append([append], acks=-1, timeout_ms=1000)
            if isinstance(result, KafkaError):
                result = await writes.again("shop", append, result, 1000, add=False)
            return result

        offsets = []
        for first in range(0, 25, 5):
            number = await transactions.add("shop", producer, [(topic, 0)])
            results = await asyncio.gather(*map(produce, range(first, first + 5)))
            assert all(isinstance(each, Appended) for each in results), results
            offsets += [each.base_offset - first // 5 for each in results if isinstance(each, Appended)]
            await transactions.end("shop", producer, commit=True, bumps=False, number=number)
        assert offsets == [*range(25)]
