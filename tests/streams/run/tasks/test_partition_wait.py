"""What happens while a task waits for a partition. These tests need a server, because `app.test()` does not wait."""

from __future__ import annotations

import asyncio
import io
import time
from typing import Any

import pytest
from rich.console import Console

from redbroker import RedBroker, tumbling
from redbroker.admin.reports.applications import load_application
from redbroker.cli.streams_view import load_snapshot, render
from redbroker.streams.plan import waits
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

MINUTE_MS = 60_000


@pytest.fixture
def app(valkey: Server) -> RedBroker:
    return RedBroker(valkey.url, application_id="shop")


def count_events(app: RedBroker, operation: str, event: str = "records") -> int:
    return app.health()["streams"]["operations"][operation][event]


async def describe(app: RedBroker) -> str:
    engine = app.connection.engine
    application = await load_application(engine, "shop")
    page = io.StringIO()
    Console(file=page, width=200).print(render(application, await load_snapshot(engine, application)))
    return " ".join(page.getvalue().split())


async def until_described(app: RedBroker, text: str) -> None:
    async def is_described() -> bool:
        return text in await describe(app)

    await until(is_described, 30)


def count_minutes(app: RedBroker, idle: str | None) -> list[int]:
    counts: list[int] = []
    sales = app.stream("sales", partitions=2).group_by(lambda sale: "all", name="all")
    sales.windowed_by(tumbling("1m"), idle=idle).final().count(store="minutes").peek(counts.append)
    return counts


async def test_describe_names_the_wait_and_the_partition_until_that_has_passed(app: RedBroker) -> None:
    counts = count_minutes(app, idle="40s")
    async with app:
        for time_ms in 0, MINUTE_MS:
            await app.send("sales", 1, partition=0, timestamp_ms=time_ms)
        await until_described(app, "shop-all 40s sales:1")
        assert counts == []
        for time_ms in 0, MINUTE_MS:
            await app.send("sales", 1, partition=1, timestamp_ms=time_ms)
        await until(lambda: counts)
        assert counts == [2]
        await until_described(app, "shop-all 40s -")


@pytest.mark.parametrize("fails", [True, False], ids=["failing", "behind"])
async def test_a_partition_is_silent_if_all_its_records_fail(
    app: RedBroker, monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    monkeypatch.setattr(waits, "SHORT_WAIT_MS", 4_000)
    counts: list[int] = []
    start_ms = 28_000_000 * MINUTE_MS
    sales = app.stream("sales", partitions=2, timestamp=lambda sale: start_ms + sale["ms"], on_failure="skip")
    sales.group_by(lambda sale: "all").windowed_by(tumbling("1m")).final().count().peek(counts.append)
    async with app:
        for time_ms in 0, MINUTE_MS:
            await app.send("sales", {"ms": time_ms}, partition=0)
        for _ in range(150 if fails else 30):
            await app.send("sales", {} if fails else {"ms": 0}, partition=1)
            await asyncio.sleep(0.2)
            if counts:
                break
    assert counts == ([1] if fails else [])


def watch_users(app: RedBroker) -> list[str]:
    """Return the list that gets each click, and each user who has not clicked for a second."""
    events: list[str] = []

    def on_click(user: str, ctx: Any) -> None:
        ctx.forward(user)
        ctx.set_timer(ctx.timestamp_ms + 1_000)

    users = app.stream("clicks", partitions=2).select_key(lambda user: user).repartition(name="users", partitions=1)
    users.process(on_click, on_timer=lambda user, ctx: ctx.forward(f"{user} left"), idle="1m").peek(events.append)
    return events


async def test_a_live_record_comes_at_once_and_fires_only_the_timer_of_its_key(app: RedBroker) -> None:
    events = watch_users(app)
    async with app:
        start_ms = round(time.time() * 1000) - 3_000
        for user, after_ms in ("ann", 0), ("ben", 1), ("ann", 2_000):
            await app.send("clicks", user, partition=0, timestamp_ms=start_ms + after_ms)
        await until(lambda: len(events) >= 4)
        assert events == ["ann", "ben", "ann left", "ann"]
        await app.send("clicks", "eve", partition=1, timestamp_ms=start_ms + 2_000)
        await until(lambda: "ben left" in events)


async def test_an_old_record_waits_for_the_earlier_ones_of_another_partition(app: RedBroker) -> None:
    events = watch_users(app)
    async with app:
        for time_ms in 0, 1_500:
            await app.send("clicks", "ann", partition=0, timestamp_ms=time_ms)
        await until_described(app, "shop-users 1m clicks:1")
        for time_ms in 800, 1_500:
            await app.send("clicks", "ann", partition=1, timestamp_ms=time_ms)
        await until(lambda: len(events) >= 4)
        assert events == ["ann"] * 4


async def test_a_change_of_a_table_closes_no_window_and_a_newer_row_is_still_counted(app: RedBroker) -> None:
    counts: list[int] = []
    prices = app.table("prices", partitions=1, timestamp=lambda price: price)
    sales = app.stream("sales", partitions=1).join(prices, lambda sale, price: price, name="priced")
    sales.group_by_key().windowed_by(tumbling("1m"), idle="40s").final().count().peek(counts.append)
    start_ms = 28_000_000 * MINUTE_MS
    async with app:
        await app.send("prices", start_ms, key="tea")
        await app.send("sales", 1, key="tea", timestamp_ms=start_ms)
        await app.send("prices", start_ms + 5 * MINUTE_MS, key="tea")
        await until_described(app, "40s sales:0")
        for after_ms in 1, 5 * MINUTE_MS:
            await app.send("sales", 1, key="tea", timestamp_ms=start_ms + after_ms)
        await until(lambda: counts)
        assert counts == [2]
        await until(lambda: count_events(app, "priced", "late") == 1)


async def test_a_live_record_waits_only_for_a_timer_that_it_would_pass_on_its_way(app: RedBroker) -> None:
    def on_click(user: str, ctx: Any) -> None:
        ctx.forward(user)
        ctx.set_timer(ctx.timestamp_ms + 1_000)

    events: list[str] = []
    users = app.stream("clicks", partitions=2).group_by(lambda user: user, name="users")
    changes = users.process(on_click, on_timer=lambda user, ctx: ctx.forward(f"{user} left"), idle="1m")
    changes.group_by(lambda change: "all").process(lambda change, ctx: events.append(change))
    async with app:
        start_ms = round(time.time() * 1000) - 3_000
        await app.send("clicks", "ann", partition=0, timestamp_ms=start_ms)
        await until(lambda: events)
        for user in "k2", "k3":  # one of them shares its task with the timer
            await app.send("clicks", user, partition=0, timestamp_ms=start_ms + 2_000)
        await asyncio.sleep(2)
        assert events == ["ann"]
        await app.send("clicks", "eve", partition=1, timestamp_ms=start_ms + 2_000)
        await until(lambda: len(events) == 5)
        assert events[:2] == ["ann", "ann left"]


async def test_idle_closes_the_window_of_a_key_while_another_partition_is_behind(app: RedBroker) -> None:
    keys: list[str] = []
    seconds = app.stream("sales", partitions=2).group_by_key().windowed_by(tumbling("1s"), idle="2s")
    seconds.final().count().peek(lambda window, count: keys.append(window.key))

    async def is_closed_after_an_old_record() -> bool:
        await app.send("sales", 1, key="k3", timestamp_ms=0)
        return "k2" in keys

    async with app:
        await app.send("sales", 1, key="k2")
        await until(is_closed_after_an_old_record)
