"""The times that an application finds in values: `app.stream("orders", timestamp=lambda order: order["ms"])`."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from redbroker.streams.state.values.stored_fields import reminders

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MS = timedelta(milliseconds=1)
LIKELY_SECONDS = range(10**9, 10**10)
"""As seconds, these are the years from 2001 to 2286. As ms, they are in the first months of 1970."""


def convert_to_epoch_ms(times: Sequence[Any]) -> list[int]:
    """Convert what a `timestamp=` function has returned to ms since 1970.

    Raises TypeError unless each time is a number, or a datetime with a time zone.
    """
    try:
        return list(map(int, times))
    except (TypeError, ValueError, OverflowError):
        return list(map(_convert_one_to_epoch_ms, times))


def warn_of_unlikely_times(topic: str, times: Sequence[Any], times_ms: Sequence[int]) -> None:
    """Warn if `timestamp=` has returned a bool, or seconds. `times_ms` has the converted `times`."""
    earliest_ms = min(times_ms)
    if earliest_ms <= 1 and bool in map(type, times):
        problem = "True or False"
    elif earliest_ms in LIKELY_SECONDS or times_ms[-1] in LIKELY_SECONDS:
        problem = "a number that looks like seconds"
    else:
        return
    reminders.warn(
        "timestamp= of %s returned %s, which is taken as a time in 1970. Fix: return ms since 1970, or a datetime with"
        " a time zone",
        topic,
        problem,
    )


def format_time(time_ms: int) -> str:
    """Format a time as `2026-03-02T12:00:00.000Z`, or as the plain number if it is outside the range of dates."""
    try:
        return (EPOCH + time_ms * MS).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    except OverflowError:
        return str(time_ms)


def _convert_one_to_epoch_ms(time: Any) -> int:
    """Convert a number, or a datetime with a time zone, to ms since 1970. Raises TypeError for anything else."""
    if isinstance(time, datetime) and time.tzinfo is not None:
        return (time - EPOCH) // MS
    try:
        return int(time)
    except (TypeError, ValueError, OverflowError):
        raise TypeError(
            f"timestamp=… returned {time!r}. Fix: return ms since 1970, or a datetime with a time zone"
        ) from None
