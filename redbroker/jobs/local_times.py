"""The next time of a cron line, by the clock of a time zone that is changed twice a year.

Each time of the line happens once, as in Debian's cron, from which people know these texts:

    in autumn, an hour repeats      its times count in the first pass only. If the line has `*` or `*/…` for the minutes
                                    or the hours, or names all hours, they count in both, so that no hour is left out
    in spring, an hour is missing   its times happen together, when it ends. If the line has all hours, they are left
                                    out, because the next ones follow at once

Unlike there, "*/15 2 * * *" also runs on the day in spring that has no such hour.
"""

from __future__ import annotations

from bisect import bisect_left
from datetime import UTC, datetime, timedelta, tzinfo

from cronsim import CronSim

SECOND = timedelta(seconds=1)
EPOCH = datetime(1970, 1, 1)
HOURS = 24


def next_time(line: str, zone: tzinfo, after: int) -> int:
    """The first time after another one, both in seconds since 1970.

    Raises CronSimError if the line is wrong, and StopIteration if there is no time in 50 years.
    """
    here = datetime.fromtimestamp(after, UTC).astimezone(zone)
    clock = here.replace(tzinfo=None, fold=0)
    is_second_pass = here.fold == 1
    times = CronSim(line, clock)
    all_hours = len(times.hours) == HOURS
    first, second = both_passes(clock, zone)
    if first < second:  # the clock shows this time twice
        change = change_between(first, second, zone)
        begin = clock_at(change, zone)
        end = clock_at(change - 1, zone) + SECOND
        if not is_second_pass and (found := next(times)) < end:
            return both_passes(found, zone)[0]
        if all_hours or any(part.startswith("*") for part in times.parts[:3]):  # seconds, minutes, hours
            found = next(CronSim(line, clock if is_second_pass else begin - SECOND))
            if found < end:
                return both_passes(found, zone)[1]
        times = CronSim(line, end - SECOND)
    found = next(times)
    first, second = both_passes(found, zone)
    if first <= second:
        return first
    change = change_between(second, first, zone)  # the clock never shows this time
    return both_passes(next(CronSim(line, clock_at(change, zone) - SECOND)), zone)[0] if all_hours else change


def both_passes(clock: datetime, zone: tzinfo) -> tuple[int, int]:
    """When a clock shows this time first, and when again.

    Usually, both are the same. If the clock never shows it, the second one is earlier, and the change is between them.
    """
    first, second = (clock - offset(clock.replace(tzinfo=zone, fold=fold)) - EPOCH for fold in (0, 1))
    return first // SECOND, second // SECOND


def change_between(low: int, high: int, zone: tzinfo) -> int:
    """The first second after a change of the clock, which is after `low` and not after `high`."""
    new = offset(datetime.fromtimestamp(high, zone))
    return low + bisect_left(
        range(low, high + 1), True, key=lambda time: offset(datetime.fromtimestamp(time, zone)) == new
    )


def clock_at(time: int, zone: tzinfo) -> datetime:
    """What a clock shows."""
    return datetime.fromtimestamp(time, zone).replace(tzinfo=None, fold=0)


def offset(time: datetime) -> timedelta:
    """How far the clock of a time zone is ahead of UTC."""
    found = time.utcoffset()
    assert found is not None
    return found
