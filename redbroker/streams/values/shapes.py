"""Brings back what JSON would change: tuples become lists, and enums and UUIDs text.

The shape of such a value follows its JSON as white space, which readers that do not know it ignore.

    (1, 2)                    1                  a tuple of plain values
    [(1, 2), (3, 4)]          [0,1]              no tuple, and the shape of all its items
    {"n": 1, "as": Size.S}    [0,0,"Size"]       no tuple, and the shape of each item
"""

from __future__ import annotations

import marshal
from collections.abc import Callable
from enum import Enum
from functools import lru_cache
from itertools import chain, cycle, repeat
from typing import Any
from uuid import UUID

import orjson

from redbroker.streams.values.serdes import Serde

PLAIN = frozenset((str, int, float, bool, type(None)))
NESTED = frozenset((dict, list, tuple))
BLANKS = b" \t\n\r"
"""The digits of a number with base 4."""
DIGITS = bytes.maketrans(BLANKS, b"0123")


def with_shape(value: Any, data: bytes, name_of: Callable[[type], str]) -> bytes:
    """The JSON of a value, and its shape if it has one. `name_of` returns the name of a type that needs it."""
    if type(value) is not tuple:
        try:  # faster than a look at each item: `marshal` refuses other types, and begins a tuple with (
            if b"(" not in marshal.dumps(value, 2) or data.find(b"[", 1) < 0 or orjson.loads(data) == value:
                return data
        except ValueError:
            pass
    shape = _shape_of(value, name_of)
    return data + _as_blanks(shape) if shape else data


def by_shape(value: Any, data: bytes, read: Callable[[str, Any], Any]) -> Any:
    """A value as it was, from what JSON has made of `data`. `read` gets the name of a type, and its text or number."""
    blanks = data[len(data.rstrip()) :]
    return _restored(value, _from_blanks(blanks), read) if len(blanks) >= 4 else value


def with_lists(serde: Serde) -> Serde:
    """The serde of a topic, which sends what JSON makes of a value if it does not accept tuples, enums or UUIDs."""

    def encode(value: Any) -> bytes | None:
        try:
            return serde.encode(value)
        except (TypeError, ValueError):
            if (plain := _as_json(value)) is value:
                raise
            return serde.encode(plain)

    result = type(serde)(encode, serde.decode)
    getattr(result, "__dict__", {}).update(getattr(serde, "__dict__", {}))
    return result


def _as_json(value: Any) -> Any:
    if type(value) in NESTED:
        return {key: _as_json(each) for key, each in value.items()} if type(value) is dict else [*map(_as_json, value)]
    return value.value if isinstance(value, Enum) else str(value) if isinstance(value, UUID) else value


def _shape_of(value: Any, name_of: Callable[[type], str]) -> Any:
    kind = type(value)
    if kind not in NESTED:
        return 0 if kind in PLAIN else name_of(kind) or 0
    own = int(kind is tuple)
    items = value.values() if kind is dict else value
    if PLAIN.issuperset(map(type, items)):
        return own
    if set(map(type, items)) == {tuple} and PLAIN.issuperset(map(type, chain.from_iterable(items))):
        return own, 1
    shapes = list(map(_shape_of, items, repeat(name_of)))
    return (own, *(shapes if len(set(shapes)) > 1 else shapes[:1])) if any(shapes) else own


def _restored(value: Any, shape: Any, read: Callable[[str, Any], Any]) -> Any:
    if type(shape) is not list:
        return tuple(value) if shape == 1 else read(shape, value) if shape else value
    own, *shapes = shape
    items = value.values() if type(value) is dict else value
    new = map(tuple, items) if shapes == [1] else map(_restored, items, cycle(shapes), repeat(read))
    return dict(zip(value, new, strict=True)) if type(value) is dict else tuple(new) if own else list(new)


@lru_cache(256)
def _as_blanks(shape: Any) -> bytes:
    return bytes(BLANKS[byte >> shift & 3] for byte in orjson.dumps(shape) for shift in (6, 4, 2, 0))


@lru_cache(256)
def _from_blanks(blanks: bytes) -> Any:
    return orjson.loads(int(blanks.translate(DIGITS), 4).to_bytes(len(blanks) // 4))
