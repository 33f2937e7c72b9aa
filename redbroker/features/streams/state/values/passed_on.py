"""Lets a stream carry the NaN and infinite numbers that Python's `json` and pandas write, although JSON has none.

                                 stores and internal topics    topics that others read
    a value that is passed on    NaN                           NaN, as it came
    the result of a function     NaN                           null for a field that is NaN; other such values fail

So RedBroker never makes invalid JSON out of valid JSON. Aggregates reject such numbers: one would spoil a sum for ever.
"""

from functools import partial
from typing import Any

from pydantic_core import from_json, to_json, to_jsonable_python

from redbroker.base.differences import describe_difference
from redbroker.client.values.serdes import CustomSerde, Serde, encode_json


def adapt_to_passed_on(serde: Serde) -> Serde:
    """Return a serde that also encodes NaN and infinite numbers. One with a schema or own functions stays as it is."""
    if isinstance(serde, CustomSerde):
        return serde
    return type(serde)(partial(encode_keeping_nan, serde), serde.decode)


def adapt_to_output(topic: Serde, stream: Serde) -> Serde:
    """Return the serde with which a stream sends to a topic that others read. The arguments are their own serdes."""
    if isinstance(topic, CustomSerde):
        return topic
    is_passed_on = isinstance(stream.encode, partial) and stream.encode.func is encode_keeping_nan
    if is_passed_on:
        return adapt_to_passed_on(topic)
    return type(topic)(partial(_encode_nan_as_null, topic, stream), topic.decode)


def encode_keeping_nan(serde: Serde, value: Any) -> bytes | None:
    """Encode a value with a serde. If that rejects only its NaN or infinite numbers, return JSON that has them."""
    try:
        return serde.encode(value)
    except ValueError:
        data = _encode_with_constants(serde, value)
        if data is None:
            raise
        return data


def _encode_with_constants(serde: Serde, value: Any) -> bytes | None:
    """Return JSON with `NaN` or `Infinity`; None if the value has neither, or `serde` would not decode it again."""
    try:
        data = to_json(to_jsonable_python(value, by_alias=True), inf_nan_mode="constants")
        decoded = serde.decode(data)
    except ValueError:
        return None
    has_constants = b"NaN" in data or b"Infinity" in data
    is_undeclared = decoded is data  # nothing is known of the readers of such a topic
    return data if has_constants and (is_undeclared or describe_difference(value, decoded) is None) else None


def _encode_nan_as_null(topic: Serde, stream: Serde, value: Any) -> bytes | None:
    """Encode the result of a function for a topic. Raises ValueError if its type does not allow null for a NaN."""
    try:
        return topic.encode(value)
    except ValueError:
        data = stream.encode(value) or b""
        if b"NaN" not in data or isinstance(value, float | str):  # a whole value of None would delete its key
            raise
    if data.startswith(b"@"):
        _type_line, _, data = data.partition(b"\n")
    data_with_nulls = encode_json(_replace_nan(from_json(data)))
    try:
        decoded = topic.decode(data_with_nulls)
    except ValueError as error:
        raise ValueError(
            "NaN is sent as null, but the type of the topic rejects the value. Fix: declare the field as `float | None`"
        ) from error
    return topic.encode(decoded)


def _replace_nan(parsed: Any) -> Any:
    """Return parsed JSON with None in place of each NaN."""
    if isinstance(parsed, dict):
        return {name: _replace_nan(item) for name, item in parsed.items()}
    if isinstance(parsed, list):
        return [_replace_nan(item) for item in parsed]
    return parsed if parsed == parsed else None  # only NaN differs from itself
