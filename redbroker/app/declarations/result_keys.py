"""Whether the keys of a handler's records fit its topic `to`. Each result is sent with the key of its record.

A record without a key fits any type, and a handler may return no result. So different types need not fail.
"""

import dataclasses
from typing import Any, Protocol
from uuid import UUID

from pydantic import BaseModel

from redbroker.app.values.encoding import BY_TYPE, Encoding
from redbroker.client.config import warn_once

SCALAR_FAMILIES = (bytes, str, (int, float), UUID)
"""No value of one of these is accepted as a key of another."""


class KeyedTopic(Protocol):
    """The part of `TypedTopic` that this module uses."""

    name: str
    types: tuple[Any, Any]
    _encodings: tuple[Encoding, Encoding]


def check_result_keys(source: KeyedTopic, target: KeyedTopic) -> None:
    """Log a warning if no key of `source` fits `target`."""
    mismatch = describe_key_mismatch(source, target)
    if mismatch is not None:
        warn_once(mismatch)


def describe_key_mismatch(source: KeyedTopic, target: KeyedTopic) -> str | None:
    """Return a message with the fix if no key of `source` can be a key of `target`. None: some may fit."""
    source_type, _ = source.types
    target_type, _ = target.types
    source_encoding, _ = source._encodings
    target_encoding, _ = target._encodings
    if source_encoding != BY_TYPE or target_encoding != BY_TYPE:  # functions and schemas may convert any type
        return None
    source_family = _find_family(source_type)
    target_family = _find_family(target_type)
    if source_family is None or target_family is None:
        return None
    if issubclass(source_type, target_family):
        return None
    return (
        f"to={target.name!r} cannot store the result of any record with a key: a result has the key of its record, but"
        f" {source.name} has key={source_type.__name__}, and {target.name} has key={target_type.__name__}. Fix: declare"
        " both topics with the same key=, or send the result with `await ctx.send(…, key=…)`."
    )


def _find_family(key_type: Any) -> Any:
    """Return the classes of which each key of this type is an instance, for `issubclass`; None if that is unknown."""
    if not isinstance(key_type, type):
        return None
    for family in SCALAR_FAMILIES:
        if issubclass(key_type, family):
            return family
    if issubclass(key_type, BaseModel) or dataclasses.is_dataclass(key_type):
        return key_type
    return None
