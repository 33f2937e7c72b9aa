"""Limits the items of Avro arrays that need no bytes: nulls and empty records.

Five bytes can claim billions of them, and fastavro would create each. All other items end with the bytes of the record.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

__all__ = ["EMPTY_ITEMS_MAX", "check_empty_items", "has_empty_items"]

EMPTY_ITEMS_MAX = 10_000
"""In one key or value."""
SIZES = {"null": 0, "boolean": 1, "float": 4, "double": 8}


def has_empty_items(schema: Any, named: Mapping[str, Any]) -> bool:
    """Whether a parsed schema defines such an array. `named`: the records, enums and fixed types, by name."""
    if isinstance(schema, str):
        return False
    if isinstance(schema, list):
        return any(has_empty_items(each, named) for each in schema)
    if schema["type"] == "array":
        return _is_empty(schema["items"], named) or has_empty_items(schema["items"], named)
    if schema["type"] == "map":
        return has_empty_items(schema["values"], named)
    return any(has_empty_items(each["type"], named) for each in schema.get("fields", ()))


def check_empty_items(data: bytes, schema: Any, named: Mapping[str, Any]) -> None:
    """Raise ValueError if a value has too many such items, and IndexError if it does not match its schema."""
    _Scan(data, named).skip(schema)


def _is_empty(schema: Any, named: Mapping[str, Any]) -> bool:
    if isinstance(schema, str):
        return _is_empty(named[schema], named) if schema in named else schema == "null"
    if isinstance(schema, list):
        return False
    if schema["type"] in ("record", "error"):
        return all(_is_empty(each["type"], named) for each in schema["fields"])
    return bool(schema["size"] == 0) if schema["type"] == "fixed" else _is_empty(schema["type"], named)


class _Scan:
    """Moves through the bytes of a value, and creates no objects."""

    def __init__(self, data: bytes, named: Mapping[str, Any]) -> None:
        self._data, self._named = data, named
        self._at = self._empty_items = 0

    def skip(self, schema: Any) -> None:
        if isinstance(schema, list):
            self.skip(schema[self._size()])
            return
        kind = schema if isinstance(schema, str) else schema["type"]
        if kind in ("record", "error"):
            for each in schema["fields"]:
                self.skip(each["type"])
        elif kind in ("array", "map"):
            self._skip_blocks([schema["items"]] if kind == "array" else ["string", schema["values"]])
        elif kind in ("int", "long", "enum"):
            self._long()
        elif kind in ("string", "bytes"):
            self._advance(self._size())
        elif kind == "fixed" or kind in SIZES:
            self._advance(schema["size"] if kind == "fixed" else SIZES[kind])
        else:
            self.skip(self._named[kind])

    def _skip_blocks(self, parts: list[Any]) -> None:
        """`parts`: what each item consists of."""
        while count := self._long():
            if count < 0:  # the size of the block follows
                self._long()
            for _ in range(abs(count)):
                start = self._at
                for each in parts:
                    self.skip(each)
                self._empty_items += self._at == start
                if self._empty_items > EMPTY_ITEMS_MAX:
                    raise ValueError(f"its arrays have more than {EMPTY_ITEMS_MAX:,} nulls or empty records")

    def _advance(self, size: int) -> None:
        self._at += size
        if self._at > len(self._data):
            raise IndexError

    def _size(self) -> int:
        if (size := self._long()) < 0:
            raise IndexError
        return size

    def _long(self) -> int:
        number = 0
        for shift in range(0, 64, 7):
            byte = self._data[self._at]
            self._at += 1
            number |= (byte & 0x7F) << shift
            if byte < 0x80 and number < 2**64:
                return (number >> 1) ^ -(number & 1)
            if byte < 0x80:
                break
        raise IndexError  # fastavro would cut the number, and continue at another place than this scan
