"""Encodes and decodes keys and values inside a topology: in stores and in internal topics.

A topic that the app declares has its own serializers. Everything else is text, bytes or JSON. A value that JSON would
change, such as a dataclass or a date, is rejected: later operators would get something else.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol, Self

import orjson
from pydantic_core import from_json, to_json

NOT_VALIDATING = ("serialization", "metadata", "default")
"""The keys of pydantic's schemas whose values take no part in a validation."""


class Serde(NamedTuple):
    """Encodes and decodes one kind of value. None stays None."""

    encode: Callable[[Any], bytes | None]
    decode: Callable[[bytes | None], Any]

    def adapt_for_other_apps(self) -> Self:
        """Return the serde for a topic that other applications read. Subclasses leave out RedBroker's type names."""
        return self

    def encode_all(self, values: Sequence[Any]) -> list[bytes | None]:
        """Encode a column of keys or values. Subclasses return the same bytes faster, where they know a way."""
        return list(map(self.encode, values))


class StringSerde(Serde):
    """A serde that encodes strings as UTF-8, whatever it does with other types."""

    def encode_all(self, values: Sequence[Any]) -> list[bytes | None]:
        """Encode a column of keys or values. If all are strings, no Python code runs for each of them."""
        if set(map(type, values)) == {str}:
            return list(map(str.encode, values))
        return super().encode_all(values)


class CustomSerde(Serde):
    """The serde of a topic that has serializers of its own, or a schema. Stores and internal topics use another one."""


class RegistrySchema(Protocol):
    """The schema of a topic. `load` and `register` wait while its registry is unavailable."""

    part: str  # which part of a record the schema describes: "key" or "value"

    def needs_load(self, records: Iterable[Any]) -> bool:
        """Return whether a schema that these records need is not loaded yet."""

    async def load(self, records: Iterable[Any]) -> None:
        """Load the schemas that these records need."""

    async def register(self) -> None:
        """Register the schema with which records are encoded."""


class SchemaSerde(CustomSerde):
    """The serde of a topic with a schema in a registry.

    Await `schema.load` before you call `decode`, and `schema.register` before you call `encode`.
    """

    schema: RegistrySchema


NO_RESULT = b"null"
"""The stored aggregate of a session or sliding window that has records, but no number for `sum` and the like."""
STRICT_JSON_OPTIONS = (
    orjson.OPT_PASSTHROUGH_DATACLASS | orjson.OPT_PASSTHROUGH_DATETIME | orjson.OPT_PASSTHROUGH_SUBCLASS
)


def encode_json(value: Any, options: int | None = STRICT_JSON_OPTIONS, *, keeps_nan: bool = False) -> bytes | None:
    """Encode a value as JSON. None stays None.

    Raises TypeError for what JSON would change, and ValueError for NaN and infinite numbers, unless `keeps_nan`. With
    `options=None`, dates become strings and dataclasses become objects.
    """
    if value is None:
        return None
    try:
        data = orjson.dumps(value, None, options)
    except TypeError as error:
        if "64-bit" in str(error):  # orjson cannot encode such a large integer, but pydantic can
            # pydantic would also accept what we must reject, such as a date. So check each item with orjson first.
            for item in _get_items(value):
                encode_json(item, options, keeps_nan=keeps_nan)
            data = to_json(value, inf_nan_mode="constants")
            return data if keeps_nan else _reject_nan(data)
        if "key must be str" in str(error):
            raise TypeError("a dict has a key that is not text, as JSON needs it. Fix: {str(key): …}") from None
        raise TypeError(
            f"{type(value).__name__} cannot be stored as JSON: {error}. Fix: use dict, list, str, numbers or bool."
        ) from None
    if data.find(b"null") >= 0:  # orjson writes this for NaN and infinite numbers, too. `in` takes twice as long
        exact_data = to_json(value, inf_nan_mode="constants")
        if _has_nan(exact_data):
            return exact_data if keeps_nan else _reject_nan(exact_data)
    return data


def _get_items(value: Any) -> Iterable[Any]:
    """Return the values of a dict, the items of a list or tuple, and nothing for any other type."""
    if type(value) is dict:
        return value.values()
    return value if type(value) in (list, tuple) else ()


def _reject_nan(data: bytes) -> bytes:
    """Return JSON unchanged. Raises ValueError if it has NaN or an infinite number outside of strings."""
    if _has_nan(data):
        raise ValueError("NaN and infinite numbers cannot be stored as JSON. Fix: use None instead")
    return data


def _has_nan(data: bytes) -> bool:
    return (b"NaN" in data or b"Infinity" in data) and not _is_json(data)


def _is_json(data: bytes) -> bool:
    try:
        orjson.loads(data)
    except ValueError:
        return False
    return True


def _decode_json(data: bytes | None) -> Any:
    """Decode JSON. None stays None. Raises a ValueError that names the fix if it is not JSON."""
    if data is None:
        return None
    try:
        return from_json(data)
    except ValueError as error:
        raise ValueError(
            f"a value is not JSON: {error}. Fix: correct the record, or declare value=str if all are text"
        ) from None


def _encode_text(value: Any) -> bytes | None:
    """Encode a key that is a string, or bytes that are valid UTF-8. Raises ValueError or TypeError for other keys."""
    if value is None:
        return None
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes):
        try:
            value.decode()
        except UnicodeDecodeError as error:
            raise ValueError(f"a key is text, and these bytes are not: {error}. Fix: return key.hex()") from None
        return value
    raise TypeError(f"a key is text, not {type(value).__name__}. Fix: return str(…)")


def decode_string(data: bytes | None) -> str | None:
    """Decode UTF-8. None stays None."""
    return None if data is None else data.decode()


JSON = Serde(encode_json, _decode_json)
TEXT = StringSerde(_encode_text, decode_string)
BYTES = Serde(lambda value: value, lambda data: data)
"""Bytes stay what they are."""


def add_string_encoding(keys: Serde) -> Serde:
    """Return a serde for a topic whose keys are bytes, which also accepts strings as keys.

    If a function returns bytes as a key, and the key then passes a store or an internal topic, it comes back as a
    string. A sink must still be able to encode it.
    """
    return Serde(lambda key: key.encode() if isinstance(key, str) else keys.encode(key), keys.decode)


def iter_schemas(schema: Any) -> Iterator[dict[str, Any]]:
    """Yield a schema of pydantic and all schemas in it that validate values."""
    children: Any = ()
    if isinstance(schema, list | tuple):
        children = schema
    elif isinstance(schema, dict) and isinstance(schema.get("type"), str):
        yield schema
        children = [schema[key] for key in schema if key not in NOT_VALIDATING]
    elif isinstance(schema, dict):  # fields by name
        children = schema.values()
    for child in children:
        yield from iter_schemas(child)


def has_decimal(schema: Any) -> bool:
    """Return whether some part of a schema of pydantic is a `Decimal`."""
    return any(part["type"] == "decimal" for part in iter_schemas(schema))
