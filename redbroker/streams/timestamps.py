"""The times that an application finds in values: `app.stream("orders", timestamp=lambda order: order["ms"])`."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MS = timedelta(milliseconds=1)


def in_ms_since_1970(times: Sequence[Any]) -> list[int]:
    """What `timestamp=…` has returned, in ms: numbers, or datetimes with a time zone."""
    try:
        return list(map(int, times))
    except (TypeError, ValueError):
        return list(map(_in_ms, times))


def time_text(time_ms: int) -> str:
    """`2026-03-02T12:00:00.000Z`; the number itself if no calendar has it."""
    try:
        return (EPOCH + time_ms * MS).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    except OverflowError:
        return str(time_ms)


def _in_ms(time: Any) -> int:
    if isinstance(time, datetime) and time.tzinfo is not None:
        return (time - EPOCH) // MS
    try:
        return int(time)
    except (TypeError, ValueError):
        raise TypeError(
            f"timestamp=… returned {time!r}. Fix: return ms since 1970, or a datetime with a time zone"
        ) from None
