"""A search for the messages whose JSON value has a field with some content, also if a schema decodes the value."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.base.value_limits import check_json
from redbroker.console.search.matching import CHARS_MAX, EVERYTHING, Pattern, build_pattern

if TYPE_CHECKING:
    from redbroker.console.context import Console
    from redbroker.wire.record_set import Record


NAME_CHARS_MAX = 200
INDEX = re.compile(r"\[(\d*)\*?\]")
UNESCAPED_STRING = re.compile(r"[A-Za-z0-9 @._-]+")
"""Strings that stand in JSON as they are, unless it has escapes such as \\u0041."""
LONG_NUMBER = re.compile(rb"[\d.]{16}")
"""A float may round it."""
EXACT_DECODER = json.JSONDecoder(parse_int=Decimal, parse_float=Decimal, parse_constant=str)
"""Slower than orjson, but it rounds no number, and it reads NaN and half of a surrogate pair."""
PARSE_ERRORS = (ValueError, ArithmeticError, RecursionError)


def build_field_pattern(console: Console, field: str, search_term: str, *, ignore_case: bool = True) -> Pattern:
    """Return a pattern for the values whose `field` equals the search term; without a term, all that have the field.

    `field` is a path such as `customer.city` or `items[0].sku`. Raise `UsageError` if it is empty or too long.
    """
    # `items[0]` becomes `items.0`. `items[]` and `items[*]` become `items`.
    path = INDEX.sub(lambda index: f".{index[1]}" if index[1] else "", field.strip())
    path = path.removeprefix("$.").removeprefix(".")
    if not path:
        raise UsageError("The field has no name; fix: enter one, for example customer.city.")
    if len(path) > NAME_CHARS_MAX or len(search_term) > CHARS_MAX:
        raise UsageError(f"A field has at most {NAME_CHARS_MAX} characters, and its content {CHARS_MAX:,}.")
    schemas = console.schemas
    names = path.split(".")
    expected = _parse_search_term(search_term)
    keys = [_list_possible_keys(names, start) for start in range(len(names) + 1)]
    is_match = _build_comparison(search_term, expected, str.lower if ignore_case else str)

    def matches(record: Record) -> bool:
        decoded = schemas.decode(record, "value")
        try:
            value = _parse_value(decoded.json if decoded else check_json(record.value or b""), expected)
        except PARSE_ERRORS:
            return False
        return any(map(is_match, find_values_at_path(value, names, keys)))

    async def prepare(records: Iterable[Record]) -> None:
        if problem := await console.load_schemas(record._replace(key=None) for record in records):
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, problem)

    find = EVERYTHING.find
    if not schemas.is_on and isinstance(expected, str) and UNESCAPED_STRING.fullmatch(expected):
        find = build_pattern(rf"{re.escape(expected)}|\\u", "regex", ignore_case=ignore_case).find
    last_name = next((name for name in reversed(names) if not name.isdecimal()), "")
    quoted_name = orjson.dumps(last_name)
    return Pattern(
        find, matches, locate=lambda data: data.find(quoted_name), prepare=prepare if schemas.is_on else None
    )


def _list_possible_keys(names: list[str], start: int) -> dict[str, int]:
    """Return the keys with which a path can continue at `start`, each with the position after it.

    A key of an object may contain dots, so it can cover several names: for `a.b`, these are `a` and `a.b`.
    """
    return {".".join(names[start:end]): end for end in range(start + 1, len(names) + 1)}


def find_values_at_path(value: Any, names: list[str], keys: list[dict[str, int]]) -> Iterator[Any]:
    """Yield what a JSON value has at a path. A list stands for each of its elements.

    A key may contain dots. So `keys` has for each position in the path the possible keys, and the position after each.
    """
    stack = [(value, 0)]
    while stack:
        value, depth = stack.pop()
        if depth == len(names):
            yield value
        if isinstance(value, dict):
            stack += [(value[key], end) for key, end in keys[depth].items() if key in value]
        elif isinstance(value, list):
            if depth < len(names) and names[depth].isdecimal():
                index = int(names[depth])
                if index < len(value):
                    stack.append((value[index], depth + 1))
            else:
                stack += [(element, depth) for element in value]


def _parse_value(data: bytes, expected: Any) -> Any:
    """Parse JSON, exactly enough for a comparison with `expected`. Use the fast parser where that suffices."""
    needs_exact_numbers = isinstance(expected, (list, dict)) or (
        isinstance(expected, Decimal) and LONG_NUMBER.search(data)
    )
    if not needs_exact_numbers:
        with suppress(orjson.JSONDecodeError):
            return orjson.loads(data)
    return EXACT_DECODER.decode(data.decode("utf-8-sig", "replace"))


def _parse_search_term(search_term: str) -> Any:
    """Return the search term parsed as JSON, such as a number or a quoted string; or unchanged if it is no JSON."""
    try:
        return EXACT_DECODER.decode(search_term)
    except PARSE_ERRORS:
        return search_term


def _build_comparison(search_term: str, expected: Any, fold_case: Callable[[str], str]) -> Callable[[Any], bool]:
    """Return a function that checks whether a JSON value equals the search term. An empty term matches all.

    `expected` is the parsed term. `42` also equals the string "42", because Protobuf and many apps write long numbers
    so. `true` is not 1.
    """
    expected_string = fold_case(expected if isinstance(expected, str) else search_term)

    def is_match(value: Any) -> bool:
        if isinstance(value, str):
            return fold_case(value) == expected_string
        if isinstance(value, float):
            value = Decimal(repr(value))
        return bool(value == expected) and isinstance(value, bool) == isinstance(expected, bool)

    return is_match if search_term else lambda value: True
