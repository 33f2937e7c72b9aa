"""The next time of a cron line, by the clock of a time zone that is changed twice a year.

Each time of the line happens once, as in Debian's cron, from which people know these lines:

    in autumn, an hour repeats      its times count in the first pass only. If the line has `*` or `*/…` for the minutes
                                    or the hours, or names all hours, they count in both, so that no hour is left out
    in spring, an hour is missing   its times happen together, when it ends. If the line has all hours, they are left
                                    out, because the next ones follow at once

Unlike there, "*/15 2 * * *" also runs on the day in spring that has no such hour.
"""

from bisect import bisect_left
from datetime import UTC, datetime, timedelta, tzinfo
from typing import NamedTuple

from cronsim import CronSim

SECOND = timedelta(seconds=1)
EPOCH = datetime(1970, 1, 1)
HOURS = 24


class Passes(NamedTuple):
    """When a clock shows a wall time first, and when again, in seconds since 1970."""

    first_pass: int
    second_pass: int


def find_next_time(line: str, zone: tzinfo, after: int) -> int:
    """Return the first time of a cron line in a time zone that is later than `after`. Both are seconds since 1970.

    Clock changes are handled as in Debian's cron. In autumn, the clock passes through one hour twice: times in it count
    only in the first pass, unless the line has a wildcard or all hours. In spring, one hour is missing: times in it
    happen when the clock is changed, or are skipped if the line has all hours.

    Raises CronSimError if the line is wrong, and StopIteration if there is no time in 50 years.
    """
    # CronSim only gets wall times: what a clock in the zone shows, without the zone.
    local_after = datetime.fromtimestamp(after, UTC).astimezone(zone)
    wall_after = local_after.replace(tzinfo=None, fold=0)
    is_second_pass = local_after.fold == 1
    wall_times = CronSim(line, wall_after)
    has_all_hours = len(wall_times.hours) == HOURS

    first_pass, second_pass = to_timestamps(wall_after, zone)
    if first_pass < second_pass:  # `after` is in the hour that repeats in autumn
        clock_change = find_clock_change(first_pass, second_pass, zone)
        repeated_start = to_wall_time(clock_change, zone)
        repeated_end = to_wall_time(clock_change - 1, zone) + SECOND
        if not is_second_pass:
            wall_time = next(wall_times)
            if wall_time < repeated_end:
                return to_timestamps(wall_time, zone).first_pass
        has_wildcard = any(part.startswith("*") for part in wall_times.parts[:3])  # seconds, minutes, hours
        if has_all_hours or has_wildcard:  # such a line also counts in the second pass
            wall_time = next(CronSim(line, wall_after if is_second_pass else repeated_start - SECOND))
            if wall_time < repeated_end:
                return to_timestamps(wall_time, zone).second_pass
        wall_times = CronSim(line, repeated_end - SECOND)

    first_pass, second_pass = to_timestamps(next(wall_times), zone)
    if first_pass <= second_pass:
        return first_pass
    # The next time is in the hour that is missing in spring.
    clock_change = find_clock_change(second_pass, first_pass, zone)
    if not has_all_hours:
        return clock_change
    wall_time = next(CronSim(line, to_wall_time(clock_change, zone) - SECOND))
    return to_timestamps(wall_time, zone).first_pass


def to_timestamps(wall_time: datetime, zone: tzinfo) -> Passes:
    """Return the two moments at which a clock in the zone shows `wall_time`, in seconds since 1970.

    Usually both are the same. They differ in the hour that repeats in autumn. For a time in the hour that is skipped in
    spring, `second_pass` is earlier than `first_pass`, and the clock change is between them.
    """
    first_utc = wall_time - get_utc_offset(wall_time.replace(tzinfo=zone, fold=0))
    second_utc = wall_time - get_utc_offset(wall_time.replace(tzinfo=zone, fold=1))
    return Passes((first_utc - EPOCH) // SECOND, (second_utc - EPOCH) // SECOND)


def find_clock_change(low: int, high: int, zone: tzinfo) -> int:
    """Return the first second with the new UTC offset. The zone must change it after `low`, and not after `high`."""
    new_offset = get_utc_offset(datetime.fromtimestamp(high, zone))

    def has_changed(timestamp: int) -> bool:
        return get_utc_offset(datetime.fromtimestamp(timestamp, zone)) == new_offset

    # A binary search for the first second at which `has_changed` is True.
    return low + bisect_left(range(low, high + 1), True, key=has_changed)


def to_wall_time(timestamp: int, zone: tzinfo) -> datetime:
    """Return what a clock in the zone shows at a time in seconds since 1970."""
    return datetime.fromtimestamp(timestamp, zone).replace(tzinfo=None, fold=0)


def get_utc_offset(time: datetime) -> timedelta:
    """Return how far the time zone of a datetime is ahead of UTC at that time."""
    utc_offset = time.utcoffset()
    assert utc_offset is not None
    return utc_offset
