"""Finds where a decoded value differs from the value that was encoded.

    difference({"size": (1, 2)}, {"size": [1, 2]})  ->  "size is of type tuple and would be read as list"

Values are compared with `==`, except where it does not compare exactly the data: classes without `__eq__`, arrays,
private attributes, fields that are not encoded, and times in an hour that occurs twice (daylight saving time).
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Mapping
from datetime import UTC, datetime
from enum import Enum
from typing import Any

from pydantic import BaseModel


def difference(sent: Any, read: Any, path: str = "", *, defaults: bool = False) -> str | None:
    """The first part that differs, and how; None if there is none. Without its value, which may be secret.

    defaults   a dict may be read with further keys, and without its `-type`: a schema has both. An enum in it
               may be read as its value
    """
    try:
        if sent == read:
            return None
    except Exception:  # an array compares element by element and has no truth value
        return None if type(sent) is type(read) else _sentence(sent, read, path)
    if defaults and isinstance(sent, Mapping) and isinstance(read, dict):
        sent = {key: _without_enums(each) for key, each in sent.items() if key != "-type" or key in read}
        read = {key: _without_enums(each) for key, each in read.items() if key in sent}
    if type(sent) is not type(read):
        return _sentence(sent, read, path)
    if isinstance(sent, datetime) and sent.tzinfo and read.tzinfo:  # in a repeated hour, `==` is false between zones
        return None if sent.astimezone(UTC) == read.astimezone(UTC) else _sentence(sent, read, path)
    if isinstance(sent, datetime) and bool(sent.tzinfo) != bool(read.tzinfo):
        has, read_as = ("a", "without") if sent.tzinfo else ("no", "with")
        return f"{path or 'it'} has {has} time zone and would be read {read_as} one"
    if sent != sent and read != read:  # NaN
        return None
    ours = _parts(sent)
    theirs = _parts(read)
    if ours is None or theirs is None:
        return _sentence(sent, read, path)
    if ours.keys() != theirs.keys():
        return f"{path or 'it'} would be read with other {'keys' if isinstance(sent, Mapping) else 'items'}"
    parts = (
        difference(value, theirs[name], f"{path}.{name}" if path else str(name), defaults=defaults)
        for name, value in ours.items()
    )
    return next(filter(None, parts), None)


def _without_enums(value: Any) -> Any:
    if type(value) is list:
        return list(map(_without_enums, value))
    return value.value if isinstance(value, Enum) else value


def _parts(value: Any) -> Mapping[Any, Any] | None:
    """The parts of a value by name or index; None if it has none."""
    if isinstance(value, BaseModel):
        encoded = [name for name, field in type(value).model_fields.items() if not field.exclude]
        return {name: getattr(value, name) for name in encoded} | (value.model_extra or {})
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return value
    if isinstance(value, (list, tuple, deque)):
        return dict(enumerate(value))
    if names := getattr(value, "__struct_fields__", None):
        return {name: getattr(value, name) for name in names}
    compares = "__eq__" in {name for each in type(value).__mro__[:-1] for name in vars(each)}
    return None if compares else getattr(value, "__dict__", None)


def _sentence(sent: Any, read: Any, path: str) -> str:
    ours = repr(sent) if isinstance(sent, float) else f"of type {type(sent).__name__}"
    theirs = "null" if read is None else type(read).__name__ if type(read) is not type(sent) else "another value"
    return f"{path or 'it'} is {ours} and would be read as {theirs}"
