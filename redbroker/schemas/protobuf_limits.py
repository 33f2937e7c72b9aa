"""Limits what a Protobuf value may cost. An empty message has two bytes, but needs memory for each of its fields."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from redbroker.base.errors import KafkaError
from redbroker.base.value_limits import ITEMS_MAX, TOO_MANY, items_max
from redbroker.wire.record_set import read_varint

UNSET_IN_CLASS = 1 / 16
"""What a field that is not set counts in a message. In a dict, it counts as any other."""


def check_of(descriptor: Any, unset: float = 1) -> Callable[[bytes], bytes]:
    """A function that returns the bytes of a message, or raises ValueError. It reads only large values."""
    kinds = [descriptor]
    for each in kinds:
        kinds += {field.message_type for field in each.fields} - {None, *kinds}
    widest = max(len(each.fields) for each in kinds)

    def check(data: bytes) -> bytes:
        possible = len(data) * (widest * unset + 2) / 2
        if possible > ITEMS_MAX and possible > (most := items_max(data)):
            try:
                _count(descriptor, data, unset, most)
            except (IndexError, KafkaError):
                raise ValueError("its bytes do not match its Protobuf schema") from None
        return data

    return check


def _count(descriptor: Any, data: bytes, unset: float, most: int) -> None:
    items = 0.0
    waiting = [(descriptor, 0, len(data))]
    while waiting:
        kind, at, end = waiting.pop()
        if at >= end:
            continue
        tag, at = _unsigned(data, at)
        field = kind and kind.fields_by_number.get(tag >> 3)
        wire_type = tag & 7
        inner = None
        size, at = _unsigned(data, at) if wire_type in (0, 2) else (0, at)
        size = {1: 8, 2: size, 5: 4}.get(wire_type, 0)
        items += 1
        if field and field.message_type:
            items += unset * len(field.message_type.fields)
            inner = (field.message_type, at, at + size if wire_type == 2 else end)
        elif field and wire_type == 2 and field.type not in (field.TYPE_STRING, field.TYPE_BYTES):  # packed numbers
            width = {1: 8, 6: 8, 16: 8, 2: 4, 7: 4, 15: 4}.get(field.type)  # double, float and the fixed types
            items += size // width if width else len(data[at : at + size].translate(None, bytes(range(128, 256))))
        if items > most:
            raise ValueError(TOO_MANY)
        if inner and wire_type == 3:  # a group has no size, and ends with a tag
            waiting += [(kind, end, end), inner]
        elif wire_type == 4 and waiting and waiting[-1][1] == end:
            waiting[-1] = waiting[-1][0], at, end
        else:
            waiting += [(kind, at + size, end), inner] if inner and size else [(kind, at + size, end)]


def _unsigned(data: bytes, at: int) -> tuple[int, int]:
    number, at = read_varint(data, at)
    return (number << 1) ^ (number >> 63), at
