"""Produce requests of transactional producers."""

import asyncio

from redbroker.broker.api import produce
from tests.support.requests import error_codes
from tests.support.worker import DirectWorker, a_batch

Topic = produce.API.request.struct("topic_data")
Part = produce.API.request.struct("topic_data.partition_data")


async def test_requests_stay_in_order_if_this_worker_remembers_the_last_transaction(
    workers: list[DirectWorker],
) -> None:
    leader, coordinator = workers
    topic = await leader.topic("orders", 2)
    transactions = coordinator.engine.transactions
    producer = await transactions.init_producer("shop", 60_000)
    sequences = [0, 0]

    async def send(*partitions: int) -> list[int]:
        parts = []
        for partition in partitions:
            fields = {"producer_id": producer.id, "producer_epoch": producer.epoch, "transactional": True}
            parts.append(Part(partition, a_batch(base_sequence=sequences[partition], **fields)))
            sequences[partition] += 1
        response = await leader.send(
            produce.API,
            9,
            transactional_id="shop",
            acks=-1,
            timeout_ms=1_000,
            topic_data=[Topic("orders", None, parts)],
        )
        return list(error_codes(response))

    for _ in range(3):
        number = await transactions.add("shop", producer, [(topic, 0), (topic, 1)])
        assert await asyncio.gather(send(0, 1), send(1), send(1)) == [[], [], []]
        await transactions.end("shop", producer, commit=True, bumps=False, number=number)
