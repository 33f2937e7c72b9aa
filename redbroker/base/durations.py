"""Reads each duration that the SDK takes: a text with a unit, a `timedelta`, or a number.

A number is in milliseconds if the name of the argument ends with `_ms`, and otherwise in seconds.

    >>> [in_ms("delay", each) for each in ("30s", "1h30m", timedelta(minutes=2), 0.25)]
    [30000, 5400000, 120000, 250]
"""

from __future__ import annotations

import math
from datetime import timedelta
from numbers import Real
from typing import Any

from redbroker.base.units import MS, exact_ms, is_bare_number

Span = str | timedelta
"""A duration that says its unit: `"30s"` or `timedelta(seconds=30)`."""
Duration = Span | float

ONE_MS = timedelta(milliseconds=1)
MAX_MS = 100 * 365 * MS["day"]
"""The longest time that a job or its result waits."""
LONGEST_MS = timedelta.max // ONE_MS
WITH_UNIT = 'a time with a unit, such as "30s", "15m" or "7d"'
TOO_FINE = 'it would count as 0; expected 0, or at least "1ms"'


class DurationError(TypeError, ValueError):
    """A wrong duration. Programs catch it as either of the two."""


def in_ms(name: str, duration: Duration, *, least_ms: int = 0, most_ms: int = MAX_MS) -> int:
    """Return the argument `name` in whole ms.

    Less than 1 ms can become 0: programs compute durations, as in `delay=due - now`.
    """
    return round(_checked_ms(name, duration, "seconds", least_ms, most_ms))


def span_ms(name: str, span: Span, *, least_ms: int = 0) -> int:
    """Return an argument for which a number could be seconds or ms. It is not rounded."""
    ms = _checked_ms(name, span, None, least_ms, LONGEST_MS)
    if ms % 1:
        raise _wrong(name, span, "expected a whole number of milliseconds")
    return int(ms)


def in_seconds(name: str, duration: Duration, *, above_zero: bool = False) -> float:
    """Return the argument `name` in seconds. A number stays as it is; `math.inf` is no limit."""
    duration = int(duration) if isinstance(duration, bool) else duration  # as in `drain_s=waits and 10`
    ms = _checked_ms(name, duration, "seconds", 0, LONGEST_MS if isinstance(duration, str) else math.inf)
    if above_zero and not ms:
        raise _wrong(name, duration, "expected more than 0")
    return ms / 1000 if isinstance(duration, Span) else duration


def time_limit_s(timeout_s: Duration | None) -> float | None:
    """Return the time limit of a handler or job in seconds, or None if it has none."""
    return None if timeout_s is None else in_seconds("timeout_s", timeout_s, above_zero=True)


def time_left_s(name: str, duration: Duration) -> float:
    """Return how many seconds a call waits. A negative number or timedelta is a deadline that has passed: 0."""
    duration = int(duration) if isinstance(duration, bool) else duration
    unit = "milliseconds" if name.endswith("_ms") else "seconds"
    limits = (0, LONGEST_MS) if isinstance(duration, str) else (-math.inf, math.inf)
    ms = _checked_ms(name, duration, unit, *limits)
    return max(0, ms / 1000 if isinstance(duration, Span) or unit != "seconds" else duration)


def in_unit(value: Any, unit: str, *, whole_ms: bool = True) -> Any:
    """Return the value of a setting as a number of its unit. Raises ValueError with only the reason.

    A number stays as it is, also in a text: the setting checks it.
    """
    if not isinstance(value, Span) or is_bare_number(value):
        return value
    ms = _ms(value, unit, 0, math.inf)
    if whole_ms and ms and not (ms := round(ms)):
        raise ValueError(TOO_FINE)
    return ms / MS[unit] if ms % MS[unit] else ms // MS[unit]


def _checked_ms(name: str, duration: Duration, unit: str | None, least_ms: float, most_ms: float) -> float:
    try:
        return _ms(duration, unit, least_ms, most_ms)
    except ValueError as reason:
        raise _wrong(name, duration, reason) from None


def _ms(duration: Any, unit: str | None, least_ms: float, most_ms: float) -> float:
    """The duration in ms. `unit` is that of a number, if one is allowed. Raises ValueError with the reason."""
    ms: Any = None
    if isinstance(duration, timedelta):
        ms = duration / ONE_MS if duration % ONE_MS else duration // ONE_MS
    elif isinstance(duration, str):
        ms = exact_ms(duration.removeprefix("-"))
        ms = -ms if ms and duration[0] == "-" else ms
    elif unit and isinstance(duration, int | float | Real) and not isinstance(duration, bool):
        ms = duration * MS[unit]
    if ms is None or ms != ms:  # NaN
        is_bare = is_bare_number(duration) or (not unit and type(duration) in (int, float))
        expected = f"expected {WITH_UNIT}" + (f", or a number of {unit}" if unit else "")
        raise ValueError(f"it has no unit; {expected}" if is_bare else expected)
    if ms < least_ms:
        raise ValueError(f'the minimum is "{_text(least_ms)}"')
    if ms > most_ms:
        raise ValueError(f'the maximum is "{most_ms // MS["day"]}d"')
    return ms  # type: ignore[no-any-return]


def _text(ms: float) -> str:
    return f"{ms}ms" if ms % 1000 else f"{ms // 1000}s"


def _wrong(name: str, duration: object, reason: object) -> DurationError:
    return DurationError(f"{name} = {duration!r:.100} is wrong: {reason}.")
