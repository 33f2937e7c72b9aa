"""Consumers and transactions: what `isolation_level` returns, and how positions move past markers."""

import asyncio
import time
from collections.abc import AsyncIterator

import pytest

from redbroker import Connection
from redbroker.app.testing.app_test import MemoryConnection
from redbroker.client.clock import ManualClock
from redbroker.client.consumer.aborted import hide_aborted
from redbroker.engine.log.log import StoredBatch
from redbroker.engine.log.reading import AbortedTransaction
from redbroker.wire.markers import build_marker_batch
from redbroker.wire.records import Record, build_batch, read_header
from tests.support.reading import FIRST, append, orders, reader, values
from tests.support.repetitions import quick_and_long
from tests.support.transactions import begun
from tests.support.waiting import until


def visible(*batches: tuple[int, bytes], aborted: list[tuple[int, int]]) -> list[int]:
    """The offsets whose records are returned. A batch is (producer id, value); without a value, it is a marker."""
    stored = []
    for offset, (producer_id, value) in enumerate(batches):
        if value:
            batch = build_batch([Record(0, 1, None, value)], producer_id=producer_id, transactional=producer_id > 0)
        else:
            batch = build_marker_batch(producer_id, 0, commits=False, now_ms=1)
        stored.append(StoredBatch(batch, offset, offset + 1, 1))
    found = hide_aborted(stored, [AbortedTransaction(*each, -1, -1) for each in aborted])
    assert [each.next_offset for each in found] == list(range(1, len(batches) + 1))
    return [each.base_offset for each in found if not read_header(each.batch).control]


def test_an_aborted_transaction_ends_with_the_next_marker_of_its_producer() -> None:
    one = (1, b"x")
    two = (2, b"x")
    plain = (-1, b"x")
    marker_of_one = (1, b"")
    marker_of_two = (2, b"")
    assert visible(one, two, plain, marker_of_one, one, marker_of_two, aborted=[(1, 0)]) == [1, 2, 4]
    assert visible(one, marker_of_one, one, two, marker_of_one, one, aborted=[(1, 2)]) == [0, 3, 5]
    assert visible(one, two, marker_of_one, marker_of_two, one, two, aborted=[(1, 0), (2, 1)]) == [4, 5]
    assert visible(one, one, marker_of_one, one, marker_of_one, one, aborted=[(1, 0), (1, 3)]) == [5]


@pytest.fixture(params=["valkey", "memory"])
async def connection(request: pytest.FixtureRequest, connection: Connection) -> AsyncIterator[Connection]:
    """Also the engine of `app.test()`: few other tests abort a transaction there."""
    if request.param == "valkey":
        yield connection
    else:
        async with MemoryConnection(ManualClock(), connection.settings) as in_memory:
            yield in_memory


@pytest.mark.virtual_time
async def test_aborted_records_are_never_returned_and_open_ones_only_after_the_commit(connection: Connection) -> None:
    topic = await orders(connection, b"a")
    writer = await begun(connection)
    other = await begun(connection, "other")
    async with reader(connection, "orders", group_id="g", auto_commit_interval_ms=10) as consumer:
        assert await values(consumer, 1) == [b"a"]
        await writer.write(topic, 0, b"wrong", b"wrong")
        await append(connection, topic, b"b")
        assert await consumer.getmany(timeout_ms=50) == []
        health = consumer.health()
        assert (health.lag_records, await consumer.end_offsets()) == (0, {FIRST: 1})  # it waits, and is not stuck
        waiting = asyncio.create_task(values(consumer, 2))
        await other.write(topic, 0, b"c", b"d")
        await writer.end(commit=False)
        await writer.write(topic, 0, b"e")
        await asyncio.sleep(0.05)
        began_s = time.monotonic()
        await other.end(commit=True)
        assert await waiting == [b"b", b"c"]
        assert time.monotonic() - began_s < 1  # the marker ends the wait
        assert await values(consumer, 1) == [b"d"]
        await writer.end(commit=True)
        assert await values(consumer, 1) == [b"e"]
        assert await consumer.getmany(timeout_ms=50) == []
        [end] = (await consumer.end_offsets()).values()
        assert await consumer.position(FIRST) == end == 10  # 7 records and 3 markers
        assert consumer.health().lag_records == 0
        await until(lambda: consumer._partitions[FIRST].committed == end)


async def test_read_uncommitted_returns_all_records_at_once(connection: Connection) -> None:
    topic = await orders(connection)
    writer = await begun(connection)
    async with reader(connection, "orders", config={"isolation.level": "read_uncommitted"}) as consumer:
        await writer.write(topic, 0, b"a")
        assert await values(consumer, 1) == [b"a"]
        await writer.end(commit=False)
        await writer.write(topic, 0, b"b")
        assert await values(consumer, 1) == [b"b"]


async def test_a_new_consumer_at_the_end_gets_the_transactions_that_are_open(connection: Connection) -> None:
    topic = await orders(connection, b"old")
    writer = await begun(connection)
    await writer.write(topic, 0, b"a")
    async with reader(connection, "orders", auto_offset_reset="latest") as consumer:
        assert await consumer.position(FIRST) == 1
        await writer.end(commit=True)
        assert await values(consumer, 1) == [b"a"]


@pytest.mark.parametrize("commits", quick_and_long(7, 20))
async def test_many_aborted_transactions_between_committed_ones(connection: Connection, commits: int) -> None:
    topic = await orders(connection)
    writer = await begun(connection)
    expected = []
    for number in range(3 * commits):
        await writer.write(topic, 0, b"%d" % number)
        await writer.end(commit=number % 3 == 0)
        expected += [b"%d" % number] if number % 3 == 0 else []
    async with reader(connection, "orders", max_partition_fetch_bytes=500) as consumer:
        assert await values(consumer, commits) == expected
        assert await consumer.getmany(timeout_ms=20) == []
        assert await consumer.position(FIRST) == 6 * commits


def test_a_damaged_batch_and_one_outside_of_the_transaction_are_not_hidden() -> None:
    outside = build_batch([Record(0, 1, None, b"x")], producer_id=1)
    stored = [StoredBatch(b"damaged", 1, 2, 1), StoredBatch(outside, 2, 3, 1)]
    assert hide_aborted(stored, [AbortedTransaction(1, 0, -1, -1)]) == stored
