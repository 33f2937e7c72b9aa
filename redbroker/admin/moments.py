"""Times as people and other tools write them."""

from __future__ import annotations

import re
import time
from contextlib import suppress
from datetime import datetime, tzinfo

SKEW_MS = 60_000
"""How far the clock of the machine that wrote a time can be ahead."""

PER_MS = {16: 1_000, 19: 1_000_000}
"""Digits of a time since 1970 in microseconds and in nanoseconds, and how many of them are a millisecond."""


def moment_ms(word: str, zone: tzinfo | None = None) -> int:
    """Return milliseconds since 1970. Raises ValueError if the word is not a time.

    It is an ISO time, such as `2026-01-31T12:00` or `20260131120000`, in `zone` (default: local time) if it has none;
    or a time since 1970 in seconds, milliseconds, microseconds or nanoseconds. No log holds records of January 1970, so
    the number of digits shows the unit.
    """
    word = word.strip()
    if compact := re.fullmatch(r"(20\d{6})(\d{4}|\d{6})", word, re.ASCII):
        with suppress(ValueError):
            return _iso_ms(f"{compact[1]}T{compact[2]}", zone)
    if number := re.fullmatch(r"(\d{10,16}|\d{19})(?:\.(\d{1,9}))?", word, re.ASCII):
        digits = number[1]
        fraction = number[2] or ""
        return int(digits + f"{fraction:0<3}"[:3]) if len(digits) == 10 else int(digits) // PER_MS.get(len(digits), 1)
    return _iso_ms(word, zone)


def _iso_ms(word: str, zone: tzinfo | None) -> int:
    moment = datetime.fromisoformat(word)
    try:
        return int((moment if moment.tzinfo else moment.replace(tzinfo=zone)).timestamp() * 1_000)
    except (OverflowError, OSError) as error:  # the year 1
        raise ValueError(str(error)) from None


def is_future(time_ms: int) -> bool:
    """Whether this time has not come yet, for every clock that is nearly right."""
    return time_ms > time.time_ns() // 1_000_000 + SKEW_MS


def moment_text(time_ms: int) -> str:
    """Return `2026-01-31 12:00:00`, in local time."""
    try:
        return datetime.fromtimestamp(time_ms / 1_000).isoformat(" ", "seconds")
    except (ValueError, OverflowError, OSError):  # after the year 9999, for example because a client sent microseconds
        return f"at timestamp {time_ms}"
