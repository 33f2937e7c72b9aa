"""DescribeProducers returns the idempotent producers of partitions."""

import time
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import describe_producers
from tests.broker.api.calls import put
from tests.support.worker import DirectWorker, a_batch, only

API = describe_producers.API


async def ask(worker: DirectWorker, topic: str, *partitions: int) -> list[Any]:
    response = await worker.send(API, 0, topics=[API.request.struct("topics")(topic, list(partitions))])
    return list(only(response, "topics").partitions)


async def test_idempotent_producers_are_described_and_others_are_not(worker: DirectWorker) -> None:
    await worker.topic("orders", 2)
    await put(worker, a_batch(b"a"))
    await put(worker, a_batch(b"a", b"b", b"c", producer_id=2**40, producer_epoch=3, base_sequence=0))
    await put(worker, a_batch(b"d", producer_id=2**40, producer_epoch=3, base_sequence=3))
    first, second = await ask(worker, "orders", 0, 1)
    assert (first.error_code, second.error_code, second.active_producers) == (0, 0, [])
    [producer] = first.active_producers
    assert (producer.producer_id, producer.producer_epoch, producer.last_sequence) == (2**40, 3, 3)
    assert abs(producer.last_timestamp - time.time() * 1000) < 60_000
    assert producer.current_txn_start_offset == -1


async def test_the_limit_of_a_response_is_divided_among_its_partitions(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(describe_producers, "PRODUCERS_MAX", 4)
    await worker.topic("orders", 2)
    for number in range(5):
        await put(worker, a_batch(producer_id=number, producer_epoch=0, base_sequence=0))
    assert [len(each.active_producers) for each in await ask(worker, "orders", 0, 1)] == [2, 0]


async def test_producers_of_a_deleted_topic_are_not_described_for_a_new_one(worker: DirectWorker) -> None:
    await worker.topic("orders", 1)
    await put(worker, a_batch(producer_id=7, producer_epoch=0, base_sequence=0))
    await worker.engine.topics.delete("orders")
    await worker.topic("orders", 1)
    assert [(each.error_code, each.active_producers) for each in await ask(worker, "orders", 0)] == [(0, [])]


async def test_each_unknown_partition_has_an_error(worker: DirectWorker) -> None:
    await worker.topic("orders", 1)
    unknown = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert [each.error_code for each in await ask(worker, "orders", 0, 1, -1)] == [0, unknown, unknown]
    assert [each.error_code for each in await ask(worker, "nothing", 0)] == [unknown]
