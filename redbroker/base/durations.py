"""Reads each duration that the SDK takes: a string with a unit, a `timedelta`, or a number.

A number is in milliseconds if the name of the argument ends with `_ms`, and otherwise in seconds.

    >>> [to_ms("delay", delay) for delay in ("30s", "1h30m", timedelta(minutes=2), 0.25)]
    [30000, 5400000, 120000, 250]
"""

import functools
import math
from datetime import datetime, timedelta
from numbers import Real
from typing import Any, NamedTuple

from redbroker.base.units import MS_BY_UNIT, is_bare_number, parse_exact_ms

Span = str | timedelta
"""A duration that says its unit: `"30s"` or `timedelta(seconds=30)`."""
Duration = Span | float

ONE_MS = timedelta(milliseconds=1)
JOB_WAIT_MS_MAX = 100 * 365 * MS_BY_UNIT["day"]
"""The longest time that a job or its result waits."""
EVENT_DELAY_MS_MAX = 30 * 365 * MS_BY_UNIT["day"]
"""A longer delay is a time since 1970, passed by mistake."""
TIMEDELTA_MS_MAX = timedelta.max // ONE_MS
"""The longest time that a `timedelta` can represent."""
WITH_UNIT = 'a time with a unit, such as "30s", "15m" or "7d"'
TOO_FINE = 'it would count as 0; expected 0, or at least "1ms"'


class DurationError(ValueError):
    """An argument is no duration, or is outside of its limits."""


class StartTime(NamedTuple):
    """When a job can start, or an event is due: at the time `due_ms`, or `delay_ms` from now.

    Redis compares both with its own clock. At most one of them is set, and the other one is 0.
    """

    due_ms: int = 0
    delay_ms: int = 0

    @property
    def is_later(self) -> bool:
        """Whether there is a time or a delay."""
        return self.due_ms > 0 or self.delay_ms > 0

    def compute_due_ms(self, now_ms: int) -> int:
        """Return the due time if the delay begins at `now_ms`, or 0 if there is neither a time nor a delay."""
        return now_ms + self.delay_ms if self.delay_ms else self.due_ms


IMMEDIATELY = StartTime()


def to_ms(name: str, duration: Duration, *, min_ms: int = 0, max_ms: int = JOB_WAIT_MS_MAX) -> int:
    """Convert the argument `name` to whole milliseconds. A number is in seconds.

    Raises `DurationError` if it is not a duration, or outside of the limits. A duration of less than 1 ms is no error,
    although it may be rounded to 0: programs can get such a value when they compute `delay=due - now`.
    """
    return round(_argument_to_ms(name, duration, number_unit="seconds", min_ms=min_ms, max_ms=max_ms))


def span_to_ms(name: str, span: Span, *, min_ms: int = 0) -> int:
    """Convert the argument `name`, which must state its unit, to milliseconds.

    This is for arguments in which a number could mean seconds or milliseconds. Raises `DurationError` for a number, and
    for a fraction of a millisecond: nothing is rounded.
    """
    ms = _argument_to_ms(name, span, number_unit=None, min_ms=min_ms, max_ms=TIMEDELTA_MS_MAX)
    if ms % 1:
        raise _make_error(name, span, "expected a whole number of milliseconds")
    return int(ms)


def to_seconds(name: str, duration: Duration, *, above_zero: bool = False) -> float:
    """Convert the argument `name` to seconds. A number is returned unchanged, and `math.inf` means no limit.

    Raises `DurationError` if it is no duration, if it is negative, or if it is 0 and `above_zero` is set.
    """
    if isinstance(duration, bool):  # `drain_s=should_wait and 10` can give False, which counts as 0
        duration = int(duration)
    max_ms = TIMEDELTA_MS_MAX if isinstance(duration, str) else math.inf
    ms = _argument_to_ms(name, duration, number_unit="seconds", min_ms=0, max_ms=max_ms)
    if above_zero and not ms:
        raise _make_error(name, duration, "expected more than 0")
    if isinstance(duration, Span):  # a string or a timedelta
        return ms / 1000
    return duration


def parse_time_limit_s(timeout_s: Duration | None) -> float | None:
    """Convert the `timeout_s` of a handler or job to seconds, which must be more than 0. None means no limit."""
    return None if timeout_s is None else to_seconds("timeout_s", timeout_s, above_zero=True)


def parse_wait_s(name: str, duration: Duration) -> float:
    """Convert the argument `name`, which says how long a call may wait, to seconds. Raises `DurationError`.

    A number is in milliseconds if the name ends with `_ms`, and else in seconds. A negative number or timedelta comes
    from a deadline that has passed, and gives 0. A negative string is an error.
    """
    if isinstance(duration, bool):  # `should_wait and 10` can give False, which counts as 0
        duration = int(duration)
    unit = "milliseconds" if name.endswith("_ms") else "seconds"
    if isinstance(duration, str):
        ms = _argument_to_ms(name, duration, number_unit=unit, min_ms=0, max_ms=TIMEDELTA_MS_MAX)
    else:
        ms = _argument_to_ms(name, duration, number_unit=unit, min_ms=-math.inf, max_ms=math.inf)
    if isinstance(duration, Span) or unit == "milliseconds":
        return max(0, ms / 1000)
    return max(0, duration)  # a number of seconds needs no conversion


def parse_start_time(delay: Duration | None, at: datetime | None) -> StartTime:
    """Convert the arguments `delay` and `at` of a send. Raises ValueError if they are wrong."""
    if at is None and isinstance(delay, str):
        return _parse_delay_string(delay)
    if at is None:
        return IMMEDIATELY if delay is None else StartTime(delay_ms=to_ms("delay", delay))
    if delay is not None:
        raise ValueError("delay and at cannot be combined. Fix: remove one of them.")
    if not hasattr(at, "tzinfo"):
        raise ValueError(f"at = {at!r} is no datetime. Fix: at=datetime(…, tzinfo=ZoneInfo('Europe/Berlin')).")
    if at.tzinfo is None:
        raise ValueError(f"at = {at!r} has no time zone. Fix: at=datetime(…, tzinfo=ZoneInfo('Europe/Berlin')).")
    return StartTime(due_ms=max(1, round(at.timestamp() * 1000)))  # 0 would mean that it has no time


def parse_event_start(delay: Duration | None, at: datetime | None, timestamp_ms: int | None = None) -> StartTime | None:
    """Return when an event is due, or None if it is an ordinary record. Raises ValueError if an argument is wrong."""
    if delay is None and at is None:
        return None
    if timestamp_ms is not None:
        raise ValueError(
            "timestamp_ms cannot be combined with delay or at: the timestamp is the time at which the event is due."
            " Fix: remove timestamp_ms."
        )
    if isinstance(at, timedelta):
        raise ValueError(f"at = {at!r} is a duration. Fix: pass it as delay.")
    start = parse_start_time(delay, at)
    if start.delay_ms > EVENT_DELAY_MS_MAX:  # the event could not be cancelled
        raise ValueError(f"delay = {delay!r} is over 30 years. Fix: pass a point in time as at=datetime(…).")
    return start if start.is_later else None


@functools.lru_cache(maxsize=256)
def _parse_delay_string(delay: str) -> StartTime:
    """Return the start after a delay such as "30s". It is cached, because parsing takes a tenth of a send."""
    return StartTime(delay_ms=to_ms("delay", delay))


def convert_to_unit(value: Any, unit: str, *, whole_ms: bool = True) -> Any:
    """Convert a setting such as `"2h"` or a timedelta to a number of `unit`, which is an int if possible.

    Other values, also strings with only a number, are returned unchanged, for the caller to validate. With `whole_ms`,
    the duration is first rounded to milliseconds, and it is an error if that turns it into 0.

    Raises ValueError. Its message does not name the setting, so that the caller can add the name.
    """
    if not isinstance(value, Span) or is_bare_number(value):
        return value
    ms = _to_ms(value, number_unit=unit, min_ms=0, max_ms=math.inf)
    if whole_ms and ms:
        ms = round(ms)
        if ms == 0:
            raise ValueError(TOO_FINE)
    unit_ms = MS_BY_UNIT[unit]
    return ms / unit_ms if ms % unit_ms else ms // unit_ms


def _argument_to_ms(name: str, duration: Duration, *, number_unit: str | None, min_ms: float, max_ms: float) -> float:
    """Convert the argument `name` to milliseconds. Raises a `DurationError` that names the argument."""
    try:
        return _to_ms(duration, number_unit=number_unit, min_ms=min_ms, max_ms=max_ms)
    except ValueError as reason:
        raise _make_error(name, duration, reason) from None


def _to_ms(duration: Any, *, number_unit: str | None, min_ms: float, max_ms: float) -> float:
    """Convert a duration to milliseconds, and check its limits.

    A number is in `number_unit`. If that is None, numbers are rejected. Raises ValueError with a message that does not
    name the argument, so that the caller can add the name.
    """
    ms: Any = None
    if isinstance(duration, timedelta):
        has_fraction = bool(duration % ONE_MS)
        ms = duration / ONE_MS if has_fraction else duration // ONE_MS  # an int if possible
    elif isinstance(duration, str):
        ms = parse_exact_ms(duration.removeprefix("-"))
        if ms and duration.startswith("-"):
            ms = -ms
    elif number_unit and isinstance(duration, int | float | Real) and not isinstance(duration, bool):
        ms = duration * MS_BY_UNIT[number_unit]
    if ms is None or ms != ms:  # only NaN differs from itself
        raise ValueError(_explain_rejection(duration, number_unit))
    if ms < min_ms:
        raise ValueError(f'the minimum is "{_format_ms(min_ms)}"')
    if ms > max_ms:
        max_days = max_ms // MS_BY_UNIT["day"]
        raise ValueError(f'the maximum is "{max_days}d"')
    return ms  # type: ignore[no-any-return]


def _explain_rejection(value: object, number_unit: str | None) -> str:
    """Return why a value is no duration, and what is expected. Without a `number_unit`, numbers are not allowed."""
    expected = f"expected {WITH_UNIT}"
    if number_unit:
        expected += f", or a number of {number_unit}"
    lacks_unit = is_bare_number(value) or (not number_unit and type(value) in (int, float))
    return f"it has no unit; {expected}" if lacks_unit else expected


def _format_ms(ms: float) -> str:
    """Format milliseconds as `1500ms`, or as `2s` if they are whole seconds."""
    return f"{ms}ms" if ms % 1000 else f"{ms // 1000}s"


def _make_error(name: str, duration: object, reason: object) -> DurationError:
    return DurationError(f"{name} = {duration!r:.100} is wrong: {reason}.")
