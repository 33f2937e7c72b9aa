"""What happens while a task waits for a partition. These tests need a server, because `app.test()` does not wait."""

import asyncio
import contextlib
import io
import time
from itertools import chain
from typing import Any

import pytest
from rich.console import Console

from redbroker import RedBroker, tumbling
from redbroker.cli.streams_view import load_snapshot, render
from redbroker.features.streams.admin.applications import load_application
from redbroker.features.streams.plan import waits
from tests.support.apps import instance_of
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
    sales.windowed_by(tumbling("1m", grace="0s"), idle=idle).final().count(store="minutes").peek(counts.append)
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
    sales.group_by(lambda sale: "all").windowed_by(tumbling("1m", grace="0s")).final().count().peek(counts.append)
    async with app:
        for time_ms in 0, MINUTE_MS:
            await app.send("sales", {"ms": time_ms}, partition=0)
        for _ in range(150 if fails else 30):
            await app.send("sales", {} if fails else {"ms": 0}, partition=1)
            await asyncio.sleep(0.2)
            if counts:
                break
    assert counts == ([1] if fails else [])


def note_click(user: str, ctx: Any) -> None:
    ctx.forward(user)
    ctx.set_timer(ctx.timestamp_ms + 1_000)


def note_leaving(user: str, ctx: Any) -> None:
    ctx.forward(f"{user} left")


def watch_users(app: RedBroker) -> list[str]:
    """Return the list that gets each click, and each user who has not clicked for a second."""
    events: list[str] = []

    users = app.stream("clicks", partitions=2).select_key(lambda user: user).repartition(name="users", partitions=1)
    users.process(note_click, on_timer=note_leaving, idle="1m").peek(events.append)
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
    sales.group_by_key().windowed_by(tumbling("1m", grace="0s"), idle="40s").final().count().peek(counts.append)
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
    events: list[str] = []
    users = app.stream("clicks", partitions=2).group_by(lambda user: user, name="users")
    changes = users.process(note_click, on_timer=note_leaving, idle="1m")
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
    seconds = app.stream("sales", partitions=2).group_by_key().windowed_by(tumbling("1s", grace="0s"), idle="2s")
    seconds.final().count().peek(lambda window, count: keys.append(window.key))

    async def is_closed_after_an_old_record() -> bool:
        await app.send("sales", 1, key="k3", timestamp_ms=0)
        return "k2" in keys

    async with app:
        await app.send("sales", 1, key="k2")
        await until(is_closed_after_an_old_record)


@pytest.mark.virtual_time
@pytest.mark.parametrize("task_count", [1, 2])
async def test_timers_and_live_records_keep_their_order_if_they_get_one_key(app: RedBroker, task_count: int) -> None:
    stories: list[str] = []
    users = app.stream("clicks", partitions=2).select_key(lambda user: user).repartition(partitions=task_count)
    changes = users.process(note_click, on_timer=note_leaving).group_by(lambda change: "all")
    changes.reduce(lambda one, other: f"{one}, {other}").to_stream().peek(stories.append)
    async with app:
        for user in "k2", "k3", "ben", "k2":
            await app.send("clicks", user, partition=0, timestamp_ms=round(time.time() * 1000) - 2_000)
            await asyncio.sleep(1.5)
        assert stories == ["k2"]
        await asyncio.sleep(15)
    assert stories[-1] == "k2, k2 left, k3, k3 left, ben, ben left, k2"


@pytest.mark.virtual_time
async def test_final_results_keep_their_order_if_one_process_ends_its_wait_later(valkey: Server) -> None:
    stories: list[str] = []
    apps = [RedBroker(valkey.url, application_id="shop") for _ in range(2)]
    for app in apps:
        minutes = app.stream("sales", partitions=2).group_by(lambda shop: shop).windowed_by(tumbling("1m", grace="0s"))
        shops = minutes.final().count().map(lambda window, count: window.key).group_by(lambda shop: "all")
        shops.reduce(lambda one, other: f"{one} {other}").to_stream().peek(stories.append)
    async with apps[0], apps[1]:
        await until(lambda: all(app.health()["streams"]["tasks"] == 3 for app in apps), 60)
        for minute, shop in enumerate(["k2", "k3"] * 3):
            await apps[0].send("sales", shop, partition=0, timestamp_ms=minute * MINUTE_MS)
        await asyncio.sleep(3)
        for watch in instance_of(apps[1]).streams._silence_watches:
            watch.restart()
        await asyncio.sleep(20)
    assert stories[-1] == "k2 k3 k2 k3 k2"


def count_priced_minutes(app: RedBroker, *, is_reference_data: bool, has_new_key: bool) -> list[int]:
    counts: list[int] = []
    prices = app.table("prices", partitions=2, history=None if is_reference_data else "1d")
    sales = app.stream("sales", partitions=2, timestamp=lambda time_ms: time_ms)
    sales = (sales.select_key(lambda key, sale: key) if has_new_key else sales).join(prices, max, how="left")
    sales.group_by_key().windowed_by(tumbling("1m", grace="0s")).final().count().peek(counts.append)
    return counts


@pytest.mark.virtual_time
@pytest.mark.parametrize("process_count", [1, 2])
@pytest.mark.parametrize("is_reference_data", [False, True], ids=["prices", "reference data"])
@pytest.mark.parametrize("has_new_key", [False, True], ids=["own key", "new key"])
async def test_a_later_row_in_another_partition_closes_a_window_after_the_wait(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, process_count: int, is_reference_data: bool, has_new_key: bool
) -> None:
    monkeypatch.setattr(waits, "LONG_WAIT_MS", 20_000)
    apps = [RedBroker(valkey.url, application_id="shop") for _ in range(process_count)]
    all_counts = [
        count_priced_minutes(app, is_reference_data=is_reference_data, has_new_key=has_new_key) for app in apps
    ]
    start_ms = 28_000_000 * MINUTE_MS
    async with contextlib.AsyncExitStack() as stack:
        for app in apps:
            await stack.enter_async_context(app)
        task_count = (4 if has_new_key else 2) // process_count
        await until(lambda: all(app.health()["streams"]["tasks"] == task_count for app in apps), 60)
        await app.send("prices", 1, key="k2", timestamp_ms=None if is_reference_data else start_ms)
        await app.send("sales", start_ms, key="k2")
        await asyncio.sleep(30)
        await app.send("prices", 1, key="k3", timestamp_ms=None if is_reference_data else start_ms + 5 * MINUTE_MS)
        for _ in range(3):  # a loader that is behind the prices
            await asyncio.sleep(15)
            await app.send("sales", start_ms, key="k2")
        await asyncio.sleep(25)
        assert list(chain(*all_counts)) == ([] if is_reference_data else [4])
        for _ in range(3):  # the loader goes on, and is awaited again
            await app.send("sales", start_ms + MINUTE_MS, key="k2")
            await asyncio.sleep(15)
        await asyncio.sleep(10)
    assert list(chain(*all_counts)) == ([4] if is_reference_data else [4, 3])


@pytest.mark.virtual_time
async def test_a_query_has_a_window_at_once_and_until_its_wait_ends(app: RedBroker) -> None:
    sales = app.stream("sales", partitions=2).group_by(lambda sale: "all")
    sales.windowed_by(tumbling("1m", grace="0s"), idle="40s").count(store="minutes")

    async def query() -> dict[int, int]:
        return {window.start_ms: count for window, count in (await app.query("minutes").windows("all")).items()}

    async with app:
        for time_ms in 0, 1, MINUTE_MS:
            await app.send("sales", 1, partition=0, timestamp_ms=time_ms)
        await asyncio.sleep(2)
        assert await query() == {0: 2, MINUTE_MS: 1}
        await asyncio.sleep(45)
        assert await query() == {MINUTE_MS: 1}


@pytest.mark.virtual_time
@pytest.mark.parametrize("has_peak", [True, False], ids=["peak", "only the count"])
async def test_live_records_wait_for_expiries_only_if_a_result_depends_on_that(app: RedBroker, has_peak: bool) -> None:
    results: list[int] = []
    users = app.stream("clicks", partitions=2).group_by(lambda user: user).count(ttl="1s")
    online = users.group_by(lambda user, count: "all").count().to_stream()
    (online.group_by_key().max().to_stream() if has_peak else online).peek(results.append)
    async with app:
        for user in "k2", "k3", "ben", "ann":
            await app.send("clicks", user, partition=0, timestamp_ms=round(time.time() * 1000) - 2_000)
            await asyncio.sleep(1.5)
        assert (results == [1]) == has_peak
        await asyncio.sleep(15)
    assert results[-1] == 1


@pytest.mark.virtual_time
@pytest.mark.parametrize(("idle", "expected"), [("1m", [2, 1]), (None, [1, 1])])
async def test_with_strict_order_idle_covers_the_pause_of_a_producer(
    valkey: Server, idle: str | None, expected: list[int]
) -> None:
    counts: list[int] = []
    app = RedBroker(valkey.url, application_id="shop", strict_order=True)
    minutes = (
        app.stream("sales", partitions=2)
        .group_by_key()
        .windowed_by(tumbling("1m", grace="0s"), idle=idle)
        .final()
        .count()
    )
    minutes.select_key(lambda count: "latest").to_table().to_stream().peek(counts.append)
    async with app:
        for shop, minute in ("k3", 0), ("k2", 1), ("k2", 2):
            await app.send("sales", 1, key=shop, timestamp_ms=minute * MINUTE_MS)
        await asyncio.sleep(30)
        for minute in 0, 2:
            await app.send("sales", 1, key="k3", timestamp_ms=minute * MINUTE_MS)
        await asyncio.sleep(5)
    assert counts == expected


@pytest.mark.virtual_time
@pytest.mark.parametrize("has_new_key", [False, True], ids=["own key", "new key"])
@pytest.mark.parametrize("needs_order", [True, False], ids=["reduce", "count"])
async def test_a_match_waits_for_a_record_without_a_partner_only_before_a_reduce(
    app: RedBroker, needs_order: bool, has_new_key: bool
) -> None:
    results: list[Any] = []
    orders = app.stream("orders", partitions=2)
    orders = orders.select_key(lambda key, order: key) if has_new_key else orders
    paid = orders.join(
        app.stream("payments", partitions=2),
        lambda order, payment: f"{order} {payment}",
        within="10s",
        grace="0s",
        how="left",
    )
    groups = paid.group_by(lambda result: "all") if has_new_key else paid.group_by_key()
    totals = groups.reduce(lambda one, other: f"{one}, {other}") if needs_order else groups.count()
    totals.to_stream().peek(results.append)
    async with app:
        for topic, value, time_ms in ("orders", "tea", 0), ("orders", "rye", 8_000), ("payments", "paid", 15_000):
            await app.send(topic, value, key="ann", timestamp_ms=time_ms)
        await asyncio.sleep(3)
        assert results == ([] if needs_order else [1])
        await asyncio.sleep(15)
    assert results[-1] == ("tea None, rye paid" if needs_order else 2)


@pytest.mark.virtual_time
@pytest.mark.parametrize("has_peak", [True, False], ids=["peak", "only the sum"])
async def test_live_records_wait_for_timers_only_if_a_result_depends_on_that(app: RedBroker, has_peak: bool) -> None:
    results: list[int] = []
    changes = app.stream("clicks", partitions=2).group_by(lambda user: user).process(note_click, on_timer=note_leaving)
    online = changes.group_by(lambda change: "all").sum(lambda change: -1 if "left" in change else 1).to_stream()
    (online.group_by_key().max().to_stream() if has_peak else online).peek(results.append)
    async with app:
        for user in "k2", "k3", "ben", "ann":
            await app.send("clicks", user, partition=0, timestamp_ms=round(time.time() * 1000) - 2_000)
            await asyncio.sleep(1.5)
        assert results == ([1] if has_peak else [1, 2, 3, 4])
        await asyncio.sleep(15)
    assert results[-1] == 1
