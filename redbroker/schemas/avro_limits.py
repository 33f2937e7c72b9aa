"""Limits what an Avro value may cost, before fastavro reads it.

Nulls and empty records need no bytes, so five bytes can claim billions of them. And with records that are nested
deeply, fastavro's C code ends the process.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from redbroker.base.value_limits import DEPTH_MAX, ITEMS_MAX, TOO_MANY, items_max
from redbroker.schemas.avro_types import Type
from redbroker.wire.record_set import read_varint

EMPTY_ITEMS_MAX = 10_000
"""Items of arrays that need no bytes, in one key or value."""
ITEMS_FREE = 50_000
ITEMS_PER_BYTE = 32
SIZES = {"null": 0, "boolean": 1, "float": 4, "double": 8}


def check_of(root: Type) -> Callable[[bytes], None]:
    """A function that raises ValueError if a value exceeds a limit. It reads only values that could."""
    per_byte = 1 + _free_items(root, {})

    def check(data: bytes) -> None:
        possible = per_byte * (len(data) + 1)
        most = ITEMS_FREE + ITEMS_PER_BYTE * len(data)
        if min(possible, most) > ITEMS_MAX:
            most = min(most, items_max(data))
        if possible > most:
            _Scan(data, most).skip(root, 0)

    return check


def _free_items(one: Type, known: dict[Type, float]) -> float:
    """How many items a value can have for each of its bytes, besides those that need a byte of their own."""
    if one not in known:
        known[one] = math.inf  # if it contains itself
        inner = [_free_items(each, known) for each in one.parts]
        if one.kind == "record":
            known[one] = 1 + sum(inner)
        elif one.kind == "union":
            known[one] = max((count for count, each in zip(inner, one.parts, strict=True) if each.parts), default=0)
        elif one.parts:
            known[one] = math.inf if inner[0] > ITEMS_FREE or _is_empty(one.parts[0]) else inner[0]
        else:
            known[one] = _is_empty(one)
    return known[one]


def _is_empty(one: Type) -> bool:
    if one.kind == "record":
        return all(map(_is_empty, one.parts))
    return one.kind == "null" or (one.kind == "fixed" and one.given["size"] == 0)


class _Scan:
    """Moves through the bytes of a value, and creates no objects. Raises IndexError if they do not match."""

    def __init__(self, data: bytes, most: int) -> None:
        self._data = data
        self._most = most
        self._at = 0
        self._items = 0
        self._empty_items = 0

    def skip(self, one: Type, depth: int) -> None:
        if one.kind == "union":
            one = one.parts[self._size()]
        if one.kind == "record":
            if depth >= DEPTH_MAX:
                raise ValueError(f"it has more than {DEPTH_MAX} levels")
            self._count(len(one.parts))
            for each in one.parts:
                self.skip(each, depth + 1)
        elif one.kind in ("array", "map"):
            self._skip_blocks(one, depth)
        elif one.kind in ("int", "long", "enum"):
            self._long()
        elif one.kind in ("string", "bytes"):
            size = self._size()
            self._at += size
        else:
            self._at += one.given["size"] if one.kind == "fixed" else SIZES[one.kind]

    def _skip_blocks(self, one: Type, depth: int) -> None:
        while count := self._long():
            if count < 0:  # the size of the block follows
                self._long()
            for number in range(abs(count)):
                start = self._at
                if one.kind == "map":
                    self.skip(Type("string"), depth)
                self.skip(one.parts[0], depth)
                if number == 0:
                    self._empty_items += abs(count) * (self._at == start)
                    if self._empty_items > EMPTY_ITEMS_MAX:
                        raise ValueError(f"its arrays have more than {EMPTY_ITEMS_MAX:,} nulls or empty records")
                    self._count(abs(count))

    def _count(self, items: int) -> None:
        self._items += items
        if self._items > self._most:
            raise ValueError(
                TOO_MANY if self._most >= ITEMS_MAX else f"it has too many items for {len(self._data)} bytes"
            )

    def _size(self) -> int:
        if (size := self._long()) < 0:
            raise IndexError
        return size

    def _long(self) -> int:
        number, self._at = read_varint(self._data, self._at)
        return number
