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
from redbroker.console.search.matching import CHARS_MAX, EVERYTHING, Pattern, pattern

if TYPE_CHECKING:
    from redbroker.console.context import Console
    from redbroker.wire.record_set import Record


NAME_CHARS_MAX = 200
INDEX = re.compile(r"\[(\d*)\*?\]")
PLAIN = re.compile(r"[A-Za-z0-9 @._-]+")
"""Texts that stand in JSON as they are, unless it has escapes such as \\u0041."""
LONG_NUMBER = re.compile(rb"[\d.]{16}")
"""A float may round it."""
EXACT = json.JSONDecoder(parse_int=Decimal, parse_float=Decimal, parse_constant=str)
"""Slower than orjson, but it rounds no number, and it reads NaN and half of a surrogate pair."""
UNREADABLE = (ValueError, ArithmeticError, RecursionError)


def field_pattern(console: Console, field: str, words: str, *, ignore_case: bool = True) -> Pattern:
    """Return what finds values whose `field` equals `words`; without words, all that have the field.

    Raises `UsageError` if the field has no name.
    """
    path = INDEX.sub(lambda each: each[1] and f".{each[1]}", field.strip()).removeprefix("$.").removeprefix(".")
    if not path:
        raise UsageError("The field has no name; fix: enter one, for example customer.city.")
    if len(path) > NAME_CHARS_MAX or len(words) > CHARS_MAX:
        raise UsageError(f"A field has at most {NAME_CHARS_MAX} characters, and its content {CHARS_MAX:,}.")
    schemas = console.schemas
    names = path.split(".")
    wanted = _parsed(words)
    keys = [{".".join(names[at:end]): end for end in range(at + 1, len(names) + 1)} for at in range(len(names) + 1)]
    is_wanted = _comparison(words, wanted, str.lower if ignore_case else str)

    def matches(record: Record) -> bool:
        decoded = schemas.decode(record, "value")
        try:
            value = _loaded(decoded.json if decoded else check_json(record.value or b""), wanted)
        except UNREADABLE:
            return False
        return any(map(is_wanted, contents(value, names, keys)))

    async def prepare(records: Iterable[Record]) -> None:
        if problem := await console.load_schemas(record._replace(key=None) for record in records):
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, problem)

    find = EVERYTHING.find
    if not schemas.is_on and isinstance(wanted, str) and PLAIN.fullmatch(wanted):
        find = pattern(rf"{re.escape(wanted)}|\\u", "regex", ignore_case=ignore_case).find
    label = orjson.dumps(next((name for name in reversed(names) if not name.isdecimal()), ""))
    return Pattern(find, matches, lambda data: data.find(label), prepare if schemas.is_on else None)


def contents(value: Any, names: list[str], keys: list[dict[str, int]]) -> Iterator[Any]:
    """Yield what a JSON value has at a path. A list stands for each of its elements.

    A key may contain dots. So `keys` has for each place in the path the possible keys, and the place after each.
    """
    waiting = [(value, 0)]
    while waiting:
        value, depth = waiting.pop()
        if depth == len(names):
            yield value
        if isinstance(value, dict):
            waiting += [(value[key], end) for key, end in keys[depth].items() if key in value]
        elif isinstance(value, list):
            if depth < len(names) and names[depth].isdecimal():
                waiting += [(each, depth + 1) for each in value[int(names[depth]) :][:1]]
            else:
                waiting += [(each, depth) for each in value]


def _loaded(data: bytes, wanted: Any) -> Any:
    """The JSON value, exact enough for a comparison with `wanted`."""
    if not (isinstance(wanted, (list, dict)) or (isinstance(wanted, Decimal) and LONG_NUMBER.search(data))):
        with suppress(orjson.JSONDecodeError):
            return orjson.loads(data)
    return EXACT.decode(data.decode("utf-8-sig", "replace"))


def _parsed(words: str) -> Any:
    """The number, boolean, null or quoted text that the words are in JSON; otherwise the words."""
    try:
        return EXACT.decode(words)
    except UNREADABLE:
        return words


def _comparison(words: str, wanted: Any, folded: Callable[[str], str]) -> Callable[[Any], bool]:
    """`42` also equals the text "42", because Protobuf and many apps write long numbers so. `true` is not 1."""
    text = folded(wanted if isinstance(wanted, str) else words)

    def is_wanted(found: Any) -> bool:
        if isinstance(found, str):
            return folded(found) == text
        if isinstance(found, float):
            found = Decimal(repr(found))
        return bool(found == wanted) and isinstance(found, bool) == isinstance(wanted, bool)

    return is_wanted if words else lambda found: True
