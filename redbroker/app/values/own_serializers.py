"""Keys and values that functions of the user encode and decode."""

import base64
import inspect
from collections.abc import Callable
from typing import Any

from redbroker.client.serializers import BYTES, make_serializer
from redbroker.client.values.serdes import CustomSerde, Serde


def build_user_serdes(
    part: str,
    data_type: Any,
    serializer: Callable[[Any], bytes | None] | None,
    deserializer: Callable[[bytes], Any] | None,
) -> tuple[Serde, Serde]:
    """Return two serdes for keys or values with the user's functions: for the topic, and for the state of streams.

    `part` is `key` or `value`. If a function is missing, the encoding of `data_type` replaces it. Raises TypeError if
    one is async or not callable.
    """
    for name, function in ((f"{part}_serializer", serializer), (f"{part}_deserializer", deserializer)):
        if function is not None and (not callable(function) or inspect.iscoroutinefunction(function)):
            raise TypeError(f"{name} = {function!r} is wrong. Fix: pass a function with one parameter, not async.")
    write = serializer or make_serializer(data_type).encode
    read = deserializer or make_serializer(data_type).decode

    def encode(value: Any) -> bytes | None:
        data = None if value is None else write(value)
        try:
            return BYTES.encode(data)
        except TypeError:
            raise TypeError(f"{part}_serializer returned {type(data).__name__}. Fix: return bytes") from None

    topic_serde = CustomSerde(encode, lambda data: None if data is None else read(data))
    if serializer and deserializer and part == "value":
        return topic_serde, as_base64_json(topic_serde)
    try:
        return topic_serde, make_serializer(data_type)  # encoded by type, keys match those of other topics in joins
    except TypeError:  # the type has no encoding of its own
        return topic_serde, as_base64_json(topic_serde)


def as_base64_json(serde: Serde) -> Serde:
    """Return a serde that wraps the bytes of `serde` in Base64, as a JSON string.

    The state of streams cannot store arbitrary bytes, because it uses the first byte of a value to mark its encoding.
    """

    def encode(value: Any) -> bytes | None:
        data = serde.encode(value)
        return None if data is None else b'"%b"' % base64.b64encode(data)

    return Serde(encode, lambda data: None if data is None else serde.decode(base64.b64decode(data[1:-1])))
