"""Finds where a decoded value differs from the value that was encoded.

    difference({"size": (1, 2)}, {"size": [1, 2]})  ->  "size is of type tuple and would be read as list"

Values are compared with `==`, except where it does not compare exactly the data: classes without `__eq__`, arrays,
private attributes, fields that are not encoded, and times in an hour that occurs twice (daylight saving time).
"""

import dataclasses
from collections import deque
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from enum import Enum
from typing import Any, NamedTuple

from pydantic import BaseModel


class Difference(NamedTuple):
    """One part of a value that is read in another way than it was sent. `description` names the part by its path."""

    sent: Any
    read: Any
    description: str


def describe_difference(sent: Any, read: Any, path: str = "", *, defaults: bool = False) -> str | None:
    """Describe the first part in which the decoded value `read` differs from `sent`; return None if they are equal.

    `iter_differences` explains the arguments.
    """
    for difference in iter_differences(sent, read, path, defaults=defaults):
        return difference.description
    return None


def iter_differences(sent: Any, read: Any, path: str = "", *, defaults: bool = False) -> Iterator[Difference]:
    """Yield each part in which the decoded value `read` differs from `sent`.

    A description names the part by its `path`, and omits its value, which may be secret. Set `defaults` for values
    that are encoded with a schema. Then three differences in a dict are allowed: `read` has further keys, which the
    schema fills with defaults; it lacks the key `-type`; or it has the plain value of an enum, or a list for a tuple.
    """
    try:
        if sent == read:
            return
    except Exception:  # an array compares element by element and has no truth value
        if type(sent) is not type(read):
            yield Difference(sent, read, _describe_mismatch(sent, read, path))
        return
    if defaults and isinstance(sent, Mapping) and isinstance(read, dict):
        sent = {key: _simplify(item) for key, item in sent.items() if key != "-type" or key in read}
        read = {key: _simplify(item) for key, item in read.items() if key in sent}
    sent_parts = get_parts(sent)
    read_parts = get_parts(read)
    if type(sent) is not type(read) or sent_parts is None or read_parts is None:
        if description := _compare_as_whole(sent, read, path):
            yield Difference(sent, read, description)
    elif sent_parts.keys() != read_parts.keys():
        parts = "keys" if isinstance(sent, Mapping) else "items"
        yield Difference(sent, read, f"{path or 'it'} would be read with other {parts}")
    else:
        for name, sent_part in sent_parts.items():
            part_path = f"{path}.{name}" if path else str(name)
            yield from iter_differences(sent_part, read_parts[name], part_path, defaults=defaults)


def _compare_as_whole(sent: Any, read: Any, path: str) -> str | None:
    """Describe how two values differ for which `==` is false. Return None if they are the same time, or both NaN."""
    if type(sent) is not type(read):
        return _describe_mismatch(sent, read, path)
    if isinstance(sent, datetime) and sent.tzinfo and read.tzinfo:
        # Compare in UTC: in the hour that daylight saving time repeats, `==` is always false between time zones.
        return None if sent.astimezone(UTC) == read.astimezone(UTC) else _describe_mismatch(sent, read, path)
    if isinstance(sent, datetime) and bool(sent.tzinfo) != bool(read.tzinfo):
        if sent.tzinfo:
            return f"{path or 'it'} has a time zone and would be read without one"
        return f"{path or 'it'} has no time zone and would be read with one"
    if sent != sent and read != read:  # NaN
        return None
    return _describe_mismatch(sent, read, path)


def _simplify(value: Any) -> Any:
    """Return the value of an enum, also inside of lists, and a list for a tuple. Anything else stays as it is."""
    if type(value) in (list, tuple):
        return list(map(_simplify, value))
    return value.value if isinstance(value, Enum) else value


def get_parts(value: Any) -> Mapping[Any, Any] | None:
    """Return the parts of a value by name or index; None if it can only be compared as a whole."""
    if isinstance(value, BaseModel):
        encoded = [name for name, field in type(value).model_fields.items() if not field.exclude]
        return {name: getattr(value, name) for name in encoded} | (value.model_extra or {})
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return value
    if isinstance(value, (list, tuple, deque)):
        return dict(enumerate(value))
    if names := getattr(value, "__struct_fields__", None):  # a Struct of msgspec
        return {name: getattr(value, name) for name in names}
    defines_equality = any("__eq__" in vars(cls) for cls in type(value).__mro__[:-1])  # all but `object`
    return None if defines_equality else getattr(value, "__dict__", None)


def _describe_mismatch(sent: Any, read: Any, path: str) -> str:
    """Return the sentence that says how the part at `path` would be read. Only a float is shown with its value."""
    sent_as = repr(sent) if isinstance(sent, float) else f"of type {type(sent).__name__}"
    if read is None:
        read_as = "null"
    elif type(read) is not type(sent):
        read_as = type(read).__name__
    else:
        read_as = "another value"
    return f"{path or 'it'} is {sent_as} and would be read as {read_as}"
