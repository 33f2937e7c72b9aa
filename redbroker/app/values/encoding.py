"""Turns keys and values into bytes, also for topics whose types the app does not declare."""

import functools
from asyncio import CancelledError
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.app.values.missing_tags import add_tag_check
from redbroker.app.values.own_serializers import build_user_serdes
from redbroker.app.wiring.schemas import create_topic_schema
from redbroker.base.errors import ErrorCode
from redbroker.client.errors import ProducerRecord, SerializationError
from redbroker.client.serializers import FormError, make_serializer
from redbroker.client.values.serdes import Serde, encode_json
from redbroker.client.values.windowed_key import WindowedKey

if TYPE_CHECKING:
    from redbroker.app.topics.app_schemas import Schema, TopicSchema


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


def build_serdes(topic: str, part: str, data_type: Any, encoding: Encoding) -> Serdes:
    """Return how the keys or the values of a topic are encoded: by the user's functions, a schema, or their type.

    `part` is `key` or `value`. Raises TypeError if the arguments of the topic are wrong.
    """
    serializer, deserializer, schema = encoding
    if serializer is not None or deserializer is not None:
        if schema is not None:
            raise TypeError(f"{topic} has a {part}_schema and serializers for the {part}. Fix: remove one of them.")
        return Serdes(*build_user_serdes(part, data_type, serializer, deserializer))
    if schema is None:
        serde = make_serializer(data_type)
        return Serdes(add_tag_check(serde, data_type) if part == "value" else serde, serde)
    topic_schema = create_topic_schema(topic, part, data_type, schema)
    return Serdes(topic_schema.serde, topic_schema.state_serde, topic_schema)


def encode_parts(
    topic: str,
    key: Any,
    value: Any,
    encode_key: Callable[[Any], bytes | None],
    encode_value: Callable[[Any], bytes | None],
) -> tuple[bytes | None, bytes | None]:
    """Return key and value as bytes. If that fails, raise a `SerializationError` that says which is wrong."""
    part = "key"
    try:
        key_bytes = encode_key(key)
        part = "value"
        return key_bytes, encode_value(value)
    except (Exception, CancelledError, SystemExit) as error:  # all that a serializer of the user may raise
        message = f"The {part} of a record for {topic} is wrong: {str(error) or type(error).__name__}"
        raise SerializationError(ErrorCode.INVALID_RECORD, message, ProducerRecord(topic, value, key)) from error


def as_bytes(value: Any) -> bytes | None:
    """Encode a value for a topic that is not declared: bytes unchanged, a string as UTF-8, anything else as JSON."""
    if value is None or isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, WindowedKey):
        return str(value).encode()
    value_class: Any = type(value)
    try:
        return cached_serializer(value_class).encode(value)
    except ValueError as error:
        if value_class not in JSON_TYPES or isinstance(error, FormError):
            raise
        return encode_json(value, None)  # no type was declared, so dates in a dict may become strings


BY_TYPE = Encoding()
JSON_TYPES = frozenset((dict, list, int, float, bool))
cached_serializer = functools.lru_cache(maxsize=256)(make_serializer)
"""Creating a serializer takes a millisecond."""
