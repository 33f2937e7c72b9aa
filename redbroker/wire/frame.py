"""The headers of Kafka requests and responses, inside length-prefixed frames.

    frame     size i32 | header | body                    `size` counts the header and the body
    request   api_key i16 | api_version i16 | correlation_id i32 | client_id nullable str | tagged section (v2)
    response  correlation_id i32 | tagged section (v1)

Flexible versions use request header v2 and response header v1. The client id has an i16 length in all versions.

The ApiVersions response always has header v0, so that every client can read it (KIP-511): pass `flexible=False`.
"""

from __future__ import annotations

import ctypes
import struct
from typing import NamedTuple

from redbroker.wire.primitives import MalformedMessage, skip_tags

Buffer = bytes | bytearray | memoryview

CLIENT_ID = "redbroker"  # of the commands, in all versions
SIZE = struct.Struct(">i")
PEEK = struct.Struct(">hhi")
REQUEST_HEAD = struct.Struct(">hhih")
RESPONSE_HEAD = struct.Struct(">i")
RESPONSE_FRAME_HEAD = struct.Struct(">ii")

new_buffer = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_char_p, ctypes.c_ssize_t)(
    ("PyByteArray_FromStringAndSize", ctypes.pythonapi)
)
"""`new_buffer(None, size)` is a bytearray that is not filled with zeros, which takes long for a large frame."""


class RequestHeader(NamedTuple):
    """The header of a request. `client_id` is None if the client sent null."""

    api_key: int
    api_version: int
    correlation_id: int
    client_id: str | None


def peek(buf: Buffer) -> tuple[int, int, int]:
    """(api_key, api_version, correlation_id) of a request frame, in any version. Raises `MalformedMessage`."""
    try:
        key, version, correlation_id = PEEK.unpack_from(buf)
    except struct.error as error:
        raise MalformedMessage(f"a request of {len(buf)} bytes has no header") from error
    return key, version, correlation_id


def read_request_header(buf: Buffer, flexible: bool) -> tuple[RequestHeader, int]:
    """The header of a request frame (without its size), and the position of the body. Raises `MalformedMessage`."""
    try:
        key, version, correlation_id, size = REQUEST_HEAD.unpack_from(buf)
        pos = REQUEST_HEAD.size
        client_id = None
        if size >= 0:
            stop = pos + size
            if stop > len(buf):
                raise MalformedMessage("the client id is longer than the request")
            client_id = str(buf[pos:stop], "utf-8")
            pos = stop
        elif size != -1:
            raise MalformedMessage("the client id has a negative length")
        if flexible:
            pos = skip_tags(buf, pos)
    except (struct.error, IndexError, UnicodeDecodeError) as error:
        raise MalformedMessage(f"request header: {error}") from error
    return RequestHeader(key, version, correlation_id, client_id), pos
