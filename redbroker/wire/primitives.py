"""The basic parts of Kafka's wire format: unsigned varints, tagged sections, and the error for malformed messages.

An unsigned varint has seven bits per byte, the lowest first. The top bit is set on all bytes but the last. Kafka uses
at most 32 bits, which take five bytes.

In flexible versions, every struct ends with a tagged section (KIP-482):

    count uvarint   { tag uvarint   size uvarint   value: size bytes } * count
"""

from functools import lru_cache
from typing import NoReturn
from uuid import UUID

UVARINT_BYTES_MAX = 5
TAGS_MAX = 100
"""The most fields in one tagged section. Kafka's messages need less than ten. An empty field has only two bytes, but
takes as much time as others, and clients can send it before their login."""
NULL_UUID = UUID(int=0)
"""Kafka has no null for a uuid. Sixteen zero bytes mean "none"."""


class MalformedMessage(ValueError):
    """The bytes are not valid in Kafka's format. The receiver should close the connection."""


def reject(reason: str) -> NoReturn:
    """Raise `MalformedMessage`. Generated code calls it, so that each check takes one line."""
    raise MalformedMessage(reason)


def read_uvarint(buf: bytes | bytearray | memoryview, pos: int) -> tuple[int, int]:
    """Read the unsigned varint at `pos`, and return it with the position after it.

    Raises IndexError at the end of the buffer, and `MalformedMessage` above 32 bits.
    """
    low = buf[pos]  # most varints have one or two bytes, so these avoid the loop
    if low < 0x80:
        return low, pos + 1
    high = buf[pos + 1]
    if high < 0x80:
        return low + ((high - 1) << 7), pos + 2  # (low - 0x80) + (high << 7), in one step less
    value = 0
    for shift in range(0, 7 * UVARINT_BYTES_MAX, 7):
        byte = buf[pos]
        pos += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            if value >> 32:
                break
            return value, pos
    raise MalformedMessage("a varint exceeds 32 bits")


def _encode_uvarint(value: int) -> bytes:
    """Encode a value >= 0 as an unsigned varint: seven bits per byte, the lowest first."""
    encoded = bytearray()
    while value >= 0x80:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


SHORT_UVARINTS = tuple(_encode_uvarint(value) for value in range(1 << 10))


def to_uvarint(value: int) -> bytes:
    """Encode a value >= 0 as an unsigned varint. Small values come from a table."""
    return SHORT_UVARINTS[value] if value < 1 << 10 else _encode_uvarint(value)


def read_tag_count(buf: bytes | bytearray | memoryview, pos: int) -> tuple[int, int]:
    """Read the number of fields in a tagged section, and return it with the position after it.

    Raises `MalformedMessage` above `TAGS_MAX`.
    """
    count, pos = read_uvarint(buf, pos)
    if count > TAGS_MAX:
        raise MalformedMessage(f"a section has more than {TAGS_MAX} tagged fields")
    return count, pos


def skip_tags(buf: bytes | bytearray | memoryview, pos: int) -> int:
    """Skip the tagged section at `pos`, and return the position after it. Raises `MalformedMessage` or IndexError."""
    count, pos = read_tag_count(buf, pos)
    for _ in range(count):
        _tag, pos = read_uvarint(buf, pos)
        size, pos = read_uvarint(buf, pos)
        pos += size
        if pos > len(buf):
            raise MalformedMessage("a tagged field is longer than the message")
    return pos


@lru_cache(maxsize=4096)
def to_uuid(raw: bytes) -> UUID:
    """Return the UUID of sixteen bytes. Cached, because most requests contain the same topic ids."""
    return UUID(bytes=raw)
