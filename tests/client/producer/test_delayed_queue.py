"""Delayed events, from `send` to a consumer: straight on Redis, and through a worker."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import uuid4

import pytest
from opentelemetry import trace

from redbroker import Connection, Consumer, Producer, blocking
from redbroker.base.durations import StartTime
from redbroker.base.errors import ErrorCode, KafkaError, NotStoredError
from redbroker.client.errors import BufferFullError, DeliveryError, ProducerRecord
from redbroker.client.producer.delayed_queue import EVENTS_PER_CALL_MAX
from redbroker.wire.partitioner import choose_partition
from tests.support.closing_proxy import ClosingProxy
from tests.support.clusters import Cluster
from tests.support.delayed_events import count_waiting
from tests.support.failures import configured
from tests.support.gates import Gate
from tests.support.reading import reader, records, values
from tests.support.servers import Server
from tests.support.whole_log import read_all
from tests.support.worker_process import WorkerProcess

LOST = KafkaError(ErrorCode.NETWORK_EXCEPTION, "The response was lost.")
FULL = KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, "Redis is full.")


class Shop:
    """A topic of its own, on a Redis with a worker. `url` is one of the two, and `direct` is connected to Redis."""

    def __init__(self, url: str, port: int, direct: Connection) -> None:
        self.url = url
        self.port = port
        self.direct = direct
        self.topic = uuid4().hex

    async def create(self, partitions: int = 1, configs: dict[str, str] | None = None) -> None:
        await self.direct.engine.topics.create(self.topic, partitions, configs or {})

    async def read(self, count: int) -> list[Any]:
        async with reader(self.direct, self.topic) as consumer:
            return await records(consumer, count)

    async def read_until_now(self) -> list[bytes]:
        """Return the values of all events that are due by now, in a topic with one partition."""
        async with Producer(self.direct) as producer, reader(self.direct, self.topic) as consumer:
            await producer.send(self.topic, b"last", key=b"last", delay="100ms")
            found: list[bytes] = []
            while b"last" not in found:
                found += await values(consumer, 1)
        return found[:-1]


@pytest.fixture(scope="module")
def servers() -> Iterator[tuple[Server, int]]:
    with Server() as storage, WorkerProcess(storage.url) as worker:
        yield storage, worker.wait_ready()


@pytest.fixture(params=["redis", "kafka"])
async def shop(request: pytest.FixtureRequest, servers: tuple[Server, int]) -> AsyncIterator[Shop]:
    storage, port = servers
    url = storage.url if request.param == "redis" else f"kafka://127.0.0.1:{port}"
    async with Connection(storage.url) as direct:
        yield Shop(url, port, direct)


def spoil_calls(monkeypatch: pytest.MonkeyPatch, producer: Producer, *errors: KafkaError | None) -> list[int]:
    """End the producer's next calls with these errors. Only LOST comes after the store. Return their sizes."""
    delayed_events = producer._engine.delayed_events
    store = delayed_events.store
    remaining_errors = list(errors)
    sizes: list[int] = []

    async def store_or_fail(topic: Any, partition: int, events: Any, **fields: Any) -> None:
        sizes.append(len(events))
        error = remaining_errors.pop(0) if remaining_errors else None
        if error is None or error is LOST:
            await store(topic, partition, events, **fields)
        if error is not None:
            raise error

    monkeypatch.setattr(delayed_events, "store", store_or_fail)
    return sizes


def now_ms() -> int:
    return time.time_ns() // 1_000_000


async def test_an_event_comes_at_its_time_behind_the_earlier_records_of_its_key(shop: Shop) -> None:
    await shop.create(partitions=3)
    async with Producer(shop.url) as producer:
        sent_ms = now_ms()
        sent = await producer.send(shop.topic, b"overdue", key=b"anna", headers={"kind": "deadline"}, delay="700ms")
        await producer.send(shop.topic, b"paid", key=b"anna")
    paid, overdue = await shop.read(2)
    assert now_ms() >= sent_ms + 700
    assert (sent.partition, sent.offset) == (choose_partition(b"anna", 3), -1)
    assert (paid.value, overdue.value, overdue.key) == (b"paid", b"overdue", b"anna")
    assert (overdue.partition, list(overdue.headers)) == (sent.partition, [("kind", b"deadline")])
    assert sent_ms + 700 <= sent.timestamp_ms <= overdue.timestamp_ms <= now_ms()


@pytest.mark.parametrize("timestamp_type", ["CreateTime", "LogAppendTime"])
async def test_the_timestamp_is_the_due_time_or_the_present(shop: Shop, timestamp_type: str) -> None:
    limits = {"message.timestamp.after.max.ms": "1", "message.timestamp.before.max.ms": "1000"}
    await shop.create(configs=limits | {"message.timestamp.type": timestamp_type})
    async with Producer(shop.url) as producer:
        sent_ms = now_ms()
        await producer.send(shop.topic, b"past", at=datetime(2001, 1, 1, tzinfo=UTC))
        await producer.send(shop.topic, b"never", at=datetime.max.replace(tzinfo=UTC))
        sent = await producer.send(shop.topic, b"soon", at=datetime.now(UTC) + timedelta(seconds=0.7))
    past, soon = await shop.read(2)
    assert (past.value, soon.value) == (b"past", b"soon")
    assert sent_ms <= past.timestamp_ms <= soon.timestamp_ms == sent.timestamp_ms


async def test_a_delay_of_zero_sends_an_ordinary_record(connection: Connection) -> None:
    async with Producer(connection) as producer:
        sent = await producer.send("orders", b"now", delay=0)
    assert sent.offset == 0


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"delay": -1}, "minimum"),
        ({"delay": "15"}, "no unit"),
        ({"at": datetime(2030, 1, 1)}, "no time zone"),
        ({"delay": "1s", "at": datetime(2030, 1, 1, tzinfo=UTC)}, "cannot be combined"),
        ({"delay": "1s", "timestamp_ms": 5}, "remove timestamp_ms"),
    ],
)
async def test_a_wrong_time_is_refused(connection: Connection, arguments: dict[str, Any], message: str) -> None:
    async with Producer(connection) as producer:
        with pytest.raises(ValueError, match=message):
            await producer.send("orders", b"x", **arguments)
        async with producer.transaction() as transaction:
            with pytest.raises(ValueError, match=message):
                transaction.send("orders", b"x", **arguments)


async def test_the_topic_rejects_an_event_as_it_rejects_a_record(shop: Shop) -> None:
    await shop.create(configs={"cleanup.policy": "compact", "max.message.bytes": "2000"})
    async with Producer(shop.url) as producer:
        with pytest.raises(DeliveryError, match="need a key") as no_key:
            await producer.send(shop.topic, b"x", delay="1ms")
        with pytest.raises(DeliveryError, match=r"max\.message\.bytes"):
            await producer.send(shop.topic, bytes(3_000), key=b"k", delay="1ms")
        with pytest.raises(DeliveryError, match="partition"):
            await producer.send(shop.topic, b"x", key=b"k", partition=1, delay="1ms")
        await producer.send(shop.topic, bytes(1_500), key=b"k", delay="1ms")
    assert no_key.value.record.value == b"x"
    assert await shop.read_until_now() == [bytes(1_500)]


async def test_the_first_event_creates_its_topic_and_is_not_sent_early(shop: Shop) -> None:
    async with Producer(shop.url, partitioner=lambda topic, key, count: 0, acks=0) as producer:
        await producer.send(shop.topic, b"later", delay="1h")
        await producer.send(shop.topic, b"now")
    [record] = await shop.read(1)
    assert (record.value, record.offset) == (b"now", 0)


async def test_many_events_share_bounded_calls_and_are_stored_once_in_order(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.create()
    numbers = [b"%d" % number for number in range(1_200)]
    at = datetime.now(UTC)
    too_large = KafkaError(ErrorCode.MESSAGE_TOO_LARGE, "The limit was lowered.")
    async with Producer(shop.url, retry_backoff_ms=1) as producer:
        sizes = spoil_calls(monkeypatch, producer, LOST, FULL, too_large, None, None, LOST)
        await asyncio.gather(*(producer.send(shop.topic, number, at=at) for number in numbers))
        assert producer.counts() == ({shop.topic: 1_200}, {})
    full = EVENTS_PER_CALL_MAX
    assert sizes == [full, full, full, full // 2, full // 2, full, full, 200]
    assert await shop.read_until_now() == numbers


async def test_an_event_that_is_refused_for_too_long_fails_with_its_record(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.create()
    async with Producer(shop.url, delivery_timeout_ms=1_000) as producer:
        with monkeypatch.context() as patch:
            spoil_calls(patch, producer, *[FULL] * 100)
            with pytest.raises(DeliveryError, match="Redis is full") as failure:
                await producer.send(shop.topic, b"refused", key=b"k", delay="1ms")
        await producer.send(shop.topic, b"next", delay="1ms")
        assert producer.counts() == ({shop.topic: 1}, {shop.topic: 1})
    assert failure.value.record[:3] == (shop.topic, b"refused", b"k")
    assert await shop.read_until_now() == [b"next"]


async def test_an_event_that_a_full_redis_refuses_can_be_given_up(valkey: Server, connection: Connection) -> None:
    shop = Shop(valkey.url, port=0, direct=connection)
    await shop.create()
    async with Producer(connection, retry_backoff_max_ms=100) as producer:
        await producer.send(shop.topic, b"before", delay="1ms")
        with configured(valkey, "maxmemory", "1"):
            waiting = asyncio.create_task(producer.send(shop.topic, b"waits", delay="1ms"))
            record = ProducerRecord(shop.topic, b"given up")
            delivery = await producer._queue(record, StartTime(delay_ms=1))
            with pytest.raises(DeliveryError) as failure:
                await producer._wait_unless_refused(delivery, 50, lambda: True)
        await waiting
    assert isinstance(failure.value.__cause__, NotStoredError)
    assert await shop.read_until_now() == [b"before", b"waits"]


async def test_a_cancelled_send_takes_buffer_space_and_is_stored_by_close(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.create()
    async with Producer(shop.url, buffer_bytes=1_024, max_block_ms=50) as producer:
        gate = Gate(monkeypatch, producer._engine.delayed_events, "store")
        sending = asyncio.create_task(producer.send(shop.topic, bytes(600), delay="1ms"))
        await gate.is_reached.wait()
        sending.cancel()
        with pytest.raises(BufferFullError):
            await producer.send(shop.topic, bytes(601), delay="1ms")
        with pytest.raises(KafkaError, match="1 records are not stored"):
            await producer.flush("10ms")
        gate.is_open.set()
    assert await shop.read_until_now() == [bytes(600)]


async def test_a_kafka_client_reads_only_the_events_of_committed_transactions(shop: Shop) -> None:
    await shop.create()
    async with Producer(shop.url) as producer:
        async with producer.transaction() as transaction:
            transaction.send(shop.topic, b"alone", delay="1ms")
        with pytest.raises(ZeroDivisionError):
            async with producer.transaction() as transaction:
                await transaction.send(shop.topic, b"aborted", delay="1ms")
                raise ZeroDivisionError
        async with producer.transaction() as transaction:
            await transaction.send(shop.topic, b"deadline", key=b"k", headers={"a": "b"}, delay="300ms")
            transaction.send(shop.topic, b"order")
    await shop.read(3)
    whole_log = await asyncio.to_thread(read_all, shop.port, shop.topic)
    found = [record[2:] for record in whole_log.records[shop.topic, 0]]
    assert sorted(found[:2], key=str) == [(None, b"alone", None), (None, b"order", None)]
    assert found[2:] == [(b"k", b"deadline", [("a", b"b")])]
    assert b"aborted" not in await shop.read_until_now()


@pytest.mark.parametrize("is_under_way", [False, True])
async def test_an_event_of_an_aborted_transaction_does_not_enter_the_next_one(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, is_under_way: bool
) -> None:
    await shop.create()
    async with Producer(shop.url) as producer:
        gate = Gate(monkeypatch, producer._engine.delayed_events, "store")
        with pytest.raises(ZeroDivisionError):
            async with producer.transaction() as transaction:
                transaction.send(shop.topic, b"aborted", delay="1ms")
                await (gate.is_reached.wait() if is_under_way else asyncio.sleep(0))
                raise ZeroDivisionError
        async with producer.transaction() as transaction:
            await transaction.send(shop.topic, b"record")
            gate.is_open.set()
            transaction.send(shop.topic, b"event", delay="1ms")
    assert await shop.read_until_now() == [b"record", b"event"]


async def test_a_fenced_producer_stores_no_event(shop: Shop) -> None:
    await shop.create()
    async with (
        Producer(shop.url, transactional_id=shop.topic) as old,
        Producer(shop.url, transactional_id=shop.topic) as new,
    ):
        with pytest.raises(KafkaError, match="Another producer"):
            async with old.transaction() as fenced:
                await fenced.send(shop.topic, b"before", delay="1ms")
                async with new.transaction() as transaction:
                    transaction.send(shop.topic, b"new", delay="1ms")
                fenced.send(shop.topic, b"after", delay="1ms")
    assert await shop.read_until_now() == [b"new"]


async def test_a_repeated_transaction_of_a_consumer_stores_its_event_once(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.create()
    source = f"{shop.topic}.in"
    await shop.direct.engine.topics.create(source, 1)
    timed_out = KafkaError(ErrorCode.INVALID_TXN_STATE, "The transaction has timed out.")
    async with (
        Producer(shop.url, retry_backoff_ms=1) as producer,
        Consumer(source, storage=shop.url, group_id=source, auto_offset_reset="earliest") as consumer,
    ):
        await producer.send(source, b"order")
        sizes = spoil_calls(monkeypatch, producer, LOST, timed_out)
        async for work in consumer.transactions(producer):
            work.send(shop.topic, b"deadline", delay="1ms")
            await work.commit()
            break
    assert sizes == [1, 1, 1]
    assert await shop.read_until_now() == [b"deadline"]


async def test_the_blocking_producer_sends_events(shop: Shop) -> None:
    await shop.create()

    def send() -> None:
        with blocking.Producer(shop.url) as producer:
            assert producer.send(shop.topic, b"send", delay="1ms").offset == -1
            assert producer.send_nowait(shop.topic, b"nowait", delay="1ms").result().offset == -1
            with producer.transaction() as transaction:
                transaction.send(shop.topic, b"later", delay="1h")
                transaction.send(shop.topic, b"transaction", delay="1ms")

    await asyncio.to_thread(send)
    assert await shop.read_until_now() == [b"send", b"nowait", b"transaction"]


async def test_an_event_is_stored_once_if_the_reply_of_redis_is_lost(valkey: Server, connection: Connection) -> None:
    topic = await connection.engine.topics.create("orders", 1)
    with ClosingProxy(valkey.port) as proxy:
        async with Producer(f"redis://127.0.0.1:{proxy.port}") as producer:
            await asyncio.gather(*(producer.send("orders", b"first", delay="1h") for _ in range(4_321)))
            proxy.lose_next = b":4321\r\n"  # the reply has the number of the call before
            await producer.send("orders", b"second", delay="1h")
            assert proxy.lose_next is None
            await producer.send("orders", b"third", delay="1h")
    assert await count_waiting(connection.engine, topic) == 4_323


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_an_event_has_the_trace_of_its_sender(shop: Shop, in_transaction: bool) -> None:
    await shop.create()
    span = trace.NonRecordingSpan(trace.SpanContext(0xABCDEF, 2, is_remote=False))
    async with Producer(shop.url) as producer:
        with trace.use_span(span):
            if in_transaction:
                async with producer.transaction() as transaction:
                    transaction.send(shop.topic, b"overdue", delay="10ms")
            else:
                await producer.send(shop.topic, b"overdue", delay="10ms")
    [record] = await shop.read(1)
    assert b"abcdef-" in dict(record.headers)["traceparent"]


@pytest.mark.long
async def test_events_reach_all_masters_of_a_redis_cluster(cluster: Cluster) -> None:
    numbers = [b"%03d" % number for number in range(200)]
    async with Connection(cluster.url) as connection, Producer(connection) as producer:
        await connection.engine.topics.create("orders", 12)
        await asyncio.gather(*(producer.send("orders", number, key=number, delay="200ms") for number in numbers[:100]))
        async with producer.transaction() as transaction:
            for number in numbers[100:]:
                transaction.send("orders", number, key=number, delay="200ms")
        async with reader(connection, "orders") as consumer:
            assert sorted(await values(consumer, 200)) == numbers
