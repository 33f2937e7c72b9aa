"""Turns keys and values into bytes, also for topics whose types the app does not declare."""

from __future__ import annotations

import functools
from asyncio import CancelledError
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.app.values.own_serializers import own_serdes
from redbroker.base.errors import ErrorCode
from redbroker.client.errors import ProducerRecord, SerializationError
from redbroker.client.serializers import serializer_for
from redbroker.streams.values.serdes import JSON, Serde, encode_json
from redbroker.streams.values.windowed_key import WindowedKey

if TYPE_CHECKING:
    from redbroker.app.values.topic_schema import TopicSchema
    from redbroker.schemas.schema import Schema


class Encoding(NamedTuple):
    """What a topic declares for its keys, or for its values, instead of the encoding of their type."""

    serializer: Callable[[Any], bytes | None] | None = None
    deserializer: Callable[[bytes], Any] | None = None
    schema: Schema | None = None


class Serdes(NamedTuple):
    """How the keys, or the values, of a topic are encoded: there, and in the state of streams."""

    in_topic: Serde
    in_state: Serde
    schema: TopicSchema | None = None


def serdes_of(topic: str, part: str, kind: Any, encoding: Encoding) -> Serdes:
    """`part` is `key` or `value`, and `kind` its type. Raises TypeError if the arguments of the topic are wrong."""
    serializer, deserializer, schema = encoding
    if serializer is not None or deserializer is not None:
        if schema is not None:
            raise TypeError(f"{topic} has a {part}_schema and serializers for the {part}. Fix: remove one of them.")
        return Serdes(*own_serdes(part, kind, serializer, deserializer))
    if schema is None:
        usual = serializer_for(kind)
        return Serdes(usual, usual)
    from redbroker.app.values.topic_schema import TopicSchema

    found = TopicSchema(topic, part, kind, schema)
    return Serdes(found.serde, found.stored, found)


def encode_parts(
    topic: str,
    key: Any,
    value: Any,
    encode_key: Callable[[Any], bytes | None],
    encode_value: Callable[[Any], bytes | None],
    failure: type[SerializationError],
) -> tuple[bytes | None, bytes | None]:
    """Return key and value as bytes. Raises `failure`, which names the part that cannot be encoded."""
    part = "key"
    try:
        key_bytes = encode_key(key)
        part = "value"
        return key_bytes, encode_value(value)
    except (Exception, CancelledError, SystemExit) as error:  # all that a serializer of the user may raise
        message = f"The {part} of a record for {topic} is wrong: {str(error) or type(error).__name__}"
        raise failure(ErrorCode.INVALID_RECORD, message, ProducerRecord(topic, value, key)) from error


def as_bytes(value: Any) -> bytes | None:
    """Encode a value for a topic that is not declared: bytes unchanged, text as UTF-8, anything else as JSON."""
    if value is None or isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, WindowedKey):
        return str(value).encode()
    kind: Any = type(value)
    try:
        return cached_serializer(kind).encode(value)
    except ValueError:
        if kind not in PLAIN:
            raise
        return encode_json(value, None)  # no type was declared, so dates in a dict may become text


def result_as_bytes(value: Any) -> bytes | None:
    """As `as_bytes`, but plain JSON may only contain what JSON preserves. Streams do the same in their state."""
    return JSON.encode(value) if type(value) in PLAIN else as_bytes(value)


def undeclared_serdes(results: Serde) -> tuple[Serde, Serde]:
    """How streams encode keys and values for such a topic. `results` encodes values of the app's own types."""

    def encode(value: Any) -> bytes | None:
        if type(value) not in PLAIN:
            return as_bytes(value)
        try:
            return JSON.encode(value)
        except TypeError:  # it contains values of other types
            return results.encode(value)

    return AS_BYTES, Serde(encode, AS_BYTES.decode)


BY_TYPE = Encoding()
PLAIN = frozenset((dict, list, int, float, bool))
AS_BYTES = Serde(result_as_bytes, lambda data: data)
cached_serializer = functools.lru_cache(maxsize=256)(serializer_for)
"""Creating a serializer takes a millisecond."""
