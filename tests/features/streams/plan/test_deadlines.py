"""A quiet partition follows the others only if its results would be lost otherwise. Its producer may just be behind."""

from random import Random
from typing import Any

import pytest

from redbroker import RedBroker, hopping, session, tumbling
from tests.support.repetitions import seeds

pytestmark = pytest.mark.slow


MINUTE_MS = 60_000
BUSY = "k2"
BEHIND = "k3"  # in the other of two partitions


def add(first: int, second: int | None) -> int:
    return first + (second or 0)


def count_minutes(app: RedBroker) -> Any:
    sales = app.stream("sales", partitions=2)
    return sales.group_by_key().windowed_by(tumbling("1m", grace="0s")).final().reduce(add)


async def sell(t: Any, dice: Random, lag_ms: int) -> list[int]:
    """Send the records of two producers, of which one is behind, then close all windows. Return the records' times."""
    start_ms = t.clock.now_ms() - 10 * 3_600_000
    sales = [(start_ms + number * 20_000, BUSY) for number in range(30)]
    sales += [(start_ms + dice.randrange(10 * MINUTE_MS), BEHIND) for _ in range(25)]
    sales.sort(key=lambda sale: sale[0] + (lag_ms if sale[1] == BEHIND else 0))
    for time_ms, key in sales:
        await t.send("sales", 1, key=key, timestamp_ms=time_ms)
    for minute in 10, 180:
        for key in BEHIND, BUSY:
            await t.send("sales", 0, key=key, timestamp_ms=start_ms + minute * MINUTE_MS)
    return [time_ms for time_ms, _ in sales]


@pytest.mark.parametrize("seed", seeds(quick=4, total=12))
async def test_the_grace_behind_a_new_key_covers_a_producer_that_is_behind(app: RedBroker, seed: int) -> None:
    dice = Random(seed)
    lag_ms = dice.randrange(MINUTE_MS, 5 * MINUTE_MS)
    grace = f"{lag_ms + dice.randrange(MINUTE_MS)}ms"
    all_windows = [
        (tumbling("1m", grace=grace), 1),
        (tumbling("1h", grace="0s"), 1),  # without grace, but it ends long after these records
        (hopping("2m", "1m", grace=grace), 2),
        (session("10m", grace=grace), 1),
    ]
    windows, copy_count = all_windows[seed % len(all_windows)]
    counts = count_minutes(app)
    if dice.random() < 0.5:
        counts = counts.repartition()
    counts.group_by(lambda count: "all").windowed_by(windows).final().reduce(add).to("totals")
    async with app.test() as t:
        times_ms = await sell(t, dice, lag_ms)
        assert sum(map(int, await t.sent("totals"))) == copy_count * len(times_ms)


async def test_a_join_with_a_table_closes_no_window_of_a_producer_that_is_behind(app: RedBroker) -> None:
    counts = count_minutes(app).select_key(lambda count: "all")
    counts.join(app.table("bonus", partitions=2), add, how="left").to("totals")
    async with app.test() as t:
        times_ms = await sell(t, Random(0), lag_ms=3 * MINUTE_MS)
        assert sum(map(int, await t.sent("totals"))) == len(times_ms)


async def test_a_change_of_a_table_closes_no_window_of_old_records(app: RedBroker) -> None:
    counts = count_minutes(app).select_key(lambda count: "all")
    counts.join(app.table("bonus", partitions=2), add, how="left").to("totals")
    async with app.test() as t:
        start_ms = t.clock.now_ms() - 24 * 3_600_000
        await t.send("sales", 1, key=BUSY, timestamp_ms=start_ms)
        await t.send("bonus", 100, key="other")
        await t.send("sales", 1, key=BUSY, timestamp_ms=start_ms + 1)
        await t.send("sales", 1, key=BUSY, timestamp_ms=start_ms + MINUTE_MS)
        assert await t.sent("totals") == [b"2"]


async def test_a_table_keeps_its_row_for_the_result_of_a_quiet_partition(app: RedBroker) -> None:
    counts = count_minutes(app).select_key(lambda count: "all")
    counts.join(app.table("prices", partitions=2), lambda count, price: [count, price]).to("totals")
    async with app.test() as t:
        start_ms = t.clock.now_ms()
        for minute in range(10):
            await t.send("prices", minute, key="all")
            for key in [BUSY, BEHIND, BEHIND] if minute == 0 else [BUSY]:
                await t.send("sales", 1, key=key)
            t.clock.advance(60)
            await t.send("sales", None, key=BEHIND, timestamp_ms=start_ms)  # it is behind, so it keeps its window
        await t.send("sales", 1, key=BEHIND)
        assert (await t.sent("totals"))[-1] == b"[2,0]"


async def test_a_quiet_partition_follows_when_the_grace_behind_it_is_over(app: RedBroker) -> None:
    counts = count_minutes(app).group_by(lambda count: "all")
    counts.windowed_by(tumbling("1m", grace="5m")).final().reduce(add).to("totals")
    async with app.test() as t:
        start_ms = t.clock.now_ms() - 3_600_000
        for key, minute in (BEHIND, 0), (BUSY, 0), (BUSY, 7), (BEHIND, 1), (BUSY, 20):
            await t.send("sales", 1, key=key, timestamp_ms=start_ms + minute * MINUTE_MS)
        assert await t.sent("totals") == [b"2", b"1", b"1"]


# --- operations that depend on the order -----------------------------------------------------------------------------


def add_to_state(count: int, ctx: Any) -> None:
    ctx.state = (ctx.state or 0) + count


def list_order_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if "strict_order=True" in message]


def count_events(app: RedBroker, event: str) -> int:
    return sum(counts[event] for counts in app.health()["streams"]["operations"].values())


@pytest.mark.parametrize("shape", ["process", "to_table", "ttl", "joined table"])
async def test_the_order_closes_no_window_of_a_producer_that_is_behind(
    app: RedBroker, caplog: pytest.LogCaptureFixture, shape: str
) -> None:
    counts = count_minutes(app)
    total = counts.group_by(lambda count: "all")
    if shape == "process":
        total.process(add_to_state, store="totals")
    elif shape == "to_table":
        counts.select_key(lambda window, count: f"{window.key} {window.start_ms}").to_table(store="totals")
    elif shape == "ttl":
        total.reduce(add, store="totals", ttl="1d")
    else:
        app.stream("asks", partitions=2).join(total.reduce(add, store="totals"), add).to("answers")
    async with app.test() as t:
        times_ms = await sell(t, Random(0), lag_ms=3 * MINUTE_MS)
        assert sum([count async for _, count in app.query("totals").items()]) == len(times_ms)
        assert count_events(app, "late") == 0
        can_change_result = shape in ("process", "ttl")
        assert (count_events(app, "out_of_order") > 0) == can_change_result
    assert len(list_order_warnings(caplog)) == int(can_change_result)


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("strict_order", [False, True])
async def test_a_table_has_the_latest_result_or_counts_the_older_one(
    caplog: pytest.LogCaptureFixture, strict_order: bool, is_deleted: bool
) -> None:
    app = RedBroker(application_id="test", strict_order=strict_order)
    latest = None if is_deleted else 2
    counts = count_minutes(app).map(lambda count: latest if count == 2 else count)
    counts.select_key(lambda count: "all").to_table(store="latest")
    async with app.test() as t:
        start_ms = t.clock.now_ms() - 3_600_000
        for key, minute, amount in (BEHIND, 0, 1), (BUSY, 1, 2), (BUSY, 5, 0), (BEHIND, 5, 0):
            await t.send("sales", amount, key=key, timestamp_ms=start_ms + minute * MINUTE_MS)
        assert await app.query("latest").get("all") == (latest if strict_order else 1)
        assert count_events(app, "out_of_order") == int(not strict_order)
    assert len(list_order_warnings(caplog)) == int(not strict_order)


@pytest.mark.parametrize("strict_order", [False, True])
async def test_the_timer_of_a_producer_that_is_behind_is_counted(
    caplog: pytest.LogCaptureFixture, strict_order: bool
) -> None:
    def set_timer(amount: int, ctx: Any) -> None:
        ctx.set_timer(ctx.timestamp_ms + 10 * MINUTE_MS)

    def forward_key(key: str, ctx: Any) -> None:
        ctx.forward(key)

    app = RedBroker(application_id="test", strict_order=strict_order)
    reminders = app.stream("sales", partitions=2).process(set_timer, on_timer=forward_key, store="timers")
    reminders.select_key(lambda key: "all").to_table(store="latest")
    async with app.test() as t:
        start_ms = t.clock.now_ms() - 3_600_000
        for key, minute in (BUSY, 12), (BUSY, 30), (BEHIND, 5), (BEHIND, 32):
            await t.send("sales", 1, key=key, timestamp_ms=start_ms + minute * MINUTE_MS)
        assert await app.query("latest").get("all") == BEHIND
        assert count_events(app, "out_of_order") == 1
    assert len(list_order_warnings(caplog)) == 1


@pytest.mark.parametrize(
    "windows", [tumbling("1m", grace="0s"), hopping("2m", "1m", grace="0s"), session("10s", grace="0s")], ids=repr
)
async def test_results_of_one_partition_are_not_out_of_order(app: RedBroker, windows: Any) -> None:
    counts = app.stream("sales", partitions=2).group_by_key().windowed_by(windows).final().count()
    counts.group_by(lambda count: "all").process(add_to_state)
    async with app.test() as t:
        for _ in range(12):
            await t.send("sales", 1, key=BUSY)
            await t.advance(25)
        assert count_events(app, "out_of_order") == 0
