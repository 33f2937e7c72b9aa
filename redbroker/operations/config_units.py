"""Times and sizes with units, of flags: `--per-day 50GB`."""

from __future__ import annotations

from redbroker.base.errors import UsageError
from redbroker.base.units import SIZES, TIMES, size_bytes, time_ms
from redbroker.settings.kafka_configs.values import without_units

__all__ = ["size_of", "time_of", "without_units"]
"""Programs import `without_units` from here, too, as in the first released versions."""


def time_of(text: str, flag: str) -> int:
    """Return `7d` in milliseconds. Raise `UsageError` for another text, and for zero."""
    return _above_zero(time_ms(text), text, flag, TIMES)


def size_of(text: str, flag: str) -> int:
    """Return `1.5GB` in bytes. Raise `UsageError` for another text, and for zero."""
    return _above_zero(size_bytes(text), text, flag, SIZES)


def _above_zero(value: int | None, text: str, flag: str, examples: str) -> int:
    if not value:
        raise UsageError(f"{flag} takes a number above 0 with a unit, such as {examples}, not {text!r}")
    return value
