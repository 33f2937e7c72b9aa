"""The APIs of transactions together: what a producer and consumers see."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from redbroker.broker.api import add_partitions_to_txn, end_txn, fetch, init_producer_id, produce
from redbroker.errors import ErrorCode
from redbroker.wire.records import iter_records, read_header
from tests.support.signs import still_waits
from tests.support.worker import DirectWorker, a_batch, only

ProduceTopic = produce.API.request.struct("topic_data")
ProducePart = produce.API.request.struct("topic_data.partition_data")
FetchTopic, FetchPart = fetch.API.request.struct("topics"), fetch.API.request.struct("topics.partitions")
AddedTopic = add_partitions_to_txn.API.request.struct("v3_and_below_topics")

OLD, NEW = (9, 3, 4), (12, None, 5)  # the versions of Produce, AddPartitionsToTxn and EndTxn


class Writer:
    """A transactional producer with the versions of one protocol."""

    def __init__(self, worker: DirectWorker, versions: tuple[int, int | None, int]) -> None:
        self.worker, self.versions, self.sequence = worker, versions, 0

    async def begin(self) -> None:
        found = await self.worker.send(init_producer_id.API, 5, transactional_id="shop", transaction_timeout_ms=60_000)
        assert found.error_code == 0
        self.id, self.epoch = found.producer_id, found.producer_epoch

    async def write(self, *values: bytes) -> int:
        produced, added, _ = self.versions
        if added is not None:
            response = await self.worker.send(
                add_partitions_to_txn.API, added, v3_and_below_transactional_id="shop",
                v3_and_below_producer_id=self.id, v3_and_below_producer_epoch=self.epoch,
                v3_and_below_topics=[AddedTopic("orders", [0])],
            )  # fmt: skip
            assert response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code == 0
        batch = a_batch(
            *values, producer_id=self.id, producer_epoch=self.epoch, base_sequence=self.sequence, transactional=True
        )
        self.sequence += len(values)
        response = await self.worker.send(
            produce.API, produced, transactional_id="shop", acks=-1, timeout_ms=1_000,
            topic_data=[ProduceTopic(name="orders", partition_data=[ProducePart(0, batch)])],
        )  # fmt: skip
        return int(only(response, "responses").partition_responses[0].error_code)

    async def end(self, *, commit: bool) -> int:
        _, _, ended = self.versions
        response = await self.worker.send(
            end_txn.API, ended, transactional_id="shop", producer_id=self.id, producer_epoch=self.epoch,
            committed=commit,
        )  # fmt: skip
        if ended >= 5 and not response.error_code:
            self.id, self.epoch, self.sequence = response.producer_id, response.producer_epoch, 0
        return int(response.error_code)


async def read(worker: DirectWorker, offset: int = 0, isolation: int = 1, wait_ms: int = 0) -> Any:
    part = FetchPart(0, fetch_offset=offset, partition_max_bytes=1 << 20)
    response = await worker.send(
        fetch.API, 12, replica_id=-1, max_wait_ms=wait_ms, min_bytes=int(wait_ms > 0), max_bytes=1 << 20,
        isolation_level=isolation, session_id=0, session_epoch=-1,
        topics=[FetchTopic(topic="orders", partitions=[part])],
    )  # fmt: skip
    [result] = only(response, "responses").partitions
    return result


def values(result: Any) -> list[bytes]:
    """The records that a consumer with read_committed returns: it skips markers and aborted transactions."""
    found, data = [], bytes(result.records)
    aborted = {each.producer_id: each.first_offset for each in result.aborted_transactions or ()}
    while data:
        header = read_header(data)
        skipped = header.transactional and aborted.get(header.producer_id, 1 << 60) <= header.base_offset
        if header.control and skipped:
            del aborted[header.producer_id]
        elif not (header.control or skipped):
            found += [each.value for each in iter_records(data[: header.nbytes])]
        data = data[header.nbytes :]
    return found


@pytest.mark.parametrize("versions", [OLD, NEW], ids=["first protocol", "second protocol"])
async def test_a_commit_of_many_partitions_does_not_wait_for_the_markers_but_consumers_do(
    worker: DirectWorker, versions: tuple[int, int | None, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbroker.engine.transactions.transactions.ANSWER_S", 30.0)
    markers: Any = worker.engine.transactions._markers
    write, may_write = markers.write, asyncio.Event()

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
    reading, writing = asyncio.create_task(read(worker, wait_ms=10_000)), asyncio.create_task(writer.write(b"coffee"))
    assert await still_waits(reading, worker.engine.announcements), "the consumer waits for the marker"
    assert not writing.done(), "so does the next transaction"
    may_write.set()
    assert values(await asyncio.wait_for(reading, 5)) == [b"tea"]
    assert await asyncio.wait_for(writing, 5) == 0
    monkeypatch.setattr(end_txn, "AWAITED_MAX", 1)
    may_write.clear()
    ending = asyncio.create_task(writer.end(commit=True))
    await asyncio.sleep(0.2)
    assert not ending.done(), "a commit of few partitions waits"
    may_write.set()
    assert await asyncio.wait_for(ending, 5) == 0
    assert values(await read(worker)) == [b"tea", b"coffee"]


@pytest.mark.parametrize("versions", [OLD, NEW], ids=["first protocol", "second protocol"])
async def test_consumers_see_transactions_that_are_committed(
    worker: DirectWorker, versions: tuple[int, int | None, int]
) -> None:
    await worker.topic()
    writer = Writer(worker, versions)
    await writer.begin()
    assert await writer.write(b"tea") == 0
    result = await read(worker)
    assert (values(result), result.last_stable_offset, result.high_watermark) == ([], 0, 1)
    assert values(await read(worker, isolation=0)) == [b"tea"]
    assert await writer.end(commit=True) == 0
    result = await read(worker)
    assert (values(result), result.last_stable_offset, result.high_watermark) == ([b"tea"], 2, 2)
    assert await writer.write(b"coffee") == 0
    assert await writer.end(commit=False) == 0
    assert await writer.write(b"milk", b"sugar") == 0
    assert await writer.end(commit=True) == 0
    result = await read(worker)
    assert values(result) == [b"tea", b"milk", b"sugar"]
    assert [each.first_offset for each in result.aborted_transactions] == [2]
    assert await writer.end(commit=False) == (0 if versions is NEW else ErrorCode.INVALID_TXN_STATE)
