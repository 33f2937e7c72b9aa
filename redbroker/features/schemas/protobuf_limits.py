"""Limits what a Protobuf value may cost. An empty message has two bytes, but needs memory for each of its fields."""

from collections.abc import Callable
from typing import Any

from redbroker.base.errors import KafkaError
from redbroker.base.value_limits import ITEMS_MAX, TOO_MANY, compute_item_limit
from redbroker.wire.record_set import read_varint

UNSET_IN_CLASS = 1 / 16
"""What a field that is not set counts in a message. In a dict, it counts as any other."""

# Protobuf's wire types
VARINT = 0
FIXED_64 = 1
LENGTH_DELIMITED = 2
GROUP_START = 3
GROUP_END = 4
FIXED_32 = 5

FIXED_SIZES = {FIXED_64: 8, FIXED_32: 4}
PACKED_WIDTHS = {1: 8, 6: 8, 16: 8, 2: 4, 7: 4, 15: 4}
"""The bytes of a number, by the type of its field: double, fixed64, sfixed64, float, fixed32 and sfixed32."""
CONTINUATION_BYTES = bytes(range(128, 256))
"""The bytes of a varint after which another one follows."""


def build_limit_check(descriptor: Any, unset_weight: float = 1) -> Callable[[bytes], bytes]:
    """Return a function that raises ValueError if an encoded message has too many items, and else returns its bytes.

    Counting the items is slow, so the function does it only if the value is large enough to exceed the limit. A field
    that is not set counts as `unset_weight` items.
    """
    message_types = [descriptor]
    for message_type in message_types:  # the list grows, until it has all types that the message can contain
        field_types = {field.message_type for field in message_type.fields}
        message_types.extend(field_types - {None, *message_types})
    max_field_count = max(len(message_type.fields) for message_type in message_types)

    def check(data: bytes) -> bytes:
        # At worst, every two bytes are an empty message of the type with the most fields, all of them unset.
        possible_items = len(data) * (max_field_count * unset_weight + 2) / 2
        if possible_items <= ITEMS_MAX:
            return data
        limit = compute_item_limit(data)
        if possible_items > limit:
            try:
                _check_item_count(descriptor, data, unset_weight, limit)
            except IndexError, KafkaError:
                raise ValueError("its bytes do not match its Protobuf schema") from None
        return data

    return check


def _check_item_count(descriptor: Any, data: bytes, unset_weight: float, limit: int) -> None:
    """Scan an encoded message, and raise ValueError as soon as it has more than `limit` fields and elements.

    A nested message also counts `unset_weight` for each field of its type. Malformed bytes raise IndexError or
    KafkaError.
    """
    item_count = 0.0
    # The stack has the unread part of each message that is being scanned, the innermost last: (type, position, end).
    # Each iteration reads one field of the innermost message, and pushes back the rest.
    stack = [(descriptor, 0, len(data))]
    while stack:
        message_type, position, end = stack.pop()
        if position >= end:
            continue
        tag, position = _read_unsigned(data, position)
        field_number = tag >> 3
        wire_type = tag & 0b111
        field = message_type.fields_by_number.get(field_number)  # None if the schema lacks it
        size = FIXED_SIZES.get(wire_type, 0)
        if wire_type == VARINT:
            _, position = _read_unsigned(data, position)
        elif wire_type == LENGTH_DELIMITED:
            size, position = _read_unsigned(data, position)

        item_count += 1
        nested_type = field.message_type if field else None
        if nested_type:
            item_count += unset_weight * len(nested_type.fields)
        elif field and wire_type == LENGTH_DELIMITED and field.type not in (field.TYPE_STRING, field.TYPE_BYTES):
            item_count += _count_packed_numbers(field, data, position, size)
        if item_count > limit:
            raise ValueError(TOO_MANY)

        if nested_type and wire_type == GROUP_START:
            # A group is a nested message that has an end tag instead of a size. Where its parent continues is not
            # known yet, so the parent's position is `end` as a placeholder.
            stack.append((message_type, end, end))
            stack.append((nested_type, position, end))
        elif wire_type == GROUP_END and stack and stack[-1][1] == end:
            # The group has ended, and its parent has the placeholder as its position: let the parent continue here.
            parent_type, _, _ = stack[-1]
            stack[-1] = (parent_type, position, end)
        else:
            # Continue after this field. If it is a nested message, scan that first.
            stack.append((message_type, position + size, end))
            if nested_type and size:
                nested_end = position + size if wire_type == LENGTH_DELIMITED else end
                stack.append((nested_type, position, nested_end))


def _count_packed_numbers(field: Any, data: bytes, start: int, size: int) -> int:
    """Return how many numbers a packed repeated field has in the `size` bytes at `start`."""
    if width := PACKED_WIDTHS.get(field.type):
        return size // width
    # The numbers are varints. Only the last byte of each is below 128, so delete all other bytes and count the rest.
    last_bytes = data[start : start + size].translate(None, delete=CONTINUATION_BYTES)
    return len(last_bytes)


def _read_unsigned(data: bytes, position: int) -> tuple[int, int]:
    """Read an unsigned varint of up to 64 bits, and return it with the position after it."""
    signed, position = read_varint(data, position)
    return (signed << 1) ^ (signed >> 63), position  # `read_varint` has decoded it as zig-zag, so this reverts that
