"""Windows behind final windows close as soon as no earlier window can send a result into them."""

import asyncio
from collections import Counter
from datetime import UTC, datetime
from typing import Any

import pytest

from redbroker import RedBroker, hopping, session, sliding, tumbling
from redbroker.features.streams.run.operators import key_windows, time_windows
from redbroker.features.streams.run.outputs.delivery import Delivery

pytestmark = pytest.mark.slow


HOUR_MS = 3_600_000
MONDAY_MS = round(datetime(2025, 12, 22, tzinfo=UTC).timestamp() * 1000)
NEW_YORK = "America/New_York"


def add_up_twice(app: RedBroker, first: Any, second: Any) -> None:
    flights = app.stream("flights").group_by(lambda destination: destination)
    counts = flights.windowed_by(first).final().count()
    counts.group_by(lambda count: "all").windowed_by(second).final().reduce(lambda one, other: one + other).to("totals")


@pytest.mark.parametrize(
    ("first", "second", "closing_hour", "total"),
    [
        (tumbling("1d", grace="0s"), tumbling("1d", grace="0s"), 24, 8),
        (tumbling("6h", grace="0s"), tumbling("1d", grace="0s"), 24, 8),
        (tumbling("1d", grace="3h"), tumbling("1d", grace="0s"), 27, 8),
        (tumbling("day", tz=NEW_YORK, grace="0s"), tumbling("day", tz=NEW_YORK, grace="0s"), 6, 2),
        (
            hopping("12h", "6h", grace="0s"),
            tumbling("1d", grace="0s"),
            30,
            15,
        ),  # the window from 18:00 has a result for Monday
    ],
    ids=["day", "hours", "grace", "calendar", "hopping"],
)
async def test_the_second_window_closes_with_the_last_one_that_can_reach_it(
    app: RedBroker, first: Any, second: Any, closing_hour: int, total: int
) -> None:
    add_up_twice(app, first, second)
    async with app.test() as t:
        for hour in range(0, closing_hour + 1, 3):
            assert await t.sent("totals") == []
            await t.send("flights", hour % 9, timestamp_ms=MONDAY_MS + hour * HOUR_MS)
        assert await t.sent("totals") == [b"%d" % total]


async def test_the_second_window_waits_for_results_that_take_several_commits(
    app: RedBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_windows, "RESULTS_MAX", 2)
    add_up_twice(app, tumbling("1d", grace="0s"), tumbling("1d", grace="0s"))
    hours = range(73)
    async with app.test() as t:
        async with t.backlog():
            for hour in hours:
                await t.send("flights", hour, timestamp_ms=MONDAY_MS + hour * HOUR_MS)
        flights_by_day = Counter(hour // 24 for hour in hours)
        assert list(map(int, await t.sent("totals"))) == [flights_by_day[day] for day in range(3)]


@pytest.mark.parametrize(
    "first",
    [tumbling("1d", grace="0s"), session("1d", grace="0s"), sliding("1ms", grace="1d")],
    ids=["day", "session", "sliding"],
)
async def test_the_second_window_waits_for_the_delivery_of_the_last_of_these_commits(
    app: RedBroker, monkeypatch: pytest.MonkeyPatch, first: Any
) -> None:
    append = Delivery._append

    async def append_slowly(delivery: Delivery, batches: Any) -> Any:
        await asyncio.sleep(0.2)
        return await append(delivery, batches)

    monkeypatch.setattr(Delivery, "_append", append_slowly)
    monkeypatch.setattr(time_windows, "RESULTS_MAX", 2)
    monkeypatch.setattr(key_windows, "KEYS_MAX", 2)
    counts = app.stream("flights", partitions=1).group_by_key().windowed_by(first).final().count()
    totals = counts.group_by(lambda count: "all").windowed_by(tumbling("1d", grace="0s"))
    totals.final().reduce(lambda one, other: one + other).to("totals")
    async with app.test() as t:
        for hour in range(11):
            await t.send("flights", 1, key=f"k{hour}", timestamp_ms=MONDAY_MS + hour * HOUR_MS)
        await t.send("flights", 1, key="k0", timestamp_ms=MONDAY_MS + 72 * HOUR_MS)
        assert await t.sent("totals") == [b"11"]


@pytest.mark.parametrize(("size", "minutes", "wait_minutes"), [("10m", 10, 10), ("1h", 60, 60), ("1d", 1440, 60)])
async def test_the_second_window_waits_for_a_partition_that_is_behind_and_has_no_open_window(
    app: RedBroker, size: str, minutes: int, wait_minutes: int
) -> None:
    counts = app.stream("flights", partitions=2).group_by_key().windowed_by(tumbling(size, grace="0s")).final().count()
    totals = counts.group_by(lambda count: "all").windowed_by(tumbling(size, grace="0s"))
    totals.final().reduce(lambda one, other: one + other).to("totals")
    ahead, behind = "k2", "k3"  # in different partitions
    closing_minute = minutes + wait_minutes
    async with app.test() as t:
        for key, minute in (ahead, 0), (ahead, closing_minute - 1), (behind, minutes - 1), (ahead, closing_minute):
            assert await t.sent("totals") == []
            await t.send("flights", 1, key=key, timestamp_ms=MONDAY_MS + minute * 60_000)
        await t.send("flights", 1, key=behind, timestamp_ms=MONDAY_MS + closing_minute * 60_000)
        assert await t.sent("totals") == [b"2"]
