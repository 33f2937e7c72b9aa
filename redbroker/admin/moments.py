"""Times as people and other tools write them."""

import re
import time
from contextlib import suppress
from datetime import datetime, tzinfo

SKEW_MS = 60_000
"""How far the clock of the machine that wrote a time can be ahead."""

SECONDS_DIGITS = 10
UNITS_PER_MS = {16: 1_000, 19: 1_000_000}
"""How many units make a millisecond, by the digits of a time since 1970: 16 for microseconds, 19 for nanoseconds."""


def parse_time_ms(word: str, zone: tzinfo | None = None) -> int:
    """Parse a time, and return it in milliseconds since 1970. Raises ValueError if the word is not a time.

    Two forms are accepted. The first is an ISO time, such as `2026-01-31T12:00` or `20260131120000`. If it names no
    time zone, it is in `zone` (default: local time).

    The second is a Unix time, whose unit follows from its number of digits: 10 for seconds, 16 for microseconds, 19 for
    nanoseconds, and 11 to 15 for milliseconds.
    """
    word = word.strip()
    if compact := re.fullmatch(r"(20\d{6})(\d{4}|\d{6})", word, re.ASCII):
        date, time_of_day = compact.groups()
        with suppress(ValueError):  # then it is a number that only looks like a date
            return _parse_iso_ms(f"{date}T{time_of_day}", zone)
    if number := re.fullmatch(r"(\d{10,16}|\d{19})(?:\.(\d{1,9}))?", word, re.ASCII):
        digits = number[1]
        fraction = number[2] or ""
        if len(digits) == SECONDS_DIGITS:
            milliseconds = fraction.ljust(3, "0")[:3]
            return int(digits + milliseconds)
        return int(digits) // UNITS_PER_MS.get(len(digits), 1)
    return _parse_iso_ms(word, zone)


def _parse_iso_ms(word: str, zone: tzinfo | None) -> int:
    """Return an ISO time as milliseconds since 1970. It is in `zone` if it names none. Raises ValueError."""
    moment = datetime.fromisoformat(word)
    if not moment.tzinfo:
        moment = moment.replace(tzinfo=zone)
    try:
        return int(moment.timestamp() * 1_000)
    except (OverflowError, OSError) as error:  # for extreme dates, such as in the year 1
        raise ValueError(str(error)) from None


def is_future(time_ms: int) -> bool:
    """Return whether a time is more than `SKEW_MS` in the future. The margin allows for clocks that differ."""
    now_ms = time.time_ns() // 1_000_000
    return time_ms > now_ms + SKEW_MS


def format_time(time_ms: int) -> str:
    """Format milliseconds since 1970 as `2026-01-31 12:00:00`, in local time."""
    try:
        return datetime.fromtimestamp(time_ms / 1_000).isoformat(" ", "seconds")
    except ValueError, OverflowError, OSError:  # after the year 9999, for example because a client sent microseconds
        return f"at timestamp {time_ms}"


def format_zoned_time(time_ms: int) -> str:
    """Format a time as `2026-01-31 12:00:00 CET`, for messages: a browser can be in another zone than the console."""
    try:
        zone = datetime.fromtimestamp(time_ms / 1_000).astimezone().tzname()
    except ValueError, OverflowError, OSError:
        return format_time(time_ms)
    return f"{format_time(time_ms)} {zone}"
