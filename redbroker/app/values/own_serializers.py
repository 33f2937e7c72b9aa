"""Keys and values that functions of the user encode and decode."""

from __future__ import annotations

import base64
import inspect
from collections.abc import Callable
from typing import Any

from redbroker.client.serializers import BYTES, serializer_for
from redbroker.streams.values.serdes import OwnSerde, Serde


def own_serdes(
    part: str, kind: Any, serializer: Callable[[Any], bytes | None] | None, deserializer: Callable[[bytes], Any] | None
) -> tuple[Serde, Serde]:
    """How keys or values are encoded: in the topic, and in the state of streams. The type replaces a missing function.

    part   `key` or `value`
    """
    for name, function in ((f"{part}_serializer", serializer), (f"{part}_deserializer", deserializer)):
        if function is not None and (not callable(function) or inspect.iscoroutinefunction(function)):
            raise TypeError(f"{name} = {function!r} is wrong. Fix: pass a function with one parameter, not async.")
    write = serializer or serializer_for(kind).encode
    read = deserializer or serializer_for(kind).decode

    def encode(value: Any) -> bytes | None:
        data = None if value is None else write(value)
        try:
            return BYTES.encode(data)
        except TypeError:
            raise TypeError(f"{part}_serializer returned {type(data).__name__}. Fix: return bytes") from None

    own = OwnSerde(encode, lambda data: None if data is None else read(data))
    if serializer and deserializer and part == "value":
        return own, in_state(own)
    try:
        return own, serializer_for(kind)  # so keys are equal to those of other topics, for joins
    except TypeError:
        return own, in_state(own)


def in_state(serde: Serde) -> Serde:
    """The same bytes as text of JSON. In the state of streams, some first bytes have a meaning."""

    def encode(value: Any) -> bytes | None:
        data = serde.encode(value)
        return None if data is None else b'"%b"' % base64.b64encode(data)

    return Serde(encode, lambda data: None if data is None else serde.decode(base64.b64decode(data[1:-1])))
