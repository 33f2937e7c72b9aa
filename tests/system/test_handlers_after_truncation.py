"""After a log has lost its end, each record that is in the log has its effect: once, with `exactly_once`."""

import asyncio
import itertools
import random
from collections import Counter
from typing import Any

import pytest

from redbroker import Connection, RedBroker, Retry
from redbroker.app.handlers.commit import finished_retries
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.offsets import Commit
from tests.client.conftest import connection as connection
from tests.support.apps import instance_of
from tests.support.engines import records_in
from tests.support.reading import FIRST, append, committed, orders, reader, values
from tests.support.repetitions import in_long, long_seeds
from tests.support.servers import Server
from tests.support.signs import until_called
from tests.support.transactions import begun
from tests.support.truncation import save_log, start_epoch, truncate_log
from tests.support.waiting import until

OPTIONS: dict[str, dict[str, Any]] = {
    "default": {},
    "dlq": {"dlq": "dead"},
    "parallel": {"dlq": "dead", "parallel_by_key": 4},
    "batch": {"batch": 5},
    "exactly_once": {"exactly_once": True},
    "exactly_once, dlq": {"exactly_once": True, "dlq": "dead"},
    "exactly_once, batch": {"exactly_once": True, "batch": 5},
}
QUICK_RUNS = [("default", 0), ("parallel", 0), ("exactly_once, dlq", 0), ("exactly_once, batch", 0)]
FURTHER_RUNS = [run for run in itertools.product(OPTIONS, long_seeds(0, 3)) if run not in QUICK_RUNS]


def billing(storage: str | Connection, gate: asyncio.Event | None = None, **options: Any) -> RedBroker:
    """Return an app that copies each order to the topic `invoices`. Its handler waits until `gate` is set."""
    app = RedBroker(storage)
    app.topic("invoices", value=str, partitions=1)

    @app.topic("orders", value=str, partitions=1).subscribe(group="billing", to="invoices", **options)
    async def bill(order: Any) -> Any:
        if gate is not None:
            await gate.wait()
        await asyncio.sleep(0.002)
        return order

    return app


async def read_all(connection: Connection, topic: str) -> list[str]:
    async with reader(connection) as consumer:
        partition = TopicPartition(topic, 0)
        consumer.assign([partition])
        records = []
        while not consumer.at_end(partition):
            records += await consumer.getmany(timeout_ms=20)
    return [record.value.decode() for record in records]


async def until_billed(connection: Connection, order: str) -> None:
    """Wait until the last order has an invoice, and the group has committed the end of the log."""

    async def is_done() -> bool:
        end_offset = await records_in(connection.engine, "orders")
        offsets = await committed(connection, "billing")
        return offsets.get(FIRST) == end_offset and order in await read_all(connection, "invoices")

    await until(is_done)


async def restart(redis: Server, connection: Connection) -> None:
    """Restart Redis, and wait until the connection works again. One call only waits for `storage_retry_ms`."""

    async def is_connected() -> bool:
        try:
            await connection.engine.topics.reload()
        except KafkaError as error:
            assert error.retriable
            return False
        return True

    redis.restart()
    await until(is_connected)


async def send(connection: Connection, name: str, count: int) -> str:
    """Append orders, and return the last one."""
    topic = connection.engine.topics.get("orders")
    for number in range(count):
        await append(connection, topic, f"{name} {number}".encode())
    return f"{name} {count - 1}"


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize(("options", "seed"), [*QUICK_RUNS, *in_long(*FURTHER_RUNS)])
async def test_random_truncations_and_deploys(connection: Connection, options: str, seed: int) -> None:
    chance = random.Random(f"{options} {seed}")
    names = (f"round {number}" for number in itertools.count())
    await orders(connection)

    async def send_some() -> None:
        await send(connection, next(names), chance.randint(1, 12))
        await asyncio.sleep(chance.choice([0, 0.01, 0.1, 0.5]))

    await save_log(connection.engine.storage, FIRST)
    for _ in range(3):
        async with billing(connection, **OPTIONS[options]):
            for _ in range(3):
                await send_some()
                if chance.random() < 0.6:
                    await truncate_log(connection.engine.storage, FIRST)
                    await send_some()
                await save_log(connection.engine.storage, FIRST)
            await send_some()
        if chance.random() < 0.6:
            await truncate_log(connection.engine.storage, FIRST)
        await send_some()
        await save_log(connection.engine.storage, FIRST)
    async with billing(connection, **OPTIONS[options]):
        await until_billed(connection, await send(connection, "last", 1))

    invoices = Counter(await read_all(connection, "invoices"))
    assert [order for order in await read_all(connection, "orders") if not invoices[order]] == []
    if "exactly_once" in options:
        assert max(invoices.values()) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "has_a_commit"),
    [({"dlq": "dead"}, True), ({"exactly_once": True}, True), ({"auto_offset_reset": "latest"}, False)],
)
async def test_redis_returns_with_its_snapshot(options: dict[str, Any], has_a_commit: bool) -> None:
    with Server() as redis:
        async with Connection(redis.url) as connection:
            await orders(connection)
            await connection.engine.topics.create("invoices", 1)
            if not has_a_commit:
                redis.command("SAVE")
            async with billing(redis.url, **options):
                if has_a_commit:
                    await until_billed(connection, await send(connection, "early", 5))
                    redis.command("SAVE")
                else:
                    await until(lambda: committed(connection, "billing"))
                await until_billed(connection, await send(connection, "lost", 20))
                await restart(redis, connection)
                await until_billed(connection, await send(connection, "after the restart", 3))
            last_order = await send(connection, "during the deploy", 30)
            async with billing(redis.url, **options):
                await until_billed(connection, last_order)
            assert await read_all(connection, "invoices") == await read_all(connection, "orders")


@pytest.mark.virtual_time
async def test_a_new_record_does_not_inherit_the_deliveries_of_a_lost_one(connection: Connection) -> None:
    topic = await orders(connection, b"kept")
    await save_log(connection.engine.storage, FIRST)
    await append(connection, topic, b"lost")
    [bounds] = await connection.engine.log.bounds([(topic, 0)])
    await connection.engine.offsets.commit("billing", [Commit("orders", 0, 0, bounds.leader_epoch, "open 1:9")])
    await truncate_log(connection.engine.storage, FIRST)
    await append(connection, topic, b"new")
    async with billing(connection, dlq="dead", delivery_limit=2):
        await until_billed(connection, "kept")
    assert await read_all(connection, "invoices") == ["kept", "new"]


@pytest.mark.virtual_time
async def test_new_retries_at_the_offsets_of_lost_ones_are_not_deleted(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(finished_retries, "PURGE_S", 10)
    retries = TopicPartition("orders.billing.retry-1", 0)
    app = RedBroker(connection)
    attempts: Counter[str] = Counter()

    @app.topic("orders", value=str, partitions=1).subscribe(
        group="billing", retry=Retry(attempts=2, backoff_s=3, keep_order=False)
    )
    async def bill(order: str) -> None:
        attempts[order] += 1
        if attempts[order] == 1:
            raise ConnectionError("the bank is away")

    async with app:
        await save_log(connection.engine.storage, retries)
        await app.send("orders", "lost")
        await until(lambda: attempts["lost"] == 2)
        await until_called(finished_retries, "delete_before", 1)
        await asyncio.sleep(8)
        await truncate_log(connection.engine.storage, retries)
        await app.send("orders", "new")  # its retry waits while the next deletion is due
        await until_called(finished_retries, "delete_before", 1)
        assert await records_in(connection.engine, retries.topic) == 1
        await until(lambda: attempts["new"] == 2)


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("is_truncated", [True, False])
@pytest.mark.parametrize("options", ["default", "dlq", "exactly_once, dlq"])
async def test_a_commit_of_lost_markers_skips_no_new_record(
    connection: Connection, options: str, is_truncated: bool
) -> None:
    """The second app gets no record before the truncation, and stops while it handles the first one after it."""
    topic = await orders(connection, b"kept")
    async with billing(connection, **OPTIONS[options]):
        await until_billed(connection, "kept")
    await save_log(connection.engine.storage, FIRST)
    async with billing(connection, asyncio.Event(), drain_s=0.1, **OPTIONS[options]):
        transaction = await begun(connection)
        await transaction.write(topic, 0, b"aborted")
        await transaction.end(commit=False)
        await asyncio.sleep(20)
        assert (await committed(connection, "billing"))[FIRST] == 3
        await (truncate_log if is_truncated else start_epoch)(connection.engine.storage, FIRST)
        await asyncio.sleep(20)
        await append(connection, topic, b"new", b"newer", b"newest")
        await asyncio.sleep(1)
    async with billing(connection, **OPTIONS[options]):
        await until_billed(connection, "newest")
    assert await read_all(connection, "invoices") == ["kept", "new", "newer", "newest"]


@pytest.mark.virtual_time
async def test_a_marker_of_a_new_epoch_is_not_reported_as_a_truncation(
    connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    topic = await orders(connection, b"a")
    async with reader(connection, "orders", group_id="billing") as consumer:
        assert await values(consumer, 1) == [b"a"]
        await start_epoch(connection.engine.storage, FIRST)
        transaction = await begun(connection)
        await transaction.write(topic, 0, b"aborted")
        await transaction.end(commit=False)
        while consumer.polled_to(FIRST) < 3:
            assert await consumer.getmany(timeout_ms=100) == []
        await consumer.commit()
    await append(connection, topic, b"b")
    async with reader(connection, "orders", group_id="billing") as consumer:
        assert await values(consumer, 1) == [b"b"]
    assert "truncated" not in caplog.text


@pytest.mark.virtual_time
async def test_a_new_record_does_not_inherit_the_delayed_job_of_a_lost_one(connection: Connection) -> None:
    app = RedBroker(connection)
    reminders = app.queue("reminders", value=str)
    reminded = []

    @app.topic("orders", value=str, partitions=1).subscribe(group="billing", exactly_once=True)
    async def bill(order: str) -> None:
        await reminders.send(order, delay="2s")

    @reminders.worker()
    async def remind(order: str) -> None:
        reminded.append(order)

    async with app:
        topic = connection.engine.topics.get("orders")
        await save_log(connection.engine.storage, FIRST)
        await append(connection, topic, b"lost", at_ms=1_000)
        await until(lambda: committed(connection, "billing"))
        await asyncio.sleep(0.5)
        await truncate_log(connection.engine.storage, FIRST)
        await append(connection, topic, b"new", at_ms=2_000)
        await until(lambda: "new" in reminded)


@pytest.mark.slow
@pytest.mark.parametrize("options", ["default", "exactly_once", *in_long("dlq", "exactly_once, batch")])
@pytest.mark.parametrize("noticed_by", ["a read", "a commit"])
async def test_redis_loses_results_and_commits_but_no_order(
    options: str, noticed_by: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with Server() as redis:
        async with Connection(redis.url) as connection:
            await orders(connection)
            async with billing(redis.url, **OPTIONS[options]):
                await until_billed(connection, await send(connection, "early", 2))
            last_order = await send(connection, "in the snapshot", 5)
            gate = asyncio.Event()
            async with billing(redis.url, gate, **OPTIONS[options]) as app:
                await until(lambda: instance_of(app).handlers[0].executor.in_flight)
                redis.command("SAVE")
                gate.set()
                await until_billed(connection, last_order)
                await until(lambda: instance_of(app).handlers[0].consumer._partitions[FIRST].confirmed.offset == 7)
                if noticed_by == "a commit":
                    monkeypatch.setattr(instance_of(app).handlers[0].consumer._fetcher, "check_commits", None)
                await restart(redis, connection)
                if noticed_by == "a commit":
                    last_order = await send(connection, "after the restart", 1)
                await until_billed(connection, last_order)
            invoices = await read_all(connection, "invoices")
            assert set(invoices) == set(await read_all(connection, "orders"))
            assert "exactly_once" not in options or len(invoices) == len(set(invoices))
            assert "Redis has lost the commit of offset 7" in caplog.text
