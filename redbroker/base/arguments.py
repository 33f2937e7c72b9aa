"""Checks arguments of the SDK where they are written, and not where they are first used."""

from datetime import UTC, tzinfo
from numbers import Real
from typing import Any
from zoneinfo import ZoneInfo


def check_numbers(**arguments: object) -> None:
    """Raise TypeError if one of these arguments is not a number. None is allowed."""
    for name, value in arguments.items():
        if value is not None and not isinstance(value, Real):
            raise TypeError(f"{name} = {value!r} is wrong: it is a number, as in {name}=5.")


def check_whole_number(name: str, value: Any) -> int:
    """Return the value of the argument `name` as an int. Raises TypeError if it is not a whole number."""
    is_number = isinstance(value, Real)
    if not is_number or value % 1 != 0:
        raise TypeError(f"{name} = {value!r} is wrong: it is a whole number, as in {name}=5.")
    return int(value)


def load_time_zone(tz: str) -> tzinfo:
    """Return the time zone named `tz`, such as `Europe/Berlin`. Raises ValueError if it does not exist."""
    if tz == "UTC":
        return UTC
    try:
        return ZoneInfo(tz)
    except ValueError, OSError, KeyError, TypeError:
        raise ValueError(f'tz = {tz!r} is not a time zone. Write it as tz="Europe/Berlin".') from None
