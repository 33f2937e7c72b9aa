"""Which windows a record belongs to, and until when they accept records.

    tumbling(size=10)              |0      10      20      30
    hopping(size=10, advance=5)    |0      10      20             start inclusive, end exclusive
                                       |5      15      25
    tumbling("month", tz=…)        the months of a time zone
    sliding(difference=10)         all records that are at most 10 apart, both ends inclusive
    session(gap=10)                all records of a key without a pause of more than 10

A window closes when the stream time reaches its end plus `grace`. Later records for it are late.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from itertools import repeat
from typing import Literal, cast, get_args

from redbroker.base.arguments import zone
from redbroker.base.durations import Span
from redbroker.streams.topology import checked_ms, wrong

__all__ = [
    "CalendarWindows",
    "SessionWindows",
    "SlidingWindows",
    "TimeWindows",
    "Windows",
    "check_windows",
    "hopping",
    "session",
    "sliding",
    "tumbling",
    "window_ends",
]

NONE = timedelta()
Period = Literal["day", "week", "month", "year"]
PERIODS: dict[str, tuple[int, Callable[[date], int], Callable[[int], date]]] = {
    "day": (1, date.toordinal, date.fromordinal),
    "week": (7, lambda day: (day.toordinal() - 1) // 7, lambda number: date.fromordinal(7 * number + 1)),
    "month": (31, lambda day: 12 * day.year + day.month - 1, lambda number: date(number // 12, number % 12 + 1, 1)),
    "year": (366, lambda day: day.year, lambda number: date(number, 1, 1)),
}
"""The most days of a period, its number at a day, and its first day."""


@dataclass(frozen=True)
class TimeWindows:
    """Windows of one size, which begin at multiples of `advance_ms`."""

    size_ms: int
    advance_ms: int
    grace_ms: int

    @property
    def open_ms(self) -> int:
        """How long after its start a window closes at the latest."""
        return self.size_ms + self.grace_ms

    @property
    def layout(self) -> str:
        """What the stored windows depend on; see `window_ends`."""
        return f"{self.size_ms}/{self.advance_ms}"

    def starts(self, times_ms: Sequence[int]) -> tuple[Sequence[int], Sequence[int]]:
        """The start of each window that has one of these times, and the place of this time."""
        size = self.size_ms
        advance = self.advance_ms
        if size == advance:
            return [time_ms - time_ms % size for time_ms in times_ms], range(len(times_ms))
        starts: list[int] = []
        places: list[int] = []
        for place, time_ms in enumerate(times_ms):
            found = range(max(0, time_ms - size + advance) // advance * advance, time_ms + 1, advance)
            starts += found
            places += repeat(place, len(found))
        return starts, places

    def closed(self, now_ms: Sequence[int]) -> Sequence[int]:
        """The start of the last window that is closed, or a later time before the next start, at each stream time."""
        open_ms = self.open_ms
        return [each - open_ms for each in now_ms]

    def end_ms(self, start_ms: int) -> int:
        """The end of a window."""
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
        starts = []
        start = 0
        end = 0
        for time_ms in times_ms:
            if not start <= time_ms < end:
                start, end = self._around(time_ms)
            starts.append(start)
        return starts, range(len(times_ms))

    def closed(self, now_ms: Sequence[int]) -> Sequence[int]:
        return [start - 1 for start in self.starts([each - self.grace_ms for each in now_ms])[0]]

    def end_ms(self, start_ms: int) -> int:
        return self._around(start_ms)[1]

    def _around(self, time_ms: int) -> tuple[int, int]:
        """The start and the end of the window at a time. No window begins before 1970."""
        here = zone(self.tz)
        _, number_of, first_day = PERIODS[self.period]

        def start_ms(number: int) -> int:
            day = first_day(number)
            return round(datetime(day.year, day.month, day.day, tzinfo=here).timestamp() * 1000)

        number = number_of(datetime.fromtimestamp(time_ms // 1000, here).date())
        starts = [start_ms(each) for each in range(number - 1, number + 3)]  # a clock can go back to the day before
        place = bisect_right(starts, time_ms)
        return max(0, starts[place - 1]), starts[place]


def window_ends(layout: str) -> Callable[[int], int]:
    """A function that returns the end of a stored time window by its start. `layout`: that of the windows."""
    size, _, _ = layout.partition("/")
    if size.isdigit():
        return lambda start_ms: start_ms + int(size)
    period, _, tz = layout.partition(" ")
    return tumbling(period, tz=tz).end_ms


@dataclass(frozen=True)
class SlidingWindows:
    """Windows that begin or end at a record."""

    difference_ms: int
    grace_ms: int

    @property
    def open_ms(self) -> int:
        """How long after its start a window closes."""
        return self.difference_ms + self.grace_ms


@dataclass(frozen=True)
class SessionWindows:
    """Windows that grow with each record."""

    gap_ms: int
    grace_ms: int

    @property
    def open_ms(self) -> int:
        """How long after its start a window closes at the earliest."""
        return self.gap_ms + self.grace_ms


Windows = TimeWindows | SlidingWindows | SessionWindows


def check_windows(windows: object) -> None:
    """Raise if an argument is not what the functions below return."""
    if not isinstance(windows, Windows):
        size = repr(windows).removeprefix("datetime.") if isinstance(windows, Span) else '"5m"'
        raise wrong(f"an object of {type(windows).__name__} is not a window. Fix: windowed_by(tumbling({size}))")


def tumbling(size: Period | Span, *, grace: Span = NONE, tz: str | None = None) -> TimeWindows:
    """Windows that follow each other: each record is in one. They begin at multiples of `size` since 1970.

    With `tz`, `size` is "day", "week" (from Monday), "month" or "year" in this time zone. If the clock changes, a day
    has 23 or 25 hours.

    orders.group_by_key().windowed_by(tumbling("5m", grace="10s")).count()
    orders.group_by_key().windowed_by(tumbling("month", tz="Europe/Berlin")).final().count()
    """
    if isinstance(size, str) and size.isalpha():
        if size not in PERIODS:
            raise wrong(f'size={size!r} is unknown. Fix: use {", ".join(get_args(Period))} or a duration such as "1h"')
        if tz is None:
            raise wrong(f'a {size} needs a time zone. Fix: tumbling("{size}", tz="Europe/Berlin")')
        zone(tz)
        longest_ms = (24 * PERIODS[size][0] + 1) * 3_600_000
        return CalendarWindows(longest_ms, longest_ms, checked_ms("grace", grace), cast("Period", size), tz)
    if tz is not None:
        raise wrong(f'tz={tz!r} needs a day, week, month or year. Fix: tumbling("day", tz="{tz}")')
    size_ms = checked_ms("size", size, least=1)
    return TimeWindows(size_ms, size_ms, checked_ms("grace", grace))


def hopping(size: Span, advance: Span, *, grace: Span = NONE) -> TimeWindows:
    """Windows of `size` that begin every `advance`. So they overlap, and a record is in several.

    orders.group_by_key().windowed_by(hopping("1h", "5m")).count()
    """
    size_ms = checked_ms("size", size, least=1)
    advance_ms = checked_ms("advance", advance, least=1)
    if advance_ms > size_ms:
        raise wrong(f"advance={advance} is longer than size={size}, so records between windows would be lost")
    return TimeWindows(size_ms, advance_ms, checked_ms("grace", grace))


def sliding(difference: Span, *, grace: Span = NONE) -> SlidingWindows:
    """One window for each different set of records of a key that are at most `difference` apart.

    logins.group_by_key().windowed_by(sliding("1m")).count()
    """
    return SlidingWindows(checked_ms("difference", difference), checked_ms("grace", grace))


def session(gap: Span, *, grace: Span = NONE) -> SessionWindows:
    """Windows that end when a key has no record for longer than `gap`.

    clicks.group_by_key().windowed_by(session("30m")).count()
    """
    return SessionWindows(checked_ms("gap", gap), checked_ms("grace", grace))
