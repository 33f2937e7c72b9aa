"""A quiet partition follows the others only if its results would be lost otherwise. Its producer may just be behind."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from redbroker import RedBroker, hopping, session, tumbling

MINUTE_MS = 60_000
BUSY = "k2"
BEHIND = "k3"  # in the other of two partitions


def add(first: int, second: int | None) -> int:
    return first + (second or 0)


def count_minutes(app: RedBroker) -> Any:
    sales = app.stream("sales", partitions=2)
    return sales.group_by_key().windowed_by(tumbling("1m")).final().reduce(add)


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


@pytest.mark.parametrize("seed", range(12))
async def test_the_grace_behind_a_new_key_covers_a_producer_that_is_behind(app: RedBroker, seed: int) -> None:
    dice = Random(seed)
    lag_ms = dice.randrange(MINUTE_MS, 5 * MINUTE_MS)
    grace = f"{lag_ms + dice.randrange(MINUTE_MS)}ms"
    all_windows = [
        (tumbling("1m", grace=grace), 1),
        (tumbling("1h"), 1),  # without grace, but it ends long after these records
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
        for minute in range(10):
            await t.send("prices", minute, key="all")
            for key in [BUSY, BEHIND, BEHIND] if minute == 0 else [BUSY]:
                await t.send("sales", 1, key=key)
            await t.advance(60)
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
