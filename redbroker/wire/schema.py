"""Compiles encoders and decoders for Kafka messages from text tables.

    REQUEST = parse("groups []str", "DeleteGroupsRequest")
    decode = get_decoder(REQUEST, version=2, flexible=True)
    request, pos = decode(frame, pos)                       # REQUEST.cls(groups=["a", "b"])

    parts: list[bytes] = []
    encode = get_encoder(REQUEST, version=2, flexible=True)
    encode(REQUEST.cls(groups=["a"]), parts.append)

`tables` parses the text, and `generate` writes the functions. A codec is compiled at its first use (about 1 ms) and
cached in its `Struct`.

Decoders accept bytes, bytearray and memoryview. They return byte fields and record sets as views into the buffer,
without a copy. They raise only `MalformedMessage`. The memory that they use is limited by the size of the message.
"""

from collections.abc import Callable
from typing import Any

from redbroker.wire.generate import DecoderSource, Encoded, EncoderSource
from redbroker.wire.primitives import NULL_UUID, MalformedMessage
from redbroker.wire.tables import Field, Struct, Versions, parse

__all__ = [
    "NULL_UUID",
    "Decode",
    "Encode",
    "Encoded",
    "Field",
    "MalformedMessage",
    "Struct",
    "Versions",
    "get_decoder",
    "get_encoder",
    "parse",
]

Buffer = bytes | bytearray | memoryview
Write = Callable[[Any], None]
Encode = Callable[[Any, Write], None]
"""`encode(obj, write)`: calls `write` (the `append` of a list) with each part of the message, in order."""
Decode = Callable[[Buffer, int], tuple[Any, int]]
"""`decode(buf, pos)`: returns the object, and the position after it."""


def get_decoder(root: Struct, version: int, flexible: bool) -> Decode:
    """Return the decoder of a message in one version. It is compiled once."""
    codec: Decode = root.codecs.get((DecoderSource, version, flexible)) or _compile(
        DecoderSource, root, version, flexible
    )
    return codec


def get_encoder(root: Struct, version: int, flexible: bool) -> Encode:
    """Return the encoder of a message in one version. It is compiled once, and does not check the types of values."""
    codec: Encode = root.codecs.get((EncoderSource, version, flexible)) or _compile(
        EncoderSource, root, version, flexible
    )
    return codec


def _compile(source_class: type[DecoderSource | EncoderSource], root: Struct, version: int, flexible: bool) -> Any:
    """Generate and compile a decoder or encoder, cache it in `root.codecs`, and return it."""
    source = source_class(version, flexible)
    source.emit_function(root)
    codec = source.compile_function(f"{source_class.title} of {root.name} v{version}")
    root.codecs[source_class, version, flexible] = codec
    return codec
