"""Finds where a decoded value differs from the value that was encoded.

    difference({"size": (1, 2)}, {"size": [1, 2]})  ->  "size is of type tuple and would be read as list"

Values are compared with `==`, except where it does not compare exactly the data: classes without `__eq__`, arrays,
private attributes, fields that are not encoded, and times in an hour that occurs twice (daylight saving time). A form
of Django or Flask even equals a dict of lists, so an encoder must also ask `has_form_as_lists`.
"""

import dataclasses
import math
from collections import deque
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from enum import Enum
from typing import Any, NamedTuple

import orjson
from pydantic import BaseModel

JSON_SCALARS = frozenset({str, int, float, bool, type(None)})
WALK_OPTIONS = orjson.OPT_PASSTHROUGH_SUBCLASS | orjson.OPT_NON_STR_KEYS
FORM_METHODS = ("getlist", "getall", "get_list")
"""What returns all values of a key: in Django, Flask and Starlette; in aiohttp; in httpx."""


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
        if type(sent) is not dict and has_repeated_key(sent):
            yield Difference(sent, read, f"{path or 'it'} has several values for a key, and would be read with one")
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
    """Return a sentence that says how the part at `path` would be read. It shows no value but NaN and infinity."""
    sent_as = repr(sent) if isinstance(sent, float) and not math.isfinite(sent) else f"of type {type(sent).__name__}"
    if read is None:
        read_as = "null"
    elif type(read) is not type(sent):
        read_as = type(read).__name__
    else:
        read_as = "another value"
    return f"{path or 'it'} is {sent_as} and would be read as {read_as}"


def list_form_values(mapping: Any, key: Any) -> list[Any] | None:
    """Return all values of a key in a form, such as `request.POST`. Return None for a mapping that is no form."""
    for method in FORM_METHODS:
        if hasattr(type(mapping), method):
            return list(getattr(mapping, method)(key))
    return None


def is_form(value: Any) -> bool:
    """Return whether a value is a mapping that can have several values for a key, of which `form[key]` is one."""
    return isinstance(value, Mapping) and any(hasattr(type(value), method) for method in FORM_METHODS)


def has_repeated_key(value: Any) -> bool:
    """Return whether a value is a form that has several values for some key."""
    return is_form(value) and any(len(list_form_values(value, key) or ()) > 1 for key in value)


def has_form_as_lists(value: Any, plain: bytes) -> bool:
    """Return whether `plain`, the plain JSON of a value, has a form of Django or Flask with a list for each field.

    Such a form is a dict of lists for serializers and for `==`, although `form[key]` is a single value.
    """
    if plain.find(b'":[') < 0:
        return False
    try:  # this runs for ordinary values, and orjson walks through them several times as fast as Python
        orjson.dumps(value, _get_parts_unless_form, WALK_OPTIONS)
    except TypeError:  # it has met a form, or something else that it cannot write
        return any(isinstance(part, dict) and is_form(part) for part in iter_objects(value))
    return False


def _get_parts_unless_form(value: Any) -> Any:
    """Return the parts of a value that orjson does not know. Raises TypeError for a form."""
    if isinstance(value, BaseModel):
        return value.__dict__, value.__pydantic_extra__
    if is_form(value):
        raise TypeError
    return dict(get_parts(value) or {})


def iter_objects(value: Any) -> Iterator[Any]:
    """Yield a value and its parts, except those whose exact type JSON has."""
    visited = {}  # it keeps the objects, so that no other one gets the same id
    waiting = [value]
    while waiting:
        part = waiting.pop()
        if type(part) in JSON_SCALARS or id(part) in visited:
            continue
        visited[id(part)] = part
        children: Any
        if type(part) is dict:
            children = part.values()
        elif type(part) is list:
            children = part
        else:
            yield part
            children = () if isinstance(part, Enum) else (get_parts(part) or {}).values()
        waiting += [child for child in children if type(child) not in JSON_SCALARS]
