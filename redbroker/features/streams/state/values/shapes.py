"""Brings back what JSON would change: tuples become lists, and enums and UUIDs text.

The shape of such a value follows its JSON as white space, which readers that do not know it ignore.

    (1, 2)                    1                  a tuple of plain values
    [(1, 2), (3, 4)]          [0,1]              no tuple, and the shape of all its items
    {"n": 1, "as": Size.S}    [0,0,"Size"]       no tuple, and the shape of each item
"""

import marshal
from collections.abc import Callable, Iterable
from enum import Enum
from functools import lru_cache
from itertools import chain, cycle, repeat
from typing import Any
from uuid import UUID

import orjson

from redbroker.client.values.serdes import Serde

SCALAR_TYPES = frozenset((str, int, float, bool, type(None)))
CONTAINER_TYPES = frozenset((dict, list, tuple))
BLANKS = b" \t\n\r"
"""The four characters that JSON ignores. A shape is written with them, as the digits 0 to 3 of a number in base 4."""
DIGITS = bytes.maketrans(BLANKS, b"0123")


def append_shape(value: Any, data: bytes, get_type_name: Callable[[type], str]) -> bytes:
    """Return `data`, the JSON of `value`, followed by white space that encodes the value's shape, if it needs one.

    The shape says where tuples, enums and UUIDs were. `get_type_name` returns the name for such a type, or "" to leave
    it out.
    """
    if type(value) is not tuple:
        # Most values need no shape, and `marshal` finds that out faster than a walk through the value. It raises
        # ValueError for enums and UUIDs, and in its format 2 it begins each tuple with "(". A nested tuple also shows
        # in the JSON, as a "[" after the first byte. Both signs can have other causes, so parse the JSON to be sure.
        try:
            may_have_tuple = b"(" in marshal.dumps(value, 2) and data.find(b"[", 1) >= 0
            if not may_have_tuple or orjson.loads(data) == value:
                return data
        except ValueError:
            pass  # the value may have an enum or a UUID
    shape = _compute_shape(value, get_type_name)
    return data + _encode_blanks(shape) if shape else data


def apply_trailing_shape(value: Any, data: bytes, restore_named: Callable[[str, Any], Any]) -> Any:
    """Return `value` with its tuples, enums and UUIDs restored, which JSON has turned into lists and scalars.

    `value` was parsed from `data`. The white space at the end of `data` encodes the value's shape, which says where
    these types were. `restore_named` gets the name of a type and its string or number, and returns the object.
    """
    blanks = data[len(data.rstrip()) :]
    if len(blanks) < 4:  # too short for a shape, each byte of which takes four blanks
        return value
    return _restore_shape(value, _decode_blanks(blanks), restore_named)


def add_json_fallback(serde: Serde) -> Serde:
    """Return a copy of a topic's serde that tries again with lists and strings if it rejects tuples, enums or UUIDs."""

    def encode(value: Any) -> bytes | None:
        try:
            return serde.encode(value)
        except TypeError, ValueError:
            simplified = _convert_to_json_types(value)
            if simplified is value:
                raise
            return serde.encode(simplified)

    new_serde = type(serde)(encode, serde.decode)
    getattr(new_serde, "__dict__", {}).update(getattr(serde, "__dict__", {}))  # such as the schema
    return new_serde


def _convert_to_json_types(value: Any) -> Any:
    """Return a value with lists for its tuples, values for its enums, and strings for its UUIDs."""
    if type(value) is dict:
        return {key: _convert_to_json_types(item) for key, item in value.items()}
    if type(value) in CONTAINER_TYPES:
        return [_convert_to_json_types(item) for item in value]
    if isinstance(value, Enum):
        return value.value
    return str(value) if isinstance(value, UUID) else value


def _compute_shape(value: Any, get_type_name: Callable[[type], str]) -> Any:
    """Return the shape of a value, which is one of these:

    0                    JSON keeps the value as it is
    1                    a tuple of such values
    a string             the name of an enum, or "UUID"
    (is tuple, shape…)   a container, and the shape of each item; only one shape if all are equal
    """
    value_type = type(value)
    if value_type in SCALAR_TYPES:
        return 0
    if value_type not in CONTAINER_TYPES:
        return get_type_name(value_type) or 0
    tuple_flag = int(value_type is tuple)
    items = value.values() if value_type is dict else value
    if SCALAR_TYPES.issuperset(map(type, items)):
        return tuple_flag
    has_only_tuples = set(map(type, items)) == {tuple}
    if has_only_tuples and SCALAR_TYPES.issuperset(map(type, chain.from_iterable(items))):
        return tuple_flag, 1  # a shortcut for a common case: each item is a tuple of scalars
    item_shapes = list(map(_compute_shape, items, repeat(get_type_name)))
    if not any(item_shapes):
        return tuple_flag
    if len(set(item_shapes)) == 1:
        return tuple_flag, item_shapes[0]
    return tuple_flag, *item_shapes


def _restore_shape(value: Any, shape: Any, restore_named: Callable[[str, Any], Any]) -> Any:
    """Return a parsed JSON value with the tuples, enums and UUIDs that its `shape` describes. A shape is one of:

    0                    the value stays as it is
    1                    the value is a tuple, whose items stay as they are
    a string             the name of an enum, or "UUID". `restore_named(name, value)` returns the object
    [is tuple, shape…]   a container, and the shape of each item; only one shape if it applies to all
    """
    if type(shape) is not list:
        if shape == 1:
            return tuple(value)
        return restore_named(shape, value) if shape else value
    is_tuple, *item_shapes = shape
    items = value.values() if type(value) is dict else value
    restored_items: Iterable[Any]
    if item_shapes == [1]:  # a faster way for tuples of scalars
        restored_items = map(tuple, items)
    else:
        restored_items = map(_restore_shape, items, cycle(item_shapes), repeat(restore_named))
    if type(value) is dict:
        return dict(zip(value, restored_items, strict=True))
    return tuple(restored_items) if is_tuple else list(restored_items)


@lru_cache(256)
def _encode_blanks(shape: Any) -> bytes:
    """Encode a shape as white space, which can follow a JSON value without changing it.

    The shape is converted to JSON. Each pair of bits of that JSON then selects one of the four `BLANKS`.
    """
    blanks = bytearray()
    for byte in orjson.dumps(shape):
        blanks.extend(BLANKS[(byte >> shift) & 3] for shift in (6, 4, 2, 0))
    return bytes(blanks)


@lru_cache(256)
def _decode_blanks(blanks: bytes) -> Any:
    """Decode a shape from white space, whose characters are the digits of its JSON in base 4."""
    number = int(blanks.translate(DIGITS), 4)
    return orjson.loads(number.to_bytes(len(blanks) // 4))
