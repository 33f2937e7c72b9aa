"""The times of a schedule: as cron writes them, or every so often.

find_next_time_ms("0 3 * * *", "Europe/Berlin", now_ms)       each day at 3:00 there
find_next_time_ms("15m", "UTC", now_ms)                       0:00, 0:15, 0:30, …
"""

from __future__ import annotations

import re

from redbroker.base.arguments import load_time_zone
from redbroker.base.durations import Duration, to_ms
from redbroker.base.units import parse_time_ms

INTERVAL_MS_MIN = 1_000
ZONE_NAME = re.compile(r"[!-~]{0,100}")


def encode_timetable(every: Duration, tz: str) -> str:
    """Return the times of a schedule as they are stored, such as "UTC 900000ms" or "Europe/Berlin 0 3 * * *".

    Raises ValueError if `every` or `tz` is wrong.
    """
    if isinstance(every, str):
        every = _join_lines(every)
    is_cron = isinstance(every, str) and " " in every.strip() and parse_time_ms(every) is None
    times = str(every) if is_cron else f"{to_ms('every', every)}ms"
    find_next_time_ms(times, tz, after_ms=0)  # raises if there is no such time
    if not is_cron and not ZONE_NAME.fullmatch(str(tz)):
        tz = "UTC"  # an interval ignores `tz`, so that can be anything
    return f"{tz} {times}"


def split_timetable(timetable: str) -> tuple[str, str]:
    """Split the stored times of a schedule into `every` and `tz`, without line ends."""
    tz, _, every = timetable.partition(" ")
    return _join_lines(every), _join_lines(tz)


def clean_timetable(timetable: str) -> str:
    """Return stored times without line ends. Version 0.8.0 stores them, but cannot read them."""
    every, tz = split_timetable(timetable)
    return f"{tz} {every}"


def _join_lines(text: str) -> str:
    """Replace line ends and other unprintable white space with one space between the words.

    A printable string stays as it is: earlier versions would take another spelling for other times.
    """
    return text if text.expandtabs().isprintable() else " ".join(text.split())


def find_next_time_ms(every: str, tz: str, after_ms: int) -> int:
    """Return the first time of a schedule that is later than `after_ms`, in ms since 1970.

    `every` is an interval, or a cron line if it has spaces. Raises ValueError if it is wrong or has no such time.
    """
    if " " not in every:
        interval_ms = to_ms("every", every, min_ms=INTERVAL_MS_MIN)
        return (after_ms // interval_ms + 1) * interval_ms
    from cronsim import CronSimError

    from redbroker.jobs.local_times import find_next_time

    try:
        return find_next_time(every, load_time_zone(tz), after_ms // 1000) * 1000
    except (CronSimError, StopIteration) as error:
        reason = str(error) or "there is no such day"
        raise ValueError(
            f'every = {every!r} is wrong: {reason}. Write it as for cron: every="0 3 * * *" is each day at 3:00.'
        ) from None
