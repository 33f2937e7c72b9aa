"""When a batch begins, how many records wait, and what a stop or a rebalance does with them."""

import asyncio
from collections import Counter

import pytest
from prometheus_client import CollectorRegistry

from redbroker import BatchContext, Connection, RedBroker
from redbroker.base.types import TopicPartition
from tests.support.apps import host_of, instance_of
from tests.support.reading import FIRST, append, reader, values
from tests.support.servers import Server
from tests.support.waiting import until


async def committed(connection: Connection, partition: TopicPartition = FIRST) -> int:
    found = (await connection.engine.offsets.fetch("g", [partition])).get(partition)
    return 0 if found is None else max(0, found.offset)


async def test_a_batch_begins_when_it_is_full_or_its_oldest_record_has_waited() -> None:
    app = RedBroker("redis://localhost:1")
    calls = list[list[int]]()
    app.topic("orders", value=int, partitions=1).subscribe(group="g", batch=3, batch_wait="10s")(calls.append)
    async with app.test() as t:
        for number in range(4):
            await t.send("orders", number)
        await t.advance(6)
        await t.send("orders", 4)
        await t.advance(3.999)
        assert (calls, app.health()["subscriptions"][0]["in_flight"]) == ([[0, 1, 2]], 2)
        await t.advance(0.001)
        assert calls == [[0, 1, 2], [3, 4]]


async def test_without_a_wait_a_batch_has_what_arrived_during_the_one_before(connection: Connection) -> None:
    app = RedBroker(connection)
    calls = list[list[int]]()
    free = asyncio.Event()
    orders = app.topic("orders", value=int, partitions=1)

    @orders.subscribe(group="g", batch=500)
    async def handle(numbers: list[int]) -> None:
        calls.append(numbers)
        await free.wait()

    async with app:
        await orders.send(0)
        await until(lambda: calls)
        for number in (1, 2, 3):
            await orders.send(number)
        await until(lambda: instance_of(app).handlers[0].executor.in_flight == 4)
        free.set()
        await until(lambda: len(calls) == 2)
    assert calls == [[0], [1, 2, 3]]


async def test_a_slow_batch_pauses_only_its_partition_and_is_reported(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    seen = {0: list[int](), 1: list[int]()}
    free = asyncio.Event()
    app.metrics(registry := CollectorRegistry())
    orders = app.topic("orders", value=int, partitions=2)

    @orders.subscribe(group="g", batch=100, batch_wait="1h", stuck_after_s=0.05, max_poll_records=10)
    async def handle(numbers: list[int], ctx: BatchContext) -> None:
        partition = ctx.records[0].origin.partition
        if partition == 0:
            await free.wait()
        seen[partition] += numbers

    async with app:
        topic = await host_of(app).declared.sender.ensure_topic("orders")
        for partition in seen:
            await append(app.connection, topic, *(b"%d" % each for each in range(3_000)), partition=partition)
        await until(lambda: len(seen[1]) == 3_000 and not app.health()["healthy"])
        assert 200 <= app.health()["subscriptions"][0]["in_flight"] <= 300
        free.set()
        await until(lambda: len(seen[0]) == 3_000 and app.health()["healthy"])
        labels = {"topic": "orders", "group": "g"}
        assert registry.get_sample_value("redbroker_client_records_handled_total", labels) == 6_000
    assert seen[0] == seen[1] == list(range(3_000))


@pytest.mark.parametrize(("finishes", "expected"), [(True, 3), (False, 0)])
async def test_a_stop_commits_neither_waiting_records_nor_a_cancelled_batch(
    connection: Connection, finishes: bool, expected: int
) -> None:
    app = RedBroker(connection)
    calls = list[list[int]]()
    await append(connection, await connection.engine.topics.create("orders", 1), b"0", b"1", b"2", b"3", b"4", b"5")

    @app.topic("orders", value=int).subscribe(group="g", batch=3, dlq="dead", drain_s=30 if finishes else 0.05)
    async def handle(numbers: list[int]) -> None:
        calls.append(numbers)
        await until(lambda: finishes and instance_of(app).handlers[0].executor.in_flight == 3 and stopping)

    stopping = False
    async with app:
        await until(lambda: calls and instance_of(app).handlers[0].executor.in_flight == 6)
        stopping = True
    assert (calls, await committed(connection)) == ([[0, 1, 2]], expected)


async def test_records_that_wait_for_their_batch_are_not_committed(connection: Connection) -> None:
    app = RedBroker(connection)
    await append(connection, await connection.engine.topics.create("orders", 1), b"0", b"1", b"2", b"3", b"4")
    app.topic("orders", value=int).subscribe(group="g", batch=3, batch_wait="1h")(len)
    async with app:
        while not await committed(connection):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        assert await committed(connection) == 3
    assert await committed(connection) == 3


@pytest.mark.slow
async def test_rebalances_lose_and_double_no_results(valkey: Server) -> None:
    seen = Counter[str]()
    sent = 0

    def member(name: str) -> RedBroker:
        app = RedBroker(valkey.url, heartbeat_interval_ms=50)
        orders = app.topic("orders", value=int, partitions=4)

        @orders.subscribe(group="g", batch=20, batch_wait="50ms", to="results", exactly_once=True)
        async def handle(numbers: list[int]) -> list[int]:
            await asyncio.sleep(0.02)
            seen[name] += len(numbers)
            return numbers

        return app

    async def send_until_seen(name: str) -> None:
        nonlocal sent
        enough = seen[name] + 100
        async with asyncio.timeout(60):
            while seen[name] < enough:
                await asyncio.gather(*(first.send("orders", sent + each, partition=each % 4) for each in range(12)))
                sent += 12

    async with member("first") as first, reader(first.connection, "results") as results:
        for _ in range(2):
            async with member("second"):
                await send_until_seen("second")
            await send_until_seen("first")
        assert sorted(map(int, await values(results, sent))) == list(range(sent))
        assert await results.getmany(timeout_ms=100) == []
    assert seen.total() == sent, "running batches have finished, and were committed"
