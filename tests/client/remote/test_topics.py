"""Changes of topics by another process, with Kafka's protocol and, for comparison, on Redis."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import pytest

from redbroker import Connection, Consumer, Producer, RedBroker
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.errors import DeliveryError
from redbroker.client.remote.brokers import Brokers
from redbroker.client.remote.topics import FORGET_S, LIST_INTERVAL_S
from tests.support.reading import reader, values
from tests.support.remote_engines import redirect
from tests.support.servers import Server

pytestmark = pytest.mark.slow


ALL_TOPICS = "*"


def record_requested_topics(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Return a set that gets the name of each topic whose metadata is requested, and `ALL_TOPICS` for the list."""
    names: set[str] = set()
    load_metadata = Brokers.load_metadata

    async def record(brokers: Brokers, **fields: Any) -> Any:
        if fields["topics"] is None:
            names.add(ALL_TOPICS)
        else:
            names.update(topic["name"] for topic in fields["topics"])
        return await load_metadata(brokers, **fields)

    monkeypatch.setattr(Brokers, "load_metadata", record)
    return names


@pytest.mark.virtual_time
@pytest.mark.parametrize("through_worker", [False, True])
async def test_a_send_finds_a_partition_that_another_process_has_just_added(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, through_worker: bool
) -> None:
    async with Connection(valkey.url) as other:
        await other.engine.topics.create("orders", 1)
        if through_worker:
            redirect(monkeypatch, valkey, None)
        async with Connection(valkey.url) as connection, Producer(connection) as producer:
            await producer.send("orders", b"0")
            await asyncio.sleep(1)
            monkeypatch.setattr(connection.engine.topics, "changed", lambda: None)  # no notification has arrived yet
            await other.engine.topics.grow("orders", 2)
            sent = await asyncio.gather(*(producer.send("orders", b"1", partition=1) for _ in range(3)))
            assert [(record.partition, record.offset) for record in sent] == [(1, 0), (1, 1), (1, 2)]
            with pytest.raises(DeliveryError, match="partitions 0 to 1, not 2"):
                await producer.send("orders", b"2", partition=2)
            await other.engine.topics.grow("orders", 8)
            await asyncio.sleep(connection.settings.metadata_refresh_ms / 1000 + 1)
            sent = [await producer.send("orders", b"3", key=b"%d" % number) for number in range(50)]
            assert {record.partition for record in sent} == set(range(8))


@pytest.mark.virtual_time
async def test_a_producer_requests_only_its_own_topics(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Connection(valkey.url) as other:
        await other.engine.topics.create("orders", 1)
        await other.engine.topics.create("invoices", 1)
        redirect(monkeypatch, valkey, None)
        requested = record_requested_topics(monkeypatch)
        async with Producer(valkey.url, preload_topics=False) as producer:
            await producer.send("orders", b"first")
            await asyncio.sleep(LIST_INTERVAL_S + 10.1)  # not at a tick: after a poll, the worker pauses briefly
            await other.engine.topics.grow("orders", 2)
            await producer.send("orders", b"to a new partition", partition=1)
            await other.engine.topics.delete("orders")
            await other.engine.topics.create("orders", 2)
            sent = await producer.send("orders", b"to a new topic", partition=1)
    assert sent.offset == 0
    assert requested == {"orders"}


@pytest.mark.virtual_time
async def test_send_nowait_raises_for_an_invalid_first_record(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Connection(valkey.url) as other:
        await other.engine.topics.create("orders", 1)
        redirect(monkeypatch, valkey, None)
        async with Producer(valkey.url) as producer:
            with pytest.raises(DeliveryError, match="MESSAGE_TOO_LARGE"):
                producer.send_nowait("orders", b"x" * 2_000_000)


@pytest.mark.virtual_time
async def test_a_deleted_topic_is_requested_only_while_a_client_waits_for_it(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Connection(valkey.url) as other:
        redirect(monkeypatch, valkey, None)
        requested = record_requested_topics(monkeypatch)
        async with Connection(valkey.url) as connection, Producer(connection) as producer:
            for name in ("gone", "awaited"):
                await producer.send(name, b"old")
            async with Consumer("awaited", storage=connection) as consumer:
                for name in ("gone", "awaited"):
                    await other.engine.topics.delete(name)
                await asyncio.sleep(FORGET_S + 30)
                requested.clear()
                await asyncio.sleep(10)
                assert requested - {ALL_TOPICS} == {"awaited"}
                await other.engine.topics.create("awaited", 1)
                await asyncio.sleep(connection.settings.metadata_refresh_ms / 1000 + 1)
                assert len(consumer.assignment()) == 1
            assert (await producer.send("gone", b"new")).offset == 0


@pytest.mark.virtual_time
@pytest.mark.parametrize("opens_in_outage", [False, True])
async def test_a_consumer_knows_which_topics_are_older_than_its_subscription(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, opens_in_outage: bool
) -> None:
    async def fail(brokers: Brokers, **fields: Any) -> Any:
        raise KafkaError(ErrorCode.NETWORK_EXCEPTION, "No broker responds.")

    async with Producer(valkey.url) as producer:
        await producer.send("old", b"before the subscription")
        redirect(monkeypatch, valkey, None)
        async with Connection(valkey.url) as connection, AsyncExitStack() as stack:
            consumer = Consumer("old", "new", storage=connection, auto_offset_reset="latest")
            with monkeypatch.context() as outage:
                if opens_in_outage:
                    outage.setattr(Brokers, "load_metadata", fail)
                await stack.enter_async_context(consumer)
            await asyncio.sleep(10)
            await producer.send("new", b"in a newer topic")
            await asyncio.sleep(10)
            records = await consumer.getmany(10, 1_000)
    assert [record.value for record in records] == [b"in a newer topic"]


@pytest.mark.virtual_time
async def test_the_results_of_a_batch_share_the_creation_of_their_topic(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With requests for each result, the first batch would take longer than `drain_s` allows in a rebalance."""
    redirect(monkeypatch, valkey, None)
    request_count = 0
    load_metadata = Brokers.load_metadata

    async def count(brokers: Brokers, **fields: Any) -> Any:
        nonlocal request_count
        if fields["topics"] == [{"name": "results"}]:
            request_count += 1
        return await load_metadata(brokers, **fields)

    monkeypatch.setattr(Brokers, "load_metadata", count)
    app = RedBroker(valkey.url)
    orders = app.topic("orders", value=int, partitions=1)

    @orders.subscribe(group="g", batch=100, batch_wait="1m", to="results", exactly_once=True)
    async def forward(numbers: list[int]) -> list[int]:
        return numbers

    async with app:
        await asyncio.gather(*map(orders.send, range(100)))
        await asyncio.sleep(5)
        assert 0 < request_count <= 4
        async with reader(app.connection, "results") as results:
            assert list(map(int, await values(results, 100))) == list(range(100))
