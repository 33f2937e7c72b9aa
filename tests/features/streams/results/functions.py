"""The functions of the drawn programs. The model calls the same ones.

Values are small numbers. Each function mixes its arguments, so that a wrong one changes the result.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from redbroker import WindowedKey
from tests.features.streams.results.program import START_STEP_MS

KEY_COUNT = 5


def scramble(factor: int) -> Callable[[int | None], int | None]:
    """Return a function for `map`."""

    def scramble_value(value: int | None) -> int | None:
        return None if value is None else (value * factor + 1) % 97

    return scramble_value


def scramble_later(factor: int) -> Callable[[int | None], Awaitable[int | None]]:
    """Return a function for `map_async`, whose calls end in another order than they begin."""

    async def wait_and_scramble(value: int | None) -> int | None:
        await asyncio.sleep((value or 0) % 3 / 1000)
        return scramble(factor)(value)

    return wait_and_scramble


def accept_most(factor: int) -> Callable[[int | None], bool]:
    """Return a function for `filter`."""

    def is_accepted(value: int | None) -> bool:
        return value is None or value * factor % 97 % 4 > 0

    return is_accepted


def multiply(value: int | None) -> list[int]:
    """Return up to two values, for `flat_map`."""
    return [] if value is None else [value + number for number in range(value % 3)]


def choose_key(factor: int, key_type: str) -> Callable[[int | None], Any]:
    """Return a function that makes a key of the type `str` or `int` from a value. Some values have no key."""

    def make_key(value: int | None) -> Any:
        if value is None:
            return None
        number = value * factor % 97 % (KEY_COUNT + 1)
        if number == KEY_COUNT:
            return None
        return number if key_type == "int" else f"k{number}"

    return make_key


def combine(left: int | None, right: int | None) -> int:
    """Return the result of a join. It shows which of the two was missing."""
    left_number = 0 if left is None else left + 1
    right_number = 0 if right is None else right + 1
    return (left_number * 100 + right_number) % 9973


def has_value(value: int | None) -> bool:
    return value is not None


def add(total: int, value: int) -> int:
    return total + value


def append(value: int, values: list[int]) -> list[int]:
    values.append(value)  # functions may change their arguments
    return values


def remove(value: int, values: list[int]) -> list[int] | None:
    """Remove a row from its group. Raises ValueError if the row was never added."""
    values.remove(value)
    return values or None


def concatenate(one: list[int], other: list[int]) -> list[int]:
    return one + other


def digest(values: list[int] | None) -> int | None:
    """Return a number that depends on all values, but not on their order."""
    return None if values is None else sum((value + 1) ** 2 for value in values) % 9973


def add_bounds(window: WindowedKey[Any], value: int) -> int:
    """Return a number that depends on the result of a window, and on its bounds."""
    return value + window.start_ms % START_STEP_MS // 100 + (window.end_ms - window.start_ms) % 7


def get_window_key(window: WindowedKey[Any], value: int) -> str:
    return window.key if isinstance(window.key, str) else f"k{window.key}"


def add_until_quiet(gap_ms: int) -> Callable[[int, Any], None]:
    """Return a function for `process`, which adds up the values of a key until it has none for `gap_ms`."""

    def add_to_state(value: int, ctx: Any) -> None:
        ctx.state = (ctx.state or 0) + value
        ctx.set_timer(ctx.timestamp_ms + gap_ms)

    return add_to_state


def forward_total(key: Any, ctx: Any) -> None:
    ctx.forward(ctx.state)
    ctx.state = None


def get_event_time(event: dict[str, Any]) -> int:
    return event["ms"]


def get_event_value(event: dict[str, Any]) -> int | None:
    return event["value"]
