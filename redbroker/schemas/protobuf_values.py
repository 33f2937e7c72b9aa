"""Converts between Protobuf messages and plain values."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

from redbroker.schemas.registry import library

log = logging.getLogger(__name__)

TIME = "google.protobuf.Timestamp"
SPAN = "google.protobuf.Duration"
STRUCT = "google.protobuf.Struct"
LIST = "google.protobuf.ListValue"
VALUE = "google.protobuf.Value"


def plain_of(message: Any, structs: bool = False) -> Any:
    """A message as a dict. Optional fields that are not set are None, enums are names, and timestamps datetimes.

    structs   `Struct`, `ListValue` and `Value` are values of JSON, instead of dicts of their fields. None is
              then the null of a `Value`, so one that is not set is left out
    """
    name = message.DESCRIPTOR.full_name
    convert = _PLAIN[structs]
    if name in (TIME, SPAN):
        if message.nanos % 1000:
            _warn_once(name)
        return message.ToDatetime(UTC) if name == TIME else message.ToTimedelta()
    if structs and name == VALUE:
        if (kind := message.WhichOneof("kind")) in (None, "null_value"):
            return None
        return convert(message.DESCRIPTOR.fields_by_name[kind], getattr(message, kind))
    plain: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if not field.has_presence:
            plain[field.name] = _each(field, value, convert)
        elif message.HasField(field.name):
            plain[field.name] = convert(field, value)
        elif not (structs and _is_value(field)):
            plain[field.name] = None
    return plain.popitem()[1] if structs and name in (STRUCT, LIST) else plain


def message_of(descriptor: Any, plain: Any, structs: bool = False) -> Any:
    """The opposite of `plain_of`."""
    name = descriptor.full_name
    kind = library("google.protobuf.message_factory").GetMessageClass(descriptor)
    if isinstance(plain, kind):
        return plain
    if (name == TIME and isinstance(plain, datetime)) or (name == SPAN and isinstance(plain, timedelta)):
        message = kind()
        (message.FromDatetime if name == TIME else message.FromTimedelta)(plain)
        return message
    if structs and name == VALUE:
        kinds = {type(None): "null", bool: "bool", str: "string", dict: "struct", list: "list", object: "number"}
        word = next(word for each, word in kinds.items() if isinstance(plain, each))
        plain = {f"{word}_value": 0 if plain is None else plain}
    elif structs and name in (STRUCT, LIST):
        plain = {descriptor.fields[0].name: plain}
    elif name in (STRUCT, LIST, VALUE) and not (
        isinstance(plain, Mapping) and plain.keys() <= set(descriptor.fields_by_name)
    ):
        raise TypeError(f"a {descriptor.name} is read as a dict of its fields. Fix: Protobuf(…, plain_structs=True)")
    elif not isinstance(plain, Mapping):
        raise TypeError(f"{descriptor.name} is expected, not {type(plain).__name__}")
    arguments = dict(plain)
    fields = descriptor.fields_by_name
    convert = functools.partial(_message, structs)
    for key, value in plain.items():
        has_null = structs and key in fields and _is_value(fields[key])
        if (value is not None or has_null) and key in fields and fields[key].message_type is not None:
            arguments[key] = (
                convert(fields[key], value) if fields[key].has_presence else _each(fields[key], value, convert)
            )
    return kind(**arguments)


def _is_value(field: Any) -> bool:
    return bool(field.has_presence and field.message_type and field.message_type.full_name == VALUE)


def _each(field: Any, value: Any, convert: Callable[[Any, Any], Any]) -> Any:
    """Convert the items of a map or a list, or a single value."""
    if isinstance(value, str | bytes | int | float):
        return convert(field, value)
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        return {key: convert(field.message_type.fields_by_name["value"], value[key]) for key in value}
    return [convert(field, each) for each in value]


def _plain(structs: bool, field: Any, value: Any) -> Any:
    if field.enum_type is not None and value in field.enum_type.values_by_number:
        return field.enum_type.values_by_number[value].name
    return value if field.message_type is None else plain_of(value, structs)


_PLAIN = {each: functools.partial(_plain, each) for each in (False, True)}


def _message(structs: bool, field: Any, value: Any) -> Any:
    return value if field.message_type is None else message_of(field.message_type, value, structs)


@functools.cache
def _warn_once(name: str) -> None:
    log.warning("A %s has nanoseconds, and is cut to microseconds. To keep them, use the Protobuf class as type.", name)
