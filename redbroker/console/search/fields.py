"""A search for the messages whose JSON value has a field with some content, also if a schema decodes the value."""

import json
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from decimal import Decimal
from functools import cached_property
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.base.value_limits import check_json
from redbroker.console.search.matching import CHARS_MAX, EVERYTHING, Pattern, build_pattern
from redbroker.wire.schema_ids import prepend_header_id, read_id_prefix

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


class FieldPath:
    """A path to fields of JSON, such as `customer.city` or `items[0].sku`."""

    def __init__(self, typed: str) -> None:
        # `items[0]` becomes `items.0`. `items[]` and `items[*]` become `items`.
        dotted = INDEX.sub(lambda index: f".{index[1]}" if index[1] else "", typed.strip())
        self.text = dotted.removeprefix("$.").removeprefix(".")
        self.names = self.text.split(".")

    @cached_property
    def _keys(self) -> list[dict[str, int]]:
        """For each index in `names`, the JSON keys that can match from there on, each with the index after it.

        A key may contain dots, so it can cover several names. For the path `a.b`, the first is `{"a": 1, "a.b": 2}`.
        """
        count = len(self.names)
        return [
            {".".join(self.names[start:end]): end for end in range(start + 1, count + 1)} for start in range(count + 1)
        ]

    def find(self, value: Any, *, with_elements: bool = False) -> Iterator[Any]:
        """Yield each value that parsed JSON has at this path. With `with_elements`, a list is followed by its elements.

        In a list on the way, a numeric name selects one element. Otherwise, the path continues in each, in their order.
        """
        names = self.names
        keys = self._keys
        stack = [(value, 0)]  # values to visit, each with how many names of the path lead to it
        while stack:
            value, depth = stack.pop()
            if depth == len(names):
                yield value
                if not with_elements:
                    continue
            if isinstance(value, dict):
                stack += [(value[key], end) for key, end in keys[depth].items() if key in value]
            elif isinstance(value, list):
                if depth < len(names) and names[depth].isdecimal():
                    index = int(names[depth])
                    if index < len(value):
                        stack.append((value[index], depth + 1))
                else:
                    stack += [(element, depth) for element in reversed(value)]


def build_field_pattern(console: Console, field: str, search_term: str, *, ignore_case: bool = True) -> Pattern:
    """Return a pattern for the values whose `field` equals the search term; without a term, all that have the field.

    `field` is a path such as `customer.city` or `items[0].sku`. Raise `UsageError` if it is empty or too long.
    """
    path = FieldPath(field)
    if not path.text:
        raise UsageError("The field has no name; fix: enter one, for example customer.city.")
    if len(path.text) > NAME_CHARS_MAX or len(search_term) > CHARS_MAX:
        raise UsageError(f"A field has at most {NAME_CHARS_MAX} characters, and its content {CHARS_MAX:,}.")
    schemas = console.schemas
    expected = _parse_search_term(search_term)
    is_match = _build_comparison(search_term, expected, str.lower if ignore_case else str)

    def matches(record: Record) -> bool:
        decoded = schemas.decode(record, "value")
        try:
            value = _parse_value(decoded.json if decoded else check_json(record.value or b""), expected)
        except PARSE_ERRORS:
            return False
        return any(map(is_match, path.find(value, with_elements=True)))

    async def prepare(records: Iterable[Record]) -> None:
        # Only values are searched, so do not load the schemas of the keys.
        if problem := await console.load_schemas(record._replace(key=None) for record in records):
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, problem)

    # `find` is a fast filter on the stored bytes, so that most records need not be parsed. It works only for plain
    # JSON, where a matching record contains either the string itself or a \u escape that may hide it.
    find = EVERYTHING.find
    if not schemas.is_on and isinstance(expected, str) and UNESCAPED_STRING.fullmatch(expected):
        find = build_pattern(rf"{re.escape(expected)}|\\u", "regex", ignore_case=ignore_case).find
    # The preview of a match begins near the last key of the path.
    last_name = next((name for name in reversed(path.names) if not name.isdecimal()), "")
    quoted_name = orjson.dumps(last_name)
    return Pattern(
        find,
        matches,
        locate=lambda data: data.find(quoted_name),
        prepare=prepare if schemas.is_on else None,
        lacks_schema=None if schemas.is_on else _has_schema_id,
    )


def _has_schema_id(record: Record) -> bool:
    value = prepend_header_id(bytes(record.value or b""), record.headers, "value")
    return bool(value and read_id_prefix(value))


def _parse_value(data: bytes, expected: Any) -> Any:
    """Parse the JSON value of a record, precisely enough to compare its fields with the search term `expected`.

    orjson is fast, but rounds long numbers to floats, and rejects NaN. So the slow, exact decoder is used if rounding
    could change the comparison, and if orjson fails.
    """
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

    `expected` is the term parsed as JSON. `fold_case` is applied to both strings before they are compared. The term
    `42` also matches the string "42", because Protobuf and many apps write long numbers as strings. Unlike in Python,
    `true` does not equal 1.
    """
    expected_string = fold_case(expected if isinstance(expected, str) else search_term)

    def is_match(value: Any) -> bool:
        if isinstance(value, str):
            return fold_case(value) == expected_string
        if isinstance(value, float):
            value = Decimal(repr(value))
        return bool(value == expected) and isinstance(value, bool) == isinstance(expected, bool)

    return is_match if search_term else lambda value: True
