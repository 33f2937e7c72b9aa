"""Durations as texts with a unit: `30s`, `2m`, `1h`, `1d`. A timedelta and a number of seconds are accepted, too."""

from __future__ import annotations

import math
from datetime import timedelta

from redbroker.base.units import time_ms

__all__ = ["MAX_MS", "Duration", "in_ms"]

Duration = str | float | timedelta
MAX_MS = 100 * 365 * 86_400_000


def in_ms(name: str, duration: Duration, *, least_ms: int = 0) -> int:
    """Return a duration in ms. `name` is the argument that has it. Raises ValueError if it is wrong, or too short.

    >>> [in_ms("delay", each) for each in ("30s", "1.5h", timedelta(minutes=2), 0.25)]
    [30000, 5400000, 120000, 250]
    """
    ms = _ms(duration)
    if not 0 <= ms <= MAX_MS:
        raise ValueError(f'{name} = {duration!r} is wrong. Write {name}="30s" (or 5m, 2h, 1d), or a number of seconds.')
    if ms < least_ms:
        raise ValueError(f"{name} = {duration!r} is too short: at least {least_ms / 1000:g} s.")
    return round(ms)


def _ms(duration: Duration) -> float:
    """The duration in ms; NaN if it is none."""
    if isinstance(duration, timedelta):
        return duration / timedelta(milliseconds=1)
    if isinstance(duration, str):
        ms = time_ms(duration)
        return math.nan if ms is None else ms
    if isinstance(duration, bool) or not isinstance(duration, int | float):
        return math.nan
    return duration * 1000
