"""A login that may not see the configs of a topic: the broker rejects whole batches, and only the culprits fail."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker import BatchContext, Connection, Consumer, Context, Producer, RedBroker, Retry, TopicPartition
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.errors import DeliveryError
from redbroker.client.remote.topics import RemoteTopics, TopicConfigs
from redbroker.engine.metadata.topic import HIDDEN_CONFIGS
from tests.support.remote_engines import redirect
from tests.support.repetitions import long_seeds, quick_and_long
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

LIMIT = 2_000
TOO_LARGE = 3_000


@pytest.fixture
async def connection(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Connection]:
    """Its topic `invoices` needs keys, and has a limit. The client knows of neither."""
    read_configs = RemoteTopics._read_configs

    async def hide(topics: RemoteTopics, names: Any) -> dict[str, TopicConfigs]:
        hidden = dict.fromkeys(["invoices", "letters"], TopicConfigs({}, HIDDEN_CONFIGS))
        return await read_configs(topics, names) | hidden

    monkeypatch.setattr(RemoteTopics, "_read_configs", hide)
    redirect(monkeypatch, valkey, None)
    async with Connection(valkey.url) as connection:
        await connection.engine.topics.create("invoices", 1, {"max.message.bytes": LIMIT, "cleanup.policy": "compact"})
        await connection.engine.topics.create("orders", 1)
        yield connection


async def read_all(connection: Connection, topic: str) -> list[Any]:
    records = []
    async with Consumer(topic, storage=connection, auto_offset_reset="earliest") as consumer:
        while polled := await consumer.getmany(timeout_ms=2_000):
            records += polled
    return records


async def read_keys(connection: Connection, topic: str) -> list[int]:
    return [int(record.key) for record in await read_all(connection, topic)]


def draw_sizes(seed: int, count: int) -> list[int]:
    draws = random.Random(seed)
    return [*draws.choices([1, 400, 1_500, TOO_LARGE], weights=[8, 4, 2, 2], k=count - 2), TOO_LARGE, 1]


@pytest.mark.parametrize("seeds", quick_and_long(range(4), long_seeds(0, 40)))
async def test_each_record_is_stored_once_and_in_order_unless_it_is_rejected_alone(
    connection: Connection, seeds: range
) -> None:
    expected = []
    for seed in seeds:
        draws = random.Random(seed)
        sends = []
        async with Producer(connection, batch_bytes=draws.choice([5_000, 200_000])) as producer:
            for number, size in enumerate(draw_sizes(seed, 60)):
                key = None if draws.random() < 0.1 else b"%d" % number
                fields = {"key": key, "headers": (("n", b"%d" % number),), "timestamp_ms": 2_000_000_000 + number}
                value = draws.randbytes(size)
                sends.append((producer.send_nowait("invoices", value, **fields), value, fields))
                if draws.random() < 0.1:
                    await asyncio.sleep(0)
            is_any_rejected = any(len(value) == TOO_LARGE or fields["key"] is None for _, value, fields in sends)
            with pytest.raises(DeliveryError) if is_any_rejected else contextlib.nullcontext():
                await producer.flush()
            assert producer._pool.free == producer._pool.size
        for delivery, value, fields in sends:
            if len(value) == TOO_LARGE or fields["key"] is None:
                error = delivery.exception()
                assert error.code is (ErrorCode.MESSAGE_TOO_LARGE if len(value) > LIMIT else ErrorCode.INVALID_RECORD)
                assert (error.record.value, error.record.key) == (value, fields["key"])
            else:
                assert delivery.result()[2:] == (len(expected), fields["timestamp_ms"])
                expected.append((value, fields["key"], list(fields["headers"]), fields["timestamp_ms"]))
    stored = await read_all(connection, "invoices")
    assert [(record.value, record.key, list(record.headers), record.timestamp_ms) for record in stored] == expected


async def test_later_batches_are_not_too_large_again(connection: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    draws = random.Random(1)
    async with Producer(connection) as producer:
        await asyncio.gather(*(producer.send("invoices", draws.randbytes(100), key=b"1") for _ in range(200)))
        monkeypatch.delattr("redbroker.client.producer.batch.Batch.split")
        async with asyncio.timeout(10):
            await asyncio.gather(*(producer.send("invoices", draws.randbytes(100), key=b"1") for _ in range(200)))


async def test_a_transaction_splits_its_batches_and_fails_with_a_rejected_record(connection: Connection) -> None:
    draws = random.Random(1)
    async with Producer(connection) as producer:
        async with producer.transaction() as transaction:
            for number in range(50):
                transaction.send("invoices", draws.randbytes(400), key=b"%d" % number)
        sizes = [TOO_LARGE, 1, 1, TOO_LARGE, 1]
        with pytest.raises(KafkaError, match="MESSAGE_TOO_LARGE"):
            async with asyncio.timeout(10), producer.transaction() as transaction:
                deliveries = [transaction.send("invoices", draws.randbytes(size), key=b"0") for size in sizes]
    assert [delivery.exception() is not None for delivery in deliveries] == [size > LIMIT for size in sizes]
    assert await read_keys(connection, "invoices") == list(range(50))


def build_service(connection: Connection, **options: Any) -> RedBroker:
    """Each order is the size of its invoice. A small record in `receipts` is sent with it."""
    app = RedBroker(connection)
    orders = app.topic("orders", value=int)
    subscribe = orders.subscribe(group="billing", to="invoices", **options)

    async def bill(size: int, ctx: Context) -> bytes:
        await ctx.send("receipts", b"paid", key=ctx.key)
        return random.randbytes(size)

    async def bill_all(sizes: list[int], ctx: BatchContext) -> list[bytes]:
        for record in ctx.records:
            with record:
                await ctx.send("receipts", b"paid", key=record.key)
        return [random.randbytes(size) for size in sizes]

    subscribe(bill_all if "batch" in options else bill)
    return app


async def send_orders(connection: Connection, sizes: list[int]) -> None:
    async with Producer(connection) as producer:
        for number, size in enumerate(sizes):
            producer.send_nowait("orders", b"%d" % size, key=b"%d" % number)


async def get_committed_offset(connection: Connection) -> int:
    first = TopicPartition("orders", 0)
    return (await connection.engine.offsets.fetch("billing", [first]))[first].offset


@pytest.mark.parametrize("exactly_once", [False, True])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"batch": 7},
        {"parallel_by_key": 4},
        {"retry": Retry(attempts=2, backoff_s=0.1)},
        {"retry": Retry(attempts=2, backoff_s=0.1), "batch": 7},
        {"retry": Retry(attempts=2, backoff_s=0.1, keep_order=True)},
    ],
    ids=str,
)
async def test_a_rejected_result_fails_only_its_own_record(
    connection: Connection, exactly_once: bool, options: dict[str, Any]
) -> None:
    sizes = draw_sizes(seed=3, count=30)
    accepted = [number for number, size in enumerate(sizes) if size < LIMIT]
    rejected = [number for number, size in enumerate(sizes) if size > LIMIT]
    await send_orders(connection, sizes)
    async with build_service(connection, exactly_once=exactly_once, dlq="dead", **options) as app:
        await until(lambda: app.health()["subscriptions"][0]["dead"] == len(rejected), 30)
        await asyncio.sleep(1)
        assert app.health()["healthy"]
    assert sorted(await read_keys(connection, "invoices")) == accepted
    assert sorted(await read_keys(connection, "dead")) == rejected
    if exactly_once:
        assert sorted(await read_keys(connection, "receipts")) == accepted
    assert await get_committed_offset(connection) == len(sizes)


async def test_a_job_that_the_worker_rejects_has_no_status(connection: Connection) -> None:
    await connection.engine.topics.create("letters", 1, {"max.message.bytes": LIMIT})
    await send_orders(connection, [1, TOO_LARGE, 1])
    app = RedBroker(connection)
    letters = app.queue("letters", partitions=1)
    jobs = []

    @app.topic("orders", value=int).subscribe(group="billing", exactly_once=True, dlq="dead")
    async def bill(size: int) -> None:
        jobs.append(await letters.send(random.randbytes(size), result=True))

    async with app:
        await until(lambda: app.health()["subscriptions"][0]["dead"] == 1, 30)
        await asyncio.sleep(1)
        statuses = await asyncio.gather(*(job.status() for job in jobs))
    # The record is called once more, to find out whether the rejection lasts.
    assert [status and status.state for status in statuses] == ["waiting", None, "waiting", None]


REJECTED_JOBS: dict[str, dict[str, Any]] = {
    "headers": {"value": b"", "delay": "1ms", "headers": [("name", b"")] * 1_001},
    "size": {"value": bytes(TOO_LARGE), "delay": "1ms"},
}


def build_job_service(connection: Connection, fault: str, jobs_run: list[bytes], **options: Any) -> RedBroker:
    """Each order sends a delayed job with its key. For the order `TOO_LARGE`, it is one of `REJECTED_JOBS`."""
    app = RedBroker(connection)
    letters = app.queue("letters", partitions=1)
    subscribe = app.topic("orders", value=int).subscribe(group="billing", exactly_once=True, **options)

    @letters.worker
    async def post(value: bytes) -> None:
        jobs_run.append(value)

    async def send_jobs(size: int, key: bytes) -> None:
        if size != TOO_LARGE or fault == "headers":  # this fault is found at once, so the other job is discarded
            await letters.send(key, delay="1ms")
        if size == TOO_LARGE:
            await letters.send(**REJECTED_JOBS[fault])

    async def bill(size: int, ctx: Context) -> None:
        await send_jobs(size, ctx.key)

    async def bill_all(sizes: list[int], ctx: BatchContext) -> None:
        for size, record in zip(sizes, ctx.records, strict=True):
            with record:
                await send_jobs(size, record.key)

    subscribe(bill_all if "batch" in options else bill)
    return app


@pytest.mark.parametrize("fault", REJECTED_JOBS)
@pytest.mark.parametrize("options", [{}, {"batch": 4}, {"retry": Retry(attempts=2, backoff_s=0.1)}], ids=str)
async def test_a_rejected_job_fails_only_its_own_record(
    connection: Connection, fault: str, options: dict[str, Any]
) -> None:
    await connection.engine.topics.create("letters", 1, {"max.message.bytes": LIMIT})
    await send_orders(connection, [1, TOO_LARGE, TOO_LARGE, 1, 1, TOO_LARGE, 1])
    jobs_run: list[bytes] = []
    async with build_job_service(connection, fault, jobs_run, dlq="dead", **options) as app:
        await until(lambda: app.health()["subscriptions"][0]["dead"] == 3, 30)
        await asyncio.sleep(5)
        assert app.health()["healthy"]
    assert sorted(map(int, jobs_run)) == [0, 3, 4, 6]
    assert sorted(await read_keys(connection, "dead")) == [1, 2, 5]
    assert await get_committed_offset(connection) == 7


async def test_without_a_dead_letter_topic_a_record_waits_for_its_rejected_job(connection: Connection) -> None:
    await connection.engine.topics.create("letters", 1, {"max.message.bytes": LIMIT})
    await send_orders(connection, [1, 1, TOO_LARGE, 1])
    async with build_job_service(connection, "size", []) as app:
        await until(lambda: app.health()["subscriptions"][0]["retried"] > 1, 30)
    assert await get_committed_offset(connection) == 2


@pytest.mark.parametrize("options", [{}, {"batch": 2}], ids=str)
async def test_without_a_dead_letter_topic_a_record_waits_for_its_rejected_result(
    connection: Connection, options: dict[str, Any]
) -> None:
    await send_orders(connection, [1, 1, 1, TOO_LARGE, 1, TOO_LARGE])
    async with build_service(connection, exactly_once=True, **options) as app:
        await until(lambda: app.health()["subscriptions"][0]["retried"] > 2, 30)
    assert await get_committed_offset(connection) == 3
    assert sorted(await read_keys(connection, "invoices")) == [0, 1, 2, 4]


async def test_a_rejected_result_of_a_whole_batch_fails_only_the_record_that_causes_it(connection: Connection) -> None:
    await send_orders(connection, [1, 1, 1, TOO_LARGE, 1, 1])
    app = RedBroker(connection)

    @app.topic("orders", value=int).subscribe(group="billing", exactly_once=True, batch=2, dlq="dead")
    async def bill(sizes: list[int], ctx: BatchContext) -> None:
        await ctx.send("invoices", random.randbytes(sum(sizes)), key=ctx.records[0].key)

    async with app:
        await until(lambda: app.health()["subscriptions"][0]["dead"] == 1, 30)
        await asyncio.sleep(1)
    assert sorted(await read_keys(connection, "invoices")) == [0, 2, 4]
    assert await read_keys(connection, "dead") == [3]


async def test_a_record_is_not_committed_if_its_dead_letter_is_rejected_too(
    connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    async with Producer(connection) as producer:
        await producer.send("orders", b"1")  # `invoices` rejects the result and the dead letter, which have no key
    async with build_service(connection, exactly_once=True, dlq="invoices") as app:
        await until(lambda: "The dead letter cannot be stored in invoices" in caplog.text, 30)
        assert app.health()["healthy"]
    assert await get_committed_offset(connection) <= 0
