"""The times that an application finds in values: `app.stream("orders", timestamp=lambda order: order["ms"])`."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MS = timedelta(milliseconds=1)


def convert_to_epoch_ms(times: Sequence[Any]) -> list[int]:
    """Convert what a `timestamp=` function has returned to ms since 1970.

    Raises TypeError unless each time is a number, or a datetime with a time zone.
    """
    try:
        return list(map(int, times))
    except TypeError, ValueError, OverflowError:
        return list(map(_convert_one_to_epoch_ms, times))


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
    except TypeError, ValueError, OverflowError:
        raise TypeError(
            f"timestamp=… returned {time!r}. Fix: return ms since 1970, or a datetime with a time zone"
        ) from None
