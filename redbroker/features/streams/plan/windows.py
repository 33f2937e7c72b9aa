"""Which windows a record belongs to, and until when they accept records.

    tumbling(size=10)              |0      10      20      30
    hopping(size=10, advance=5)    |0      10      20             start inclusive, end exclusive
                                       |5      15      25
    tumbling("month", tz=…)        the months of a time zone
    sliding(difference=10)         all records that are at most 10 apart, both ends inclusive
    session(gap=10)                all records of a key without a gap of more than 10

A window closes when the stream time reaches its end plus `grace`. Later records for it are late.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from functools import wraps
from itertools import repeat
from typing import Literal, NamedTuple, cast, get_args

from redbroker.base.arguments import load_time_zone
from redbroker.base.durations import Span
from redbroker.base.errors import KafkaError
from redbroker.features.streams.plan.durations import parse_duration_ms
from redbroker.features.streams.plan.nodes import build_topology_error

__all__ = [
    "CalendarWindows",
    "SessionWindows",
    "SlidingWindows",
    "TimeWindows",
    "Windows",
    "check_windows",
    "hopping",
    "make_window_end_function",
    "session",
    "sliding",
    "tumbling",
]

Period = Literal["day", "week", "month", "year"]


class PeriodRule(NamedTuple):
    """How to count the periods of a calendar, such as months.

    max_days        the length of the longest such period, in days
    get_number      given a day, returns the number of its period. Consecutive periods have consecutive numbers
    get_first_day   given the number of a period, returns its first day
    """

    max_days: int
    get_number: Callable[[date], int]
    get_first_day: Callable[[int], date]


PERIODS = {
    "day": PeriodRule(1, date.toordinal, date.fromordinal),
    "week": PeriodRule(7, lambda day: (day.toordinal() - 1) // 7, lambda week: date.fromordinal(7 * week + 1)),
    "month": PeriodRule(
        31, lambda day: 12 * day.year + day.month - 1, lambda month: date(month // 12, month % 12 + 1, 1)
    ),
    "year": PeriodRule(366, lambda day: day.year, lambda year: date(year, 1, 1)),
}


@dataclass(frozen=True)
class TimeWindows:
    """Windows of one size, as `tumbling` and `hopping` return them. The start is inclusive, and the end exclusive.

    size_ms      the length of a window
    advance_ms   windows begin at multiples of this, counted from 1970
    grace_ms     how long after its end a window still accepts records, in stream time
    """

    size_ms: int
    advance_ms: int
    grace_ms: int

    @property
    def open_ms(self) -> int:
        """How long after its start a window closes at the latest."""
        return self.size_ms + self.grace_ms

    @property
    def layout(self) -> str:
        """What the stored windows depend on, as a string for the description. `make_window_end_function` parses it."""
        return f"{self.size_ms}/{self.advance_ms}"

    def starts(self, times_ms: Sequence[int]) -> tuple[Sequence[int], Sequence[int]]:
        """Find the windows that contain each of these times. Hopping windows overlap, so a time can be in several.

        Return two sequences of equal length, with one item for each pair of a time and a window: the start of the
        window, and the index of the time in `times_ms`.
        """
        size = self.size_ms
        advance = self.advance_ms
        if size == advance:
            return [time_ms - time_ms % size for time_ms in times_ms], range(len(times_ms))
        starts: list[int] = []
        indexes: list[int] = []
        for index, time_ms in enumerate(times_ms):
            # The first multiple of `advance` after `time_ms - size`. No window starts before 0.
            first_start = max(0, time_ms - size + advance) // advance * advance
            window_starts = range(first_start, time_ms + 1, advance)
            starts += window_starts
            indexes += repeat(index, len(window_starts))
        return starts, indexes

    def closed(self, now_ms: Sequence[int]) -> Sequence[int]:
        """Return a cutoff for each stream time in `now_ms`: windows that start at or before it are closed by then."""
        open_ms = self.open_ms
        return [stream_ms - open_ms for stream_ms in now_ms]

    def end_ms(self, start_ms: int) -> int:
        """Return the exclusive end of the window with this start."""
        return start_ms + self.size_ms


@dataclass(frozen=True)
class CalendarWindows(TimeWindows):
    """The days, weeks, months or years of a time zone. `size_ms` is that of the longest one."""

    period: Period
    tz: str

    @property
    def layout(self) -> str:
        return f"{self.period} {self.tz}"

    def starts(self, times_ms: Sequence[int]) -> tuple[Sequence[int], Sequence[int]]:
        """Return the start of the period that contains each time, and the indexes of these times."""
        starts = []
        start = 0
        end = 0
        for time_ms in times_ms:
            if not start <= time_ms < end:
                start, end = self._find_bounds(time_ms)
            starts.append(start)
        return starts, range(len(times_ms))

    def closed(self, now_ms: Sequence[int]) -> Sequence[int]:
        """Return a cutoff for each stream time in `now_ms`: windows that start at or before it are closed by then."""
        oldest_open_starts, _ = self.starts([stream_ms - self.grace_ms for stream_ms in now_ms])
        return [start - 1 for start in oldest_open_starts]

    def end_ms(self, start_ms: int) -> int:
        """Return the exclusive end of the period with this start."""
        _, end_ms = self._find_bounds(start_ms)
        return end_ms

    def _find_bounds(self, time_ms: int) -> tuple[int, int]:
        """Return the start and the end of the period that contains a time. No window begins before 1970."""
        time_zone = load_time_zone(self.tz)
        rule = PERIODS[self.period]
        local_day = datetime.fromtimestamp(time_ms // 1000, time_zone).date()
        period_number = rule.get_number(local_day)
        starts = []
        # Look at the neighbouring periods, too: a change of daylight saving time can set the clock back over midnight.
        for nearby_number in range(period_number - 1, period_number + 3):
            day = rule.get_first_day(nearby_number)
            midnight = datetime(day.year, day.month, day.day, tzinfo=time_zone)
            starts.append(round(midnight.timestamp() * 1000))
        next_index = bisect_right(starts, time_ms)
        return max(0, starts[next_index - 1]), starts[next_index]


def make_window_end_function(layout: str) -> Callable[[int], int]:
    """Return a function that gives the end of a stored time window by its start.

    `layout` comes from the stored description: "<size>/<advance>" in ms, or "<period> <time zone>".
    """
    return parse_time_windows(layout, grace_ms=0).end_ms


def parse_time_windows(layout: str, grace_ms: int) -> TimeWindows:
    """Return the windows that have this `TimeWindows.layout`."""
    size, _, advance = layout.partition("/")
    if size.isdigit():
        return TimeWindows(int(size), int(advance), grace_ms)
    period, _, tz = layout.partition(" ")
    return tumbling(period, tz=tz, grace=timedelta(milliseconds=grace_ms))


@dataclass(frozen=True)
class SlidingWindows:
    """Windows that end at a record, or begin just after one, as `sliding` returns them. Both ends are inclusive.

    difference_ms   how far apart the records of a window are at most
    grace_ms        how long after its end a window still accepts records, in stream time
    """

    difference_ms: int
    grace_ms: int

    @property
    def open_ms(self) -> int:
        """How long after its start a window closes."""
        return self.difference_ms + self.grace_ms


@dataclass(frozen=True)
class SessionWindows:
    """Windows that grow with each record of a key, as `session` returns them.

    gap_ms     a session ends if its key has no record for longer than this
    grace_ms   how long after this gap a session still accepts records, in stream time
    """

    gap_ms: int
    grace_ms: int

    @property
    def open_ms(self) -> int:
        """How long after its start a window closes at the earliest."""
        return self.gap_ms + self.grace_ms


Windows = TimeWindows | SlidingWindows | SessionWindows


def check_windows(windows: object) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY unless this is a result of `tumbling`, `hopping`, `sliding` or `session`."""
    if not isinstance(windows, Windows):
        size = repr(windows).removeprefix("datetime.") if isinstance(windows, Span) else '"5m"'
        raise build_topology_error(
            f'an object of {type(windows).__name__} is not a window. Fix: windowed_by(tumbling({size}, grace="10s"))'
        )


def build_missing_grace_error(operation: str) -> KafkaError:
    """Return the error for a window or a join of streams without `grace`, for which no default is safe."""
    return build_topology_error(
        f"{operation} needs grace=: how long it waits for records that arrive out of order. Later ones are missing from"
        ' its results. Fix: add grace="1m", or grace="0s" if records are always in order'
    )


def requires_grace[**Arguments, Made](make_windows: Callable[Arguments, Made]) -> Callable[Arguments, Made]:
    """Let a call without `grace` raise an error that names the fix, in place of Python's TypeError."""

    @wraps(make_windows)
    def check_and_make(*arguments: Arguments.args, **options: Arguments.kwargs) -> Made:
        if "grace" not in options:
            raise build_missing_grace_error(f"{make_windows.__name__}()")
        return make_windows(*arguments, **options)

    return check_and_make


@requires_grace
def tumbling(size: Period | Span, *, grace: Span, tz: str | None = None) -> TimeWindows:
    """Return windows for `windowed_by` that follow each other, so that each record is in exactly one.

    size    a duration: windows begin at its multiples since 1970. With `tz`: "day", "week" (from Monday), "month" or
            "year"
    grace   how long after its end a window still accepts records, in stream time. Later ones are missing from it
    tz      the time zone of the calendar. If its clock changes, a day has 23 or 25 hours

    A window is one interval of time, so where a clock goes back across midnight, the repeated minutes are not grouped
    by their local date.

    Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if a duration is wrong, or if only one of a period and `tz` is
    given.

    orders.group_by_key().windowed_by(tumbling("5m", grace="10s")).count()
    orders.group_by_key().windowed_by(tumbling("month", tz="Europe/Berlin", grace="10s")).final().count()
    """
    if isinstance(size, str) and size.isalpha():
        if size not in PERIODS:
            raise build_topology_error(
                f'size={size!r} is unknown. Fix: use {", ".join(get_args(Period))} or a duration such as "1h"'
            )
        if tz is None:
            raise build_topology_error(f'a {size} needs a time zone. Fix: add tz="Europe/Berlin"')
        load_time_zone(tz)  # raises if it is unknown
        longest_ms = (24 * PERIODS[size].max_days + 1) * 3_600_000  # an hour more, if the clock changes
        return CalendarWindows(longest_ms, longest_ms, parse_duration_ms("grace", grace), cast("Period", size), tz)
    if tz is not None:
        raise build_topology_error(f'tz={tz!r} needs a day, week, month or year. Fix: tumbling("day", tz="{tz}", …)')
    size_ms = parse_duration_ms("size", size, min_ms=1)
    return TimeWindows(size_ms, size_ms, parse_duration_ms("grace", grace))


@requires_grace
def hopping(size: Span, advance: Span, *, grace: Span) -> TimeWindows:
    """Return windows for `windowed_by` that last `size` and begin every `advance`.

    They overlap, so a record is in several.

    A window accepts records until `grace` after its end, in stream time. Raises a KafkaError with
    STREAMS_INVALID_TOPOLOGY if a duration is wrong, or if `advance` is longer than `size`.

    orders.group_by_key().windowed_by(hopping("1h", "5m", grace="10s")).count()
    """
    size_ms = parse_duration_ms("size", size, min_ms=1)
    advance_ms = parse_duration_ms("advance", advance, min_ms=1)
    if advance_ms > size_ms:
        raise build_topology_error(
            f"advance={advance} is longer than size={size}, so records between windows would be lost"
        )
    return TimeWindows(size_ms, advance_ms, parse_duration_ms("grace", grace))


@requires_grace
def sliding(difference: Span, *, grace: Span) -> SlidingWindows:
    """Return windows for `windowed_by`: one for each set of a key's records that are at most `difference` apart.

    A window accepts records until `grace` after its end, in stream time. Raises a KafkaError with
    STREAMS_INVALID_TOPOLOGY if a duration is wrong.

    logins.group_by_key().windowed_by(sliding("1m", grace="10s")).count()
    """
    return SlidingWindows(parse_duration_ms("difference", difference), parse_duration_ms("grace", grace))


@requires_grace
def session(gap: Span, *, grace: Span) -> SessionWindows:
    """Return windows for `windowed_by` that end when their key has no record for longer than `gap`.

    A session accepts records until `grace` after this gap, in stream time. A record between two sessions can merge
    them. Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if a duration is wrong.

    clicks.group_by_key().windowed_by(session("30m", grace="10s")).count()
    """
    return SessionWindows(parse_duration_ms("gap", gap), parse_duration_ms("grace", grace))
