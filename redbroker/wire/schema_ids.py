"""Where a record has the id of its schema: at the start of its key or value, or in a header.

start of the data                           0x00 | id, 4 bytes | Protobuf: which message of the file
header __key_schema_id, __value_schema_id   the same, or 0x01 | GUID, 16 bytes | Protobuf: which message
"""

from __future__ import annotations

from collections.abc import Sequence

Headers = Sequence[tuple[str, bytes | None]]


class FromHeader(bytes):
    """A key or value that begins with its header. Only then is a 0x01 at its start more than chance."""


def with_id(data: bytes | None, headers: Headers, part: str) -> bytes | None:
    """The key or the value (`part`), which now begins with its id, also if that was in a header."""
    if headers and isinstance(data, bytes) and (header := dict(headers).get(f"__{part}_schema_id")):
        return FromHeader(header + data)
    return data


def without_id(headers: Headers, part: str) -> Headers:
    """The headers of a decoded record. If they are sent with other bytes, consumers must not use the old schema."""
    return [each for each in headers if each[0] != f"__{part}_schema_id"] if headers else headers


def head_of(data: bytes) -> bytes:
    """The magic byte and the id; empty if there are none.

    Ids are below 2**31. A registry would respond to others as to a wrong URL, and the record would wait forever.
    """
    if len(data) >= 5 and data[0] == 0 and data[1] < 0x80:
        return data[:5]
    return data[:17] if type(data) is FromHeader and len(data) >= 17 and data[0] == 1 else b""
