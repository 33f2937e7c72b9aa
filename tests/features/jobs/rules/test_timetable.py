"""When schedules are due."""

import os
import subprocess
import sys
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from redbroker.features.jobs.rules.timetable import (
    check_timetable,
    encode_timetable,
    find_next_time_ms,
    split_timetable,
)

BERLIN = "Europe/Berlin"


def at(text: str, tz: str = "UTC") -> int:
    return round(datetime.fromisoformat(text).replace(tzinfo=ZoneInfo(tz)).timestamp() * 1000)


@pytest.mark.parametrize(
    ("every", "tz", "after", "expected"),
    [
        ("0 3 * * *", "UTC", "2026-01-01 02:59:59", "2026-01-01 03:00"),
        ("0 3 * * *", "UTC", "2026-01-01 03:00", "2026-01-02 03:00"),
        ("0 3 * * *", BERLIN, "2026-07-01 00:00", "2026-07-01 03:00"),
        ("30 2 * * *", BERLIN, "2026-03-29 00:00", "2026-03-29 03:00"),  # 2:30 does not exist on this day
        ("*/15 * * * MON-FRI", "UTC", "2026-01-02 23:59", "2026-01-05 00:00"),
    ],
)
def test_the_next_time_of_a_cron_line(every: str, tz: str, after: str, expected: str) -> None:
    assert find_next_time_ms(*split_timetable(encode_timetable(every, tz)), at(after, tz)) == at(expected, tz)


@pytest.mark.parametrize("every", ["15m", "15 minutes", 900])
def test_intervals_are_the_same_in_each_process(every: Any) -> None:
    found = split_timetable(encode_timetable(every, "UTC"))
    assert (
        find_next_time_ms(*found, at("2026-01-01 10:07"))
        == find_next_time_ms(*found, at("2026-01-01 10:00"))
        == at("2026-01-01 10:15")
    )


@pytest.mark.parametrize(
    ("every", "tz", "error"),
    [
        ("61 3 * * *", "UTC", r'Write it as for cron: every="0 3 \* \* \*" is each day at 3:00'),
        ("0 3 30 2 *", "UTC", "every = '0 3 30 2 \\*' is wrong"),
        ("daily", "UTC", "every = 'daily' is wrong: expected a time"),
        ("10ms", "UTC", 'the minimum is "1s"'),
        ("0 3 * * *", "Berlin", r'tz = .Berlin. is not a time zone\. Write it as tz="Europe/Berlin"'),
    ],
)
def test_the_error_shows_a_right_value(every: str, tz: str, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        encode_timetable(every, tz)


def test_time_zones_are_known_where_the_system_has_none() -> None:
    program = (
        "from redbroker.features.jobs.rules.timetable import encode_timetable;"
        " print(encode_timetable('0 3 * * *', 'Europe/Berlin'))"
    )
    ended = subprocess.run(
        [sys.executable, "-c", program], env=os.environ | {"PYTHONTZPATH": ""}, capture_output=True, text=True
    )
    assert (ended.stdout, ended.stderr) == ("Europe/Berlin 0 3 * * *\n", "")


@pytest.mark.parametrize(
    ("every", "tz", "expected"),
    [
        ("1d", BERLIN, "no effect on the interval"),
        ("*/90 * * * *", "UTC", "above 60 minutes"),
        ("0 */36 * * *", BERLIN, "above 24 hours"),
    ],
)
def test_times_that_are_not_what_they_say_are_refused(every: str, tz: str, expected: str) -> None:
    with pytest.raises(ValueError, match=expected):
        check_timetable(every, tz)


@pytest.mark.parametrize(("every", "tz"), [("15m", BERLIN), ("90m", "UTC"), ("*/60 */2 * * *", BERLIN)])
def test_ordinary_times_are_accepted(every: str, tz: str) -> None:
    check_timetable(every, tz)


def test_a_short_interval_is_reported_as_it_was_written() -> None:
    with pytest.raises(ValueError, match="every = 0 is wrong"):
        encode_timetable(0, "UTC")
