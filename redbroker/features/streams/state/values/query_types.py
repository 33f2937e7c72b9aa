"""Encodes the keys of a query, and decodes its results as the types that the reader asks for.

A reader that declares no streams knows none of the application's classes. It needs none to encode a key, because it
has the object. To decode, it passes them: `app.query("counts", key=Route)`.
"""

from collections.abc import Callable
from typing import Any, get_args, get_origin

from redbroker.base.type_aliases import resolve_aliases
from redbroker.client.values.serdes import Serde
from redbroker.client.values.windowed_key import (
    TYPE_PREFIX,
    WindowedKey,
    make_windowed_serde,
    remove_type_name,
)
from redbroker.features.streams.state.values.own_types import Types, is_data_class

WINDOWS_OF = "windows of "
JSON_TYPES = (str, int, float, bool, dict, list, tuple, type(None))

Decode = Callable[[bytes | None], Any]


def make_reader_key_serde(types: Types, encoding: str) -> Serde:
    """Return the serde for the keys of a store that this process does not declare. `encoding` is "text" or "json".

    It makes the bytes that the application stores, also for classes that `types` does not know.
    """

    def encode_as_result(key: Any) -> bytes | None:
        """Encode a key that a function such as that of `group_by` has returned."""
        key_type = type(key)
        if key_type is WindowedKey:
            data = make_windowed_serde(serde).encode(key)
        elif is_data_class(key_type) and not isinstance(key, str | bytes):
            data = types._serializer(key_type).encode(key)
        else:
            return types.key.encode(key)
        return b"%b%b:%b" % (TYPE_PREFIX, key_type.__qualname__.encode(), data or b"")

    def encode_as_in_topic(key: Any) -> bytes | None:
        """Encode a key whose type a topic declares."""
        if isinstance(key, JSON_TYPES) and not is_data_class(type(key)):
            return types.value.encode(key)
        return types._serializer(type(key)).encode(key)

    if encoding == "json":
        return Serde(encode_as_in_topic, types.value.decode)
    serde = Serde(encode_as_result, types.key.decode)
    return serde


class QueryTypes:
    """The types as which a query returns keys and values. None leaves them as the store's own serde decodes them.

    Raises TypeError if one is not a type of data.
    """

    def __init__(self, types: Types, key_type: Any, value_type: Any) -> None:
        self._serializer = types._serializer
        self._key_type = resolve_aliases(key_type)
        self._value_type = resolve_aliases(value_type)
        for checked_type in (key_type, value_type):
            if checked_type is not None:
                self._serializer(checked_type)

    def adapt_key(self, serde: Serde, encoding: str, *, has_windows: bool) -> Serde:
        """Return a store's key serde with the decoder for the reader's type.

        For the keys of windows, that type can be `WindowedKey[Route]` or just `Route`.
        """
        key_type = self._key_type
        if key_type is None:
            return serde
        if has_windows or encoding.startswith(WINDOWS_OF):
            key_type = _get_inner_type(key_type) or key_type
        return Serde(serde.encode, self._make_key_decoder(key_type, encoding))

    def adapt_value(self, serde: Serde, encoding: str) -> Serde:
        """Return a store's value serde with the decoder for the reader's type."""
        value_type = self._value_type
        if value_type is None or (value_type in (str, bytes) and encoding == "json"):  # these need no conversion
            return serde
        decode_as_type = self._serializer(value_type).decode

        def decode(data: bytes | None) -> Any:
            if encoding == "json" and data is not None and data.startswith(b"@"):
                _type_line, _, data = data.partition(b"\n")
            return decode_as_type(data)

        return Serde(serde.encode, decode)

    def _make_key_decoder(self, key_type: Any, encoding: str) -> Decode:
        """Return a function that decodes the keys of a store with this encoding as `key_type`."""
        if encoding.startswith(WINDOWS_OF):
            return self._make_windowed_decoder(key_type, encoding.removeprefix(WINDOWS_OF))
        if inner_type := _get_inner_type(key_type):
            decode_as_type = self._make_windowed_decoder(inner_type, encoding)
        elif encoding == "text" and isinstance(key_type, type) and issubclass(key_type, str):
            decode_as_type = _make_string_decoder(key_type)
        else:
            decode_as_type = self._serializer(key_type).decode
        return lambda data: decode_as_type(remove_type_name(data))

    def _make_windowed_decoder(self, inner_type: Any, encoding: str) -> Decode:
        inner_serde = Serde(self._serializer(inner_type).encode, self._make_key_decoder(inner_type, encoding))
        return make_windowed_serde(inner_serde).decode


def _make_string_decoder(string_type: type[str]) -> Decode:
    """Return the decoder for a subclass of str, such as a `StrEnum`. Its objects are stored as plain strings."""
    return lambda data: None if data is None else string_type(data.decode())


def _get_inner_type(key_type: Any) -> Any:
    """Return `Route` for `WindowedKey[Route]`, str for a bare `WindowedKey`, and None for any other type."""
    if key_type is WindowedKey:
        return str
    return get_args(key_type)[0] if get_origin(key_type) is WindowedKey else None
