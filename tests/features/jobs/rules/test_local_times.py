"""Times of cron lines when clocks are changed. The expected ones come from looking at the clock each minute."""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo, available_timezones

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from redbroker.features.jobs.rules.local_times import find_next_time
from tests.support.repetitions import quick_examples

pytestmark = pytest.mark.slow


DAY = 86_400
MINUTE = timedelta(minutes=1)
ZONES = sorted(available_timezones())

# Days on which clocks are changed: by an hour or half an hour, at night or at midnight, and once by a whole day.
CHANGES = [
    ("Europe/Berlin", "2026-03-29"),
    ("Europe/Berlin", "2026-10-25"),
    ("Europe/London", "2026-10-25"),
    ("America/New_York", "2026-03-08"),
    ("America/New_York", "2026-11-01"),
    ("America/Havana", "2026-03-08"),
    ("America/Havana", "2026-11-01"),
    ("America/Santiago", "2026-04-04"),
    ("America/Santiago", "2026-09-06"),
    ("Australia/Lord_Howe", "2026-04-04"),
    ("Australia/Lord_Howe", "2026-10-03"),
    ("Asia/Beirut", "2026-03-29"),
    ("Pacific/Apia", "2011-12-30"),
    ("Africa/Casablanca", "2025-02-23"),
    ("Asia/Kolkata", "2026-10-25"),
]

minutes = st.sampled_from(["0", "30", "5,59", "0,15,30,45", "10-20", "*/15", "*", "7-59/10"])
hours = st.sampled_from(["0", "1", "2", "3", "0,2", "1-3", "*/2", "*", "0-23", "23", "2,14"])


def utc(text: str) -> int:
    return round(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp())


def values(field: str, end: int) -> set[int]:
    """The numbers that a field of a cron line means."""
    found = set[int]()
    for part in field.split(","):
        span, _, step = part.partition("/")
        first, _, last = ("0", "-", str(end - 1)) if span == "*" else span.partition("-")
        found |= set(range(int(first), int(last or first) + 1, int(step or 1)))
    return found


def expected(minute: str, hour: str, zone: ZoneInfo, start: int, end: int) -> list[int]:
    """The times of `minute hour * * *`, by the rule in local_times.py."""
    wanted_minutes = values(minute, 60)
    wanted_hours = values(hour, 24)
    all_hours = len(wanted_hours) == 24
    counts_again = all_hours or minute.startswith("*") or hour.startswith("*")
    found = set[int]()
    before = None
    for time in range(start - 60, end, 60):
        here = datetime.fromtimestamp(time, zone)
        clock = here.replace(tzinfo=None, fold=0)
        skipped = before + MINUTE if before else clock
        while skipped < clock:
            if skipped.minute in wanted_minutes and skipped.hour in wanted_hours and not all_hours:
                found.add(time)
            skipped += MINUTE
        if clock.minute in wanted_minutes and clock.hour in wanted_hours and (not here.fold or counts_again):
            found.add(time)
        before = clock
    return sorted(each for each in found if each >= start)


@quick_examples(15)
@settings(max_examples=150, deadline=None)
@given(st.sampled_from(CHANGES), minutes, hours)
@example(("Europe/Berlin", "2026-10-25"), "30", "2")
@example(("Europe/Berlin", "2026-10-25"), "*/15", "*")
@example(("Australia/Lord_Howe", "2026-04-04"), "0", "*/2")
def test_each_time_happens_once_when_clocks_are_changed(change: tuple[str, str], minute: str, hour: str) -> None:
    zone = ZoneInfo(change[0])
    start = utc(change[1]) - DAY
    end = start + 3 * DAY
    found = list[int]()
    time = start - 1
    while (time := find_next_time(f"{minute} {hour} * * *", zone, time)) < end:
        found.append(time)
    assert found == expected(minute, hour, zone, start, end)


@quick_examples(60)
@settings(max_examples=300, deadline=None)
@given(
    st.sampled_from(ZONES),
    st.integers(utc("1971-01-01"), utc("2037-01-01")),
    minutes,
    hours,
    st.sampled_from(["* * *", "1 * *", "* * MON", "L * *", "29 2 *"]),
)
def test_the_next_time_is_always_later(zone: str, now: int, minute: str, hour: str, day: str) -> None:
    assert find_next_time(f"{minute} {hour} {day}", ZoneInfo(zone), now) > now


@pytest.mark.parametrize(
    ("line", "day", "times"),
    [
        ("30 2 * * *", "2026-10-25", ["00:30"]),
        ("0 * * * *", "2026-10-25", [f"{hour:02}:00" for hour in range(24)]),
        ("*/30 2 * * *", "2026-10-25", ["00:00", "00:30", "01:00", "01:30"]),
        ("30 2 * * *", "2026-03-29", ["01:00"]),
        ("*/30 2 * * *", "2026-03-29", ["01:00"]),
        ("30 * * * *", "2026-03-29", [f"{hour:02}:30" for hour in range(24)]),
        ("*/20 30 2 * * *", "2026-03-29", ["01:00"]),  # with seconds
        ("0 30 2 * * *", "2026-10-25", ["00:30"]),
    ],
)
def test_times_in_berlin_by_utc(line: str, day: str, times: list[str]) -> None:
    end = utc(day) + DAY
    found = list[str]()
    time = utc(day) - 1
    while (time := find_next_time(line, ZoneInfo("Europe/Berlin"), time)) < end:
        found.append(datetime.fromtimestamp(time, UTC).strftime("%H:%M"))
    assert found == times
