"""Parses the times and sizes with units that flags take: `--per-day 50GB`."""

from redbroker.base.errors import UsageError
from redbroker.base.units import SIZE_EXAMPLES, TIME_EXAMPLES, parse_size_bytes, parse_time_ms


def parse_duration_flag(string: str, flag: str) -> int:
    """Return a duration such as `7d` in milliseconds. Raise `UsageError` for another string, and for zero."""
    return _require_above_zero(parse_time_ms(string), string, flag, examples=TIME_EXAMPLES)


def parse_size_flag(string: str, flag: str) -> int:
    """Return a size such as `1.5GB` in bytes. Raise `UsageError` for another string, and for zero."""
    return _require_above_zero(parse_size_bytes(string), string, flag, examples=SIZE_EXAMPLES)


def _require_above_zero(value: int | None, string: str, flag: str, *, examples: str) -> int:
    """Return the value that was parsed from `string`. Raise `UsageError` if it is 0, or None (not a number)."""
    if not value:
        raise UsageError(f"{flag} takes a number above 0 with a unit, such as {examples}, not {string!r}")
    return value
