"""EndTxn: who waits for the markers. `tests/kafka_clients/transactions` has the other answers, as Kafka gives them."""

import asyncio
from typing import Any

import pytest

from redbroker.broker.api import add_partitions_to_txn, end_txn, fetch, init_producer_id, produce
from tests.support.signs import still_waits
from tests.support.worker import DirectWorker, a_batch, only, records_of

ProduceTopic = produce.API.request.struct("topic_data")
ProducePart = produce.API.request.struct("topic_data.partition_data")
FetchTopic = fetch.API.request.struct("topics")
FetchPart = fetch.API.request.struct("topics.partitions")
AddedTopic = add_partitions_to_txn.API.request.struct("v3_and_below_topics")

# the versions of Produce, AddPartitionsToTxn and EndTxn
OLD = (9, 3, 4)
NEW = (12, None, 5)


class Writer:
    """A transactional producer with the versions of one protocol."""

    def __init__(self, worker: DirectWorker, versions: tuple[int, int | None, int]) -> None:
        self.worker = worker
        self.versions = versions
        self.sequence = 0

    async def begin(self) -> None:
        found = await self.worker.send(init_producer_id.API, 5, transactional_id="shop", transaction_timeout_ms=60_000)
        assert found.error_code == 0
        self.id = found.producer_id
        self.epoch = found.producer_epoch

    async def write(self, *values: bytes) -> int:
        produced, added, _ = self.versions
        if added is not None:
            response = await self.worker.send(
                add_partitions_to_txn.API,
                added,
                v3_and_below_transactional_id="shop",
                v3_and_below_producer_id=self.id,
                v3_and_below_producer_epoch=self.epoch,
                v3_and_below_topics=[AddedTopic("orders", [0])],
            )
            assert response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code == 0
        batch = a_batch(
            *values, producer_id=self.id, producer_epoch=self.epoch, base_sequence=self.sequence, transactional=True
        )
        self.sequence += len(values)
        response = await self.worker.send(
            produce.API,
            produced,
            transactional_id="shop",
            acks=-1,
            timeout_ms=1_000,
            topic_data=[ProduceTopic(name="orders", partition_data=[ProducePart(0, batch)])],
        )
        return int(only(response, "responses").partition_responses[0].error_code)

    async def end(self, *, commit: bool) -> int:
        _, _, ended = self.versions
        response = await self.worker.send(
            end_txn.API,
            ended,
            transactional_id="shop",
            producer_id=self.id,
            producer_epoch=self.epoch,
            committed=commit,
        )
        if ended >= 5 and not response.error_code:
            self.id = response.producer_id
            self.epoch = response.producer_epoch
            self.sequence = 0
        return int(response.error_code)


async def read(worker: DirectWorker, wait_ms: int = 0) -> list[bytes | None]:
    """Return the values that a consumer with read_committed receives. No transaction may be aborted."""
    part = FetchPart(0, fetch_offset=0, partition_max_bytes=1 << 20)
    response = await worker.send(
        fetch.API,
        12,
        replica_id=-1,
        max_wait_ms=wait_ms,
        min_bytes=int(wait_ms > 0),
        max_bytes=1 << 20,
        isolation_level=1,
        session_id=0,
        session_epoch=-1,
        topics=[FetchTopic(topic="orders", partitions=[part])],
    )
    result = only(response, "responses", "partitions")
    assert not result.aborted_transactions
    return [each.value for each in records_of(result) if each.key == b"k"]  # markers have other keys


@pytest.mark.parametrize("versions", [OLD, NEW], ids=["first protocol", "second protocol"])
async def test_a_commit_of_many_partitions_does_not_wait_for_the_markers_but_consumers_do(
    worker: DirectWorker, versions: tuple[int, int | None, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbroker.engine.transactions.transactions.MARKERS_WAIT_S", 30.0)
    markers: Any = worker.engine.transactions._markers
    write = markers.write
    may_write = asyncio.Event()

    async def write_later(*arguments: Any) -> None:
        await may_write.wait()
        await write(*arguments)

    monkeypatch.setattr(markers, "write", write_later)
    await worker.topic()
    writer = Writer(worker, versions)
    await writer.begin()
    assert await writer.write(b"tea") == 0
    monkeypatch.setattr(end_txn, "AWAITED_MAX", 0)
    assert await asyncio.wait_for(writer.end(commit=True), 5) == 0
    reading = asyncio.create_task(read(worker, wait_ms=10_000))
    writing = asyncio.create_task(writer.write(b"coffee"))
    assert await still_waits(reading, worker.engine.notifications), "the consumer waits for the marker"
    assert not writing.done(), "so does the next transaction"
    may_write.set()
    assert await asyncio.wait_for(reading, 5) == [b"tea"]
    assert await asyncio.wait_for(writing, 5) == 0
    monkeypatch.setattr(end_txn, "AWAITED_MAX", 1)
    may_write.clear()
    ending = asyncio.create_task(writer.end(commit=True))
    await asyncio.sleep(0.2)
    assert not ending.done(), "a commit of few partitions waits"
    may_write.set()
    assert await asyncio.wait_for(ending, 5) == 0
    assert await read(worker) == [b"tea", b"coffee"]
