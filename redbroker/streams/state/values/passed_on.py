"""Lets a stream pass on the NaN and infinite numbers that it has read, as Python's `json` and pandas write them.

JSON has no such numbers, so a function that returns one fails. But a value that no function has made is not the app's
to judge: it is stored and sent as it came.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from pydantic_core import to_json, to_jsonable_python

from redbroker.streams.state.values.serdes import CustomSerde, Serde


def adapt_to_passed_on(serde: Serde) -> Serde:
    """Return a serde that also encodes NaN and infinite numbers. One with a schema or own functions stays as it is."""
    if isinstance(serde, CustomSerde):
        return serde
    return type(serde)(partial(_encode, serde), serde.decode)


def is_passed_on(serde: Serde) -> bool:
    """Return whether a stream with this serde has the values of a topic, which no function has replaced."""
    return isinstance(serde.encode, partial) and serde.encode.func is _encode


def _encode(serde: Serde, value: Any) -> bytes | None:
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
    is_same = repr(decoded) == repr(value)  # NaN is not equal to itself
    return data if has_constants and (is_undeclared or is_same) else None
