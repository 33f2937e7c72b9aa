"""Encodes what streams send to a topic whose types the app does not declare."""

from collections.abc import Sequence
from itertools import repeat
from typing import Any

import orjson

from redbroker.app.values.encoding import JSON_TYPES, as_bytes
from redbroker.client.values.serdes import JSON, STRICT_JSON_OPTIONS, Serde, StringSerde


def result_as_bytes(value: Any) -> bytes | None:
    """Encode what a stream sends to an undeclared topic: bytes unchanged, a string as UTF-8, anything else as JSON.

    Unlike in `as_bytes`, a dict or list may only contain what JSON preserves, as in the state of streams.
    """
    return JSON.encode(value) if type(value) in JSON_TYPES else as_bytes(value)


class UndeclaredSerde(StringSerde):
    """Encodes what a stream sends to an undeclared topic: a string as UTF-8, and `JSON_TYPES` as JSON."""

    def encode_all(self, values: Sequence[Any]) -> list[bytes | None]:
        """Encode a column of keys or values. Plain JSON needs no Python code for each of them."""
        if not JSON_TYPES.issuperset(map(type, values)):
            return super().encode_all(values)
        try:
            column = list(map(orjson.dumps, values, repeat(None), repeat(STRICT_JSON_OPTIONS)))
        except TypeError:  # `encode` knows more types, and its errors name the fix
            return super().encode_all(values)
        if b"null" not in b"".join(column):
            return list(column)
        # orjson also writes null for NaN and infinite numbers, which `encode` rejects.
        return [self.encode(value) if b"null" in data else data for value, data in zip(values, column, strict=True)]


def undeclared_serdes(result_serde: Serde) -> tuple[Serde, Serde]:
    """Return how streams encode keys and values for a topic that is not declared.

    The result is the serde for keys, and that for values. A dict or list that plain JSON cannot encode, because it
    contains instances of the app's own types, is encoded with `result_serde`.
    """

    def encode(value: Any) -> bytes | None:
        if type(value) not in JSON_TYPES:
            return as_bytes(value)
        try:
            return JSON.encode(value)
        except TypeError:  # it contains values of other types
            return result_serde.encode(value)

    return AS_BYTES, UndeclaredSerde(encode, AS_BYTES.decode)


AS_BYTES = UndeclaredSerde(result_as_bytes, lambda data: data)
