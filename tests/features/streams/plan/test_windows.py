"""Windows that follow the calendar of a time zone. test_stream_model.py has those of one size."""

from datetime import datetime, timedelta
from itertools import pairwise
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from redbroker import KafkaError, RedBroker, WindowedKey, hopping, session, sliding, tumbling
from tests.support.streams import send_together

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000


def ms(year: int, month: int, day: int, hour: int = 0, *, tz: str = "Europe/Berlin") -> int:
    return int(datetime(year, month, day, hour, tzinfo=ZoneInfo(tz)).timestamp() * 1000)


@pytest.mark.parametrize("period", ["day", "week", "month", "year"])
@pytest.mark.parametrize(
    "tz",
    [
        "UTC",
        "Europe/Berlin",
        "America/Havana",  # a midnight happens twice
        "America/Santiago",  # a midnight is missing
        "Asia/Beirut",  # the clock goes back at midnight
        "America/St_Johns",  # and, until 2011, one minute later
        "Pacific/Apia",  # 30 December 2011 is missing
    ],
)
def test_each_time_is_in_one_window(period: Any, tz: str) -> None:
    windows = tumbling(period, tz=tz, grace="0s")
    zone = ZoneInfo(tz)
    first_ms = ms(2010, 12, 31, tz=tz)
    last_ms = ms(2012, 1, 3, tz=tz)
    times_ms = range(first_ms, last_ms, HOUR_MS // 2)
    starts, places = windows.starts(times_ms)
    assert list(places) == list(range(len(times_ms)))
    ends = {start: windows.end_ms(start) for start in dict.fromkeys(starts)}
    assert all(start <= time_ms < ends[start] for start, time_ms in zip(starts, times_ms, strict=True))
    assert list(ends.values())[:-1] == list(ends)[1:]
    for start, end in ends.items():
        first, last = (datetime.fromtimestamp(each / 1000, zone) for each in (start, end - 1))
        if tz != "America/St_Johns":
            assert first.weekday() == 0 if period == "week" else getattr(first, period) == getattr(last, period)


@pytest.mark.parametrize(("day", "hours"), [((2025, 3, 30), 23), ((2025, 10, 26), 25), ((2025, 5, 1), 24)])
async def test_a_day_ends_at_midnight(app: RedBroker, day: tuple[int, int, int], hours: int) -> None:
    app.topic("out", key=WindowedKey, value=int)
    days = tumbling("day", tz="Europe/Berlin", grace=timedelta(hours=1))
    orders = app.stream("orders", partitions=1).group_by_key()
    orders.windowed_by(days, late="late").final().count().to("out")
    start = ms(*day)
    end = start + hours * HOUR_MS
    async with app.test() as t:
        times = [start, end - 1, end, end + HOUR_MS - 1, start]
        await send_together(t, "orders", [("a", 1, time_ms) for time_ms in times])
        assert await t.records("out") == await t.records("late") == []
        await send_together(t, "orders", [("a", 2, end + HOUR_MS), ("a", 3, end - 1)])
        assert [(each.key, each.value) for each in await t.records("out")] == [(WindowedKey("a", start, end), 3)]
        assert await t.sent("late") == [b"3"]


async def test_months_are_kept_for_queries(app: RedBroker) -> None:
    months = tumbling("month", tz="Europe/Berlin", grace="0s")
    orders = app.stream("orders", partitions=1).group_by_key()
    orders.windowed_by(months, retention=timedelta(days=58)).count(store="months")
    starts = [ms(2025, month, 1) for month in range(2, 6)]
    async with app.test() as t:
        await send_together(t, "orders", [("a", 1, time_ms) for start in starts[:3] for time_ms in (start, start + 1)])
        found = [(WindowedKey("a", start, end), 2) for start, end in pairwise(starts)]
        query = app.query("months")
        assert list((await query.windows("a")).items()) == sorted([each async for each in query.items()]) == found[1:]
        assert await query.get(found[1][0]) == 2


@pytest.mark.parametrize(
    ("arguments", "fix"),
    [
        ({"size": "day"}, 'Fix: add tz="Europe/Berlin"'),
        ({"size": "hour", "tz": "UTC"}, "Fix: use day, week, month, year or a duration"),
        ({"size": timedelta(days=1), "tz": "Asia/Tokyo"}, 'Fix: tumbling("day", tz="Asia/Tokyo", …)'),
        ({"size": "day", "tz": "Berlin"}, 'Write it as tz="Europe/Berlin"'),
    ],
)
def test_wrong_calendars_are_rejected(arguments: dict[str, Any], fix: str) -> None:
    with pytest.raises((KafkaError, ValueError)) as caught:
        tumbling(**arguments, grace="0s")
    assert fix in str(caught.value)


@pytest.mark.parametrize(
    ("make_windows", "sizes"),
    [(tumbling, ["1m"]), (hopping, ["1m", "5s"]), (sliding, ["1m"]), (session, ["1m"])],
)
def test_each_kind_of_window_needs_a_grace_which_can_be_zero(make_windows: Any, sizes: list[str]) -> None:
    with pytest.raises(KafkaError, match=rf'{make_windows.__name__}\(\) needs grace=.*Fix: add grace="1m"'):
        make_windows(*sizes)
    assert make_windows(*sizes, grace="0s").grace_ms == 0
