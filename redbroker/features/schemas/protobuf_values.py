"""Converts between Protobuf messages and plain values."""

import contextlib
import functools
import logging
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

from redbroker.base.folded_log import Reminders

log = logging.getLogger(__name__)
reminders = Reminders(log)

TIMESTAMP = "google.protobuf.Timestamp"
DURATION = "google.protobuf.Duration"
STRUCT = "google.protobuf.Struct"
LIST = "google.protobuf.ListValue"
VALUE = "google.protobuf.Value"
VALUE_FIELDS = {bool: "bool_value", str: "string_value", dict: "struct_value", list: "list_value"}
"""The field of a `Value` that holds each Python type, apart from None and numbers."""


def message_to_plain(message: Any, plain_structs: bool = False) -> Any:
    """Convert a message to a dict. Unset optional fields become None, enums names, and timestamps datetimes.

    With `plain_structs`, the well-known types `Struct`, `ListValue` and `Value` become the JSON values that they stand
    for, instead of dicts of their fields. None then means JSON's null. So a field of type `Value` that is not set is
    left out of the dict, instead of becoming None.
    """
    type_name = message.DESCRIPTOR.full_name
    convert = _ITEM_TO_PLAIN[plain_structs]
    if type_name in (TIMESTAMP, DURATION):
        if message.nanos % 1000:
            _warn_of_lost_nanoseconds(type_name)
        return message.ToDatetime(UTC) if type_name == TIMESTAMP else message.ToTimedelta()
    if plain_structs and type_name == VALUE:
        set_field = message.WhichOneof("kind")
        if set_field in (None, "null_value"):
            return None
        return convert(message.DESCRIPTOR.fields_by_name[set_field], getattr(message, set_field))
    plain: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if not field.has_presence:  # a list, a map, or a scalar that always has a value
            plain[field.name] = _convert_items(field, value, convert)
        elif message.HasField(field.name):
            plain[field.name] = convert(field, value)
        elif not (plain_structs and _is_value_field(field)):
            plain[field.name] = None
    if plain_structs and type_name in (STRUCT, LIST):
        _, content = plain.popitem()  # both types have only one field, which is the dict or list
        return content
    return plain


def build_message(descriptor: Any, plain: Any, plain_structs: bool = False) -> Any:
    """Convert a plain value, such as a dict, to a message of this type. Such a message is returned unchanged.

    With `plain_structs`, `Struct`, `ListValue` and `Value` are given as values of JSON. Without it, they are dicts of
    their fields, but a `Struct` or `ListValue` that does not have this form is taken as JSON, too. Raises TypeError if
    the value does not have the form of the message.
    """
    if plain_structs or descriptor.full_name not in (STRUCT, LIST):
        return _build_from_fields(descriptor, plain, plain_structs)
    # Protobuf would take None or [] for an empty map, so the key "fields" and its value would be lost.
    has_own_key_fields = isinstance(plain, Mapping) and not isinstance(plain.get("fields", {}), Mapping)
    if not has_own_key_fields:
        with contextlib.suppress(TypeError, ValueError):
            return _build_from_fields(descriptor, plain, plain_structs=False)
    return _build_from_content(descriptor, plain)


def _build_from_content(descriptor: Any, content: Any) -> Any:
    """Convert a dict to a `Struct`, or any other iterable to a `ListValue`, as the constructors of messages do."""
    from google.protobuf.message_factory import GetMessageClass

    message: Any = GetMessageClass(descriptor)()
    is_mapping = isinstance(content, Mapping)
    if descriptor.full_name == STRUCT and is_mapping:
        fill = message.update
    elif descriptor.full_name == LIST and isinstance(content, Iterable) and not is_mapping:
        fill = message.extend
    else:
        raise TypeError(f"{descriptor.name} is expected, not {type(content).__name__}")
    try:
        fill(content)
    except ValueError:  # its message is only "Unexpected type"
        raise TypeError(f"a {descriptor.name} holds only values of JSON. Fix: convert others to strings") from None
    return message


def _build_from_fields(descriptor: Any, plain: Any, plain_structs: bool) -> Any:
    """Convert a plain value to a message. `plain_structs` says which one form a `Struct` or `ListValue` must have."""
    from google.protobuf.message_factory import GetMessageClass

    type_name = descriptor.full_name
    message_class: Any = GetMessageClass(descriptor)  # its methods depend on the type
    if isinstance(plain, message_class):
        return plain
    if type_name == TIMESTAMP and isinstance(plain, datetime):
        message = message_class()
        message.FromDatetime(plain)
        return message
    if type_name == DURATION and isinstance(plain, timedelta):
        message = message_class()
        message.FromTimedelta(plain)
        return message
    if type_name in (STRUCT, LIST, VALUE):
        plain = _to_struct_fields(descriptor, plain, plain_structs)
    elif not isinstance(plain, Mapping):
        raise TypeError(f"{descriptor.name} is expected, not {type(plain).__name__}")
    arguments = dict(plain)
    convert = functools.partial(_item_to_message, plain_structs)
    fields = descriptor.fields_by_name
    for name, value in plain.items():
        if name not in fields or fields[name].message_type is None:
            continue  # only nested messages need converting; the constructor checks the other fields
        field = fields[name]
        none_is_json_null = plain_structs and _is_value_field(field)
        if value is None and not none_is_json_null:
            continue  # the constructor leaves the field unset
        if field.has_presence:  # a single message, not a list or map
            arguments[name] = convert(field, value)
        else:
            arguments[name] = _convert_items(field, value, convert)
    return message_class(**arguments)


def _to_struct_fields(descriptor: Any, plain: Any, plain_structs: bool) -> Mapping[str, Any]:
    """Return the fields, by name, from which a Protobuf `Struct`, `ListValue` or `Value` is built.

    With `plain_structs`, `plain` is the JSON value that the message shall hold. Otherwise `plain` must already be a
    dict of the message's fields, or this raises TypeError.
    """
    if not plain_structs:
        if isinstance(plain, Mapping) and plain.keys() <= set(descriptor.fields_by_name):
            return plain
        raise TypeError(f"a {descriptor.name} is read as a dict of its fields. Fix: Protobuf(…, plain_structs=True)")
    if descriptor.full_name != VALUE:
        json_type = Mapping if descriptor.full_name == STRUCT else list
        if not isinstance(plain, json_type):
            raise TypeError(f"{descriptor.name} is expected, not {type(plain).__name__}")
        return {descriptor.fields[0].name: plain}  # Struct and ListValue have only one field
    if plain is None:
        return {"null_value": 0}  # the only member of the enum NullValue
    for python_type, field_name in VALUE_FIELDS.items():
        if isinstance(plain, python_type):
            return {field_name: plain}
    return {"number_value": plain}


def _is_value_field(field: Any) -> bool:
    """Return whether a field holds a single `google.protobuf.Value`."""
    return bool(field.has_presence and field.message_type and field.message_type.full_name == VALUE)


def _convert_items(field: Any, value: Any, convert: Callable[[Any, Any], Any]) -> Any:
    """Apply `convert(field, item)` to each item of a repeated field, to each value of a map, or to a single scalar."""
    if isinstance(value, str | bytes | int | float):
        return convert(field, value)
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        value_field = field.message_type.fields_by_name["value"]
        return {key: convert(value_field, value[key]) for key in value}
    return [convert(field, item) for item in value]


def _item_to_plain(plain_structs: bool, field: Any, item: Any) -> Any:
    """Convert one value of a field: a known enum number to its name, and a message to a plain value. Others stay."""
    if field.enum_type is not None and item in field.enum_type.values_by_number:
        return field.enum_type.values_by_number[item].name
    return item if field.message_type is None else message_to_plain(item, plain_structs)


_ITEM_TO_PLAIN = {plain_structs: functools.partial(_item_to_plain, plain_structs) for plain_structs in (False, True)}
"""Built once, because each nested message needs one of them."""


def _item_to_message(plain_structs: bool, field: Any, item: Any) -> Any:
    """Convert one plain value to a message if the field has a message type. Other values stay."""
    return item if field.message_type is None else build_message(field.message_type, item, plain_structs)


def _warn_of_lost_nanoseconds(name: str) -> None:
    reminders.warn(
        "A %s has nanoseconds, and is cut to microseconds. To keep them, use the Protobuf class as type.", name
    )
