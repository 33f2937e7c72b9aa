"""The headers of Kafka requests and responses, inside length-prefixed frames.

    frame     size i32 | header | body                    `size` counts the header and the body
    request   api_key i16 | api_version i16 | correlation_id i32 | client_id nullable str | tagged section (v2)
    response  correlation_id i32 | tagged section (v1)

Flexible versions use request header v2 and response header v1. The client id has an i16 length in all versions.

The ApiVersions response always has header v0, so that every client can read it (KIP-511): pass `flexible=False`.
"""

import ctypes
import struct
from typing import NamedTuple

from redbroker.wire.primitives import MalformedMessage, skip_tags

Buffer = bytes | bytearray | memoryview

CLIENT_ID = "redbroker"  # of the commands, in all versions
SIZE = struct.Struct(">i")
REQUEST_START = struct.Struct(">hhi")  # api key, api version, correlation id
REQUEST_HEAD = struct.Struct(">hhih")  # api key, api version, correlation id, length of the client id
RESPONSE_HEAD = struct.Struct(">i")  # correlation id
RESPONSE_FRAME_HEAD = struct.Struct(">ii")  # size, correlation id

allocate_buffer = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_char_p, ctypes.c_ssize_t)(
    ("PyByteArray_FromStringAndSize", ctypes.pythonapi)
)
"""`allocate_buffer(None, size)` is a bytearray that is not filled with zeros, which takes long for a large frame."""


class RequestHeader(NamedTuple):
    """The header of a request. `client_id` is None if the client sent null."""

    api_key: int
    api_version: int
    correlation_id: int
    client_id: str | None


def peek_request_header(buf: Buffer) -> tuple[int, int, int]:
    """Return (api_key, api_version, correlation_id) of a request frame in any version. Raises `MalformedMessage`."""
    try:
        key, version, correlation_id = REQUEST_START.unpack_from(buf)
    except struct.error as error:
        raise MalformedMessage(f"a request of {len(buf)} bytes has no header") from error
    return key, version, correlation_id


def read_request_header(buf: Buffer, flexible: bool) -> tuple[RequestHeader, int]:
    """Decode the header of a request frame (without its size), and return it with the position of the body.

    Raises `MalformedMessage`. If the version is `flexible`, the header ends with tagged fields, which are skipped.
    """
    try:
        key, version, correlation_id, client_id_length = REQUEST_HEAD.unpack_from(buf)
        pos = REQUEST_HEAD.size
        client_id = None
        if client_id_length >= 0:
            client_id_end = pos + client_id_length
            if client_id_end > len(buf):
                raise MalformedMessage("the client id is longer than the request")
            client_id = str(buf[pos:client_id_end], "utf-8")
            pos = client_id_end
        elif client_id_length != -1:  # -1 is null
            raise MalformedMessage("the client id has a negative length")
        if flexible:
            pos = skip_tags(buf, pos)
    except (struct.error, IndexError, UnicodeDecodeError) as error:
        raise MalformedMessage(f"request header: {error}") from error
    return RequestHeader(key, version, correlation_id, client_id), pos
