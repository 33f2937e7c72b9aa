"""Time advances only past work that is done: in other topics and partitions, and before an internal topic."""

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Any

import pytest

from redbroker import Producer, RedBroker, tumbling
from redbroker.app.testing.app_test import MemoryConnection
from redbroker.app.wiring.engine import open_engine
from redbroker.client.clock import Clock
from redbroker.features.streams.declare.topology import find_plan
from redbroker.features.streams.run.operators.process import KeyContext
from redbroker.settings.config import Settings
from tests.support.apps import instance_of
from tests.support.servers import Server
from tests.support.streams import until_settled, values
from tests.support.waiting import until

pytestmark = pytest.mark.slow

MINUTE_MS = 60_000
Row = tuple[str, int, str, int]
"""A record with the value 1: its topic, partition, key and time."""


def add(first: int, second: int | None) -> int:
    return first + (second or 0)


def add_up_minutes(results: Any, **options: Any) -> None:
    minutes = results.group_by(lambda value: "all").windowed_by(tumbling("1m", grace="0s"), **options)
    minutes.final().reduce(add).to("totals")


def count_minutes(stream: Any) -> Any:
    return stream.group_by_key().windowed_by(tumbling("1m", grace="0s")).final().count()


def count_late(app: RedBroker) -> int:
    streams = instance_of(app).streams
    assert streams is not None
    return sum(events["late"] for events in streams.health()["operations"].values())


async def write(url: str, rows: list[Row]) -> None:
    async with open_engine(Settings(storage_url=url)) as engine:
        for name in ("sales", "other"):
            await engine.topics.create(name, 2, {"retention.ms": "-1"})
        await engine.topics.create("totals", 1, {"retention.ms": "-1"})
    async with Producer(url) as producer:
        for topic, partition, key, time_ms in rows:
            await producer.send(topic, b"1", key=key, partition=partition, timestamp_ms=time_ms)


@pytest.mark.parametrize(
    ("build", "on_time", "on_order"),
    [
        (lambda sales: sales.group_by_key().count(), False, False),
        (count_minutes, True, False),
        (lambda sales: sales.join(sales.filter(bool), add, within="1m", grace="0s"), True, False),
        (lambda sales: sales.to_table(), True, True),
        (lambda sales: sales.group_by_key().count(ttl="1m"), True, True),
        (lambda sales: sales.repartition().process(lambda value, ctx: None), True, True),
    ],
)
def test_what_a_task_depends_on(app: RedBroker, build: Callable[[Any], Any], on_time: bool, on_order: bool) -> None:
    build(app.stream("sales").repartition(name="all"))
    source = find_plan(app.topology).sources["test-all"]
    assert (source.depends_on_time, source.depends_on_order) == (on_time, on_order)


# --- topics of the application ---------------------------------------------------------------------------------------


async def test_a_backlog_is_not_late_beside_an_internal_topic(valkey: Server) -> None:
    clicks = [("sales", 0, "k2", number * 1_000) for number in range(301)]
    await write(valkey.url, [*clicks, ("other", 0, "k2", 300_000)])
    app = RedBroker(valkey.url, application_id="app", max_partition_fetch_bytes=100)
    known = app.stream("sales").join(app.stream("other").repartition().to_table(), add, how="left")
    count_minutes(known).to("totals")
    async with app:

        async def has_all_minutes() -> bool:
            return len(await values(app, "totals")) == 5

        await until(has_all_minutes)
        assert await values(app, "totals") == [60] * 5
        assert count_late(app) == 0


@pytest.mark.virtual_time
@pytest.mark.parametrize("has_internal_topic", [False, True])
async def test_a_record_waits_for_an_earlier_row_that_is_not_fetched_yet(has_internal_topic: bool) -> None:
    async with MemoryConnection(Clock(), Settings()) as connection, Producer(connection) as producer:
        app = RedBroker(connection, application_id="app")
        app.topic("totals", partitions=1, value=int)
        sales = app.stream("sales", partitions=1)
        sales = sales.repartition() if has_internal_topic else sales
        sales.join(app.table("prices", partitions=1), lambda sale, price: price, how="left").to("totals")
        async with app:
            await until_settled(app)
            streams = instance_of(app).streams
            assert streams is not None
            [prices] = [partition for partition in streams.consumer.assignment() if partition.topic == "prices"]
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(streams.consumer, "resume", lambda partition: None)
                streams.consumer.pause(prices, keep=True)  # it stays at the end that it knows
                await producer.send("prices", b"7", key="shoe")
                await producer.send("sales", b"1", key="shoe")
                await asyncio.sleep(3)
            streams.consumer.resume(prices)
            await until_settled(app)
            assert await values(app, "totals") == [7]


# --- results that a quiet partition holds back -----------------------------------------------------------------------


def forward_later(sales: Any) -> Any:
    def set_timer(value: int, ctx: KeyContext) -> None:
        ctx.set_timer(ctx.timestamp_ms + 10_000)

    return sales.process(set_timer, on_timer=lambda key, ctx: ctx.forward(1))


SHAPES: dict[str, Callable[[Any, Any], Any]] = {
    "windows": lambda sales, other: count_minutes(sales),
    "timers": lambda sales, other: forward_later(sales),
    "left join": lambda sales, other: sales.join(other, add, within="10s", grace="0s", how="left"),
    "chain": lambda sales, other: count_minutes(count_minutes(sales).select_key(lambda key, count: key.key)),
    "two topics on": lambda sales, other: count_minutes(sales).repartition(),
}
BUSY_AND_QUIET: list[Row] = [("sales", 1, "k3", 1), *(("sales", 0, "k2", 1 + n * MINUTE_MS) for n in range(9))]


@pytest.mark.parametrize("shape", SHAPES)
async def test_a_quiet_partition_counts_in_a_backlog(valkey: Server, shape: str) -> None:
    await write(valkey.url, BUSY_AND_QUIET)
    app = RedBroker(valkey.url, application_id="app", max_partition_fetch_bytes=100)
    add_up_minutes(SHAPES[shape](app.stream("sales"), app.stream("other")))
    async with app:
        await until_settled(app)
        assert (await values(app, "totals"))[:3] == [2, 1, 1]


@pytest.mark.parametrize("shape", SHAPES)
async def test_a_quiet_partition_counts_record_by_record(app: RedBroker, shape: str) -> None:
    add_up_minutes(SHAPES[shape](app.stream("sales", partitions=2), app.stream("other", partitions=2)))
    async with app.test() as t:
        await t.send("sales", 1, key="k3")
        for _ in range(9):
            await t.send("sales", 1, key="k2")
            await t.advance(60)
        assert list(map(int, await t.sent("totals")))[:3] == [2, 1, 1]


@pytest.mark.parametrize("has_own_tasks", [False, True])
async def test_a_quiet_topic_follows_the_one_that_its_results_meet(app: RedBroker, has_own_tasks: bool) -> None:
    counts = count_minutes(app.stream("sales", partitions=1)).select_key(lambda count: "all").repartition()
    other = app.stream("other", partitions=1)
    both = counts.merge(other.repartition() if has_own_tasks else other)
    both.group_by_key().windowed_by(tumbling("10s", grace="0s")).final().reduce(add).to("totals")
    async with app.test() as t:
        await t.send("sales", 1, key="k3")
        for _ in range(20):
            await t.send("other", 10, key="all")
            await t.advance(10)
        assert list(map(int, await t.sent("totals")))[:3] == [11, 10, 10]


async def test_idle_makes_the_results_due_for_which_it_waits(app: RedBroker) -> None:
    add_up_minutes(count_minutes(app.stream("sales", partitions=2)), idle="5s")
    async with app.test() as t:
        await t.send("sales", 1, key="k3")
        for _ in range(2):
            await t.send("sales", 1, key="k2")
            await t.advance(61)
        await t.advance(600)
        assert list(map(int, await t.sent("totals")))[:1] == [2]


async def test_a_quiet_join_without_waiting_records_does_not_follow_step_by_step(app: RedBroker) -> None:
    sales = app.stream("sales", partitions=2)
    pairs = sales.join(sales, add, how="left", within="1s", grace="0s")
    pairs.group_by(lambda total: "all").windowed_by(tumbling("1m", grace="0s")).final().count().to("totals")
    async with app.test() as t:
        start_ms = t.clock.now_ms() - 3_600_000
        await t.send("sales", 1, key="k2", timestamp_ms=start_ms)
        await t.send("sales", 1, key="k3", timestamp_ms=start_ms + 600_000)  # the other partition
        assert await t.sent("totals") == [b"1"]
        assert app.health()["streams"]["commits"] < 50


async def test_a_partition_keeps_its_time_if_nothing_behind_it_needs_one(app: RedBroker) -> None:
    count_minutes(app.stream("sales", partitions=2)).group_by(lambda count: "all").reduce(add, store="total")
    async with app.test() as t:
        start_ms = t.clock.now_ms()
        await t.send("sales", 1, key="k3")
        await t.advance(600)
        await t.send("sales", 1, key="k2")
        await t.send("sales", 1, key="k3", timestamp_ms=start_ms + 1)
        assert count_late(app) == 0


# --- live records ----------------------------------------------------------------------------------------------------


@pytest.mark.virtual_time
@pytest.mark.parametrize("needs_order", [False, True])
async def test_a_slow_sender_changes_no_live_result(needs_order: bool) -> None:
    async def slowly(value: int) -> int:
        await asyncio.sleep(1.6 if value == 0 else 0)
        return value

    async with MemoryConnection(Clock(), Settings()) as connection, Producer(connection) as producer:
        app = RedBroker(connection, application_id="app")
        app.topic("totals", partitions=1, value=int)
        sales = app.stream("sales", partitions=2).map_async(slowly).group_by(lambda value: "all")
        if needs_order:
            sales.process(lambda value, ctx: ctx.forward(value)).to("totals")
        else:
            sales.windowed_by(tumbling("100ms", grace="0s")).count().to_stream().to("totals")
        async with app:
            await until_settled(app)
            for number in range(20):
                now_ms = int(time.time() * 1000)
                await producer.send("sales", b"%d" % number, partition=min(number, 1), timestamp_ms=now_ms)
                await asyncio.sleep(0.1)

            async def has_all() -> bool:
                return len(await values(app, "totals")) + count_late(app) == 20

            await until(has_all)
            assert count_late(app) == 0
            assert await values(app, "totals") == (list(range(20)) if needs_order else [1] * 20)


# --- the warning -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("ahead_s", "idle_s", "fix"),
    [(0, 0, "send records in the order"), (30, 0, "correct the clock"), (-100, 300, "raise idle=")],
)
async def test_a_late_record_gets_the_fix_that_fits(
    app: RedBroker, caplog: pytest.LogCaptureFixture, ahead_s: int, idle_s: int, fix: str
) -> None:
    app.stream("sales", partitions=1).group_by_key().windowed_by(tumbling("1m", grace="0s"), idle="1m").final().count()
    async with app.test() as t:
        start_ms = t.clock.now_ms()
        await t.send("sales", 1, key="k", timestamp_ms=start_ms + ahead_s * 1_000)
        await t.advance(idle_s)
        with caplog.at_level(logging.WARNING):
            await t.send("sales", 1, key="k", timestamp_ms=start_ms - 110_000)
    [message] = [message for message in caplog.messages if "too late" in message]
    assert fix in message
    assert ("clock of its producer" in message) == (ahead_s > 0)
