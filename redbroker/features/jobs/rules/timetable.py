"""The times of a schedule: as cron writes them, or every so often.

find_next_time_ms("0 3 * * *", "Europe/Berlin", now_ms)       each day at 3:00 there
find_next_time_ms("15m", "UTC", now_ms)                       0:00, 0:15, 0:30, …
"""

import re

from redbroker.base.arguments import load_time_zone
from redbroker.base.durations import Duration, to_ms
from redbroker.base.units import parse_time_ms

INTERVAL_MS_MIN = 1_000
HOUR_MS = 3_600_000
ZONE_NAME = re.compile(r"[!-~]{0,100}")
CRON_STEP = re.compile(r"/(\d+)")
CRON_FIELDS_FROM_LAST = (("days", 7), ("months", 12), ("days", 31), ("hours", 24), ("minutes", 60), ("seconds", 60))


def encode_timetable(every: Duration, tz: str) -> str:
    """Return the times of a schedule as they are stored, such as "UTC 900000ms" or "Europe/Berlin 0 3 * * *".

    Raises ValueError if `every` or `tz` is wrong.
    """
    if isinstance(every, str):
        every = _join_lines(every)
    is_cron = isinstance(every, str) and " " in every.strip() and parse_time_ms(every) is None
    times = str(every) if is_cron else f"{_to_interval_ms(every)}ms"
    find_next_time_ms(times, tz, after_ms=0)  # raises if there is no such time
    if not is_cron and not ZONE_NAME.fullmatch(str(tz)):
        tz = "UTC"  # an interval ignores `tz`, so that can be anything
    return f"{tz} {times}"


def _to_interval_ms(every: Duration) -> int:
    """Convert an interval to milliseconds. Raises ValueError, with the value as it was written, if it is too short."""
    interval_ms = to_ms("every", every)
    if interval_ms < INTERVAL_MS_MIN:  # after the rounding, which may reach the minimum
        return to_ms("every", every, min_ms=INTERVAL_MS_MIN)
    return interval_ms


def check_timetable(every: Duration, tz: str) -> None:
    """Raise ValueError if `every` or `tz` is wrong, or if the schedule would run at other times than it says."""
    times, _ = split_timetable(encode_timetable(every, tz))
    if " " not in times:
        fits_each_zone = HOUR_MS % _to_interval_ms(every) == 0
        if tz != "UTC" and not fits_each_zone:
            raise ValueError(
                f"tz = {tz!r} has no effect on the interval every = {every!r}, which counts from 1970 in UTC. Fix:"
                ' remove tz, or write the times as for cron, such as every="0 3 * * *".'
            )
        return
    for field, (unit, size) in zip(reversed(times.split()), CRON_FIELDS_FROM_LAST, strict=False):
        if any(int(step) > size for step in CRON_STEP.findall(field)):
            raise ValueError(
                f"every = {every!r}: a step above {size} {unit} matches only the first value of {field!r}. Fix: write"
                ' an interval, such as every="90m".'
            )


def split_timetable(timetable: str) -> tuple[str, str]:
    """Split the stored times of a schedule into `every` and `tz`, without line ends."""
    tz, _, every = timetable.partition(" ")
    return _join_lines(every), _join_lines(tz)


def clean_timetable(timetable: str) -> str:
    """Return stored times without line ends, which a stored schedule can have."""
    every, tz = split_timetable(timetable)
    return f"{tz} {every}"


def _join_lines(text: str) -> str:
    """Replace line ends and other unprintable white space with one space between the words.

    A printable string stays as it is: a schedule that is stored with another spelling counts as changed.
    """
    return text if text.expandtabs().isprintable() else " ".join(text.split())


def find_last_time_ms(every: str, tz: str, first_ms: int, now_ms: int) -> int:
    """Return the last time of a schedule that is not later than `now_ms`. `first_ms` is one such time."""
    last_ms = first_ms
    end_ms = now_ms  # the schedule has no time between this and `now_ms`
    while find_next_time_ms(every, tz, last_ms) <= end_ms:  # a bisection, because millions of times can be missed
        middle_ms = (last_ms + end_ms) // 2
        next_ms = find_next_time_ms(every, tz, middle_ms)
        if next_ms <= end_ms:
            last_ms = next_ms
        else:
            end_ms = middle_ms
    return last_ms


def find_next_time_ms(every: str, tz: str, after_ms: int) -> int:
    """Return the first time of a schedule that is later than `after_ms`, in ms since 1970.

    `every` is an interval, or a cron line if it has spaces. Raises ValueError if it is wrong or has no such time.
    """
    if " " not in every:
        interval_ms = to_ms("every", every, min_ms=INTERVAL_MS_MIN)
        return (after_ms // interval_ms + 1) * interval_ms
    from cronsim import CronSimError

    from redbroker.features.jobs.rules.local_times import find_next_time

    try:
        return find_next_time(every, load_time_zone(tz), after_ms // 1000) * 1000
    except (CronSimError, StopIteration) as error:
        reason = str(error) or "there is no such day"
        raise ValueError(
            f'every = {every!r} is wrong: {reason}. Write it as for cron: every="0 3 * * *" is each day at 3:00.'
        ) from None
