"""Encodes the JSON that commands and the console show for a value, with the schema that it was written with.

JSON has no bytes, times or decimals. They are shown as strings, and the schema says which strings to convert back.
"""

import base64
import contextlib
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache
from io import BytesIO
from typing import Any
from uuid import UUID

from pydantic import TypeAdapter
from pydantic_core import from_json

from redbroker.client.values.exact_decimals import CURRENT_NUMBERS, LongNumbers, restore_digits
from redbroker.features.schemas.avro import _is_raw_bytes
from redbroker.features.schemas.avro_types import Type, parse, reduce_schema
from redbroker.features.schemas.avro_writing import MismatchError, PreparerBuilder
from redbroker.features.schemas.json_schema import JsonSchema
from redbroker.features.schemas.libraries import explain_missing_extra
from redbroker.features.schemas.protobuf import Protobuf
from redbroker.features.schemas.protobuf_values import DURATION, TIMESTAMP, build_message
from redbroker.features.schemas.registry import WriterSchema

CLASS_BY_LOGICAL_TYPE: dict[str, type] = {
    "date": date,
    "time-millis": time,
    "time-micros": time,
    "timestamp-millis": datetime,
    "timestamp-micros": datetime,
    "local-timestamp-millis": datetime,
    "local-timestamp-micros": datetime,
    "duration": timedelta,
    "decimal": Decimal,
    "uuid": UUID,
}
SPECIAL_FLOATS = ("NaN", "Infinity", "-Infinity")


def encode_json(schema: WriterSchema, json: bytes, message_path: bytes) -> bytes:
    """Return the encoded value, without its schema id. Raises ValueError or TypeError if it does not match.

    `message_path` is only for Protobuf: the encoded indexes that select a message of the file.
    """
    if schema.format == "JSON":
        return JsonSchema(schema.text)._write(json)
    if schema.format == "AVRO":
        with CURRENT_NUMBERS.set(LongNumbers(json)):
            return _encode_avro(parse(schema.text, schema.references.values()), from_json(json))
    descriptor = Protobuf()._build_reader(schema)(message_path).DESCRIPTOR  # of an empty message
    message = build_message(descriptor, _restore_message(descriptor, from_json(json)))
    if missing := message.FindInitializationErrors():
        raise ValueError(f"{missing[0]} is missing")
    data: bytes = message.SerializeToString(deterministic=True)
    return data


def _encode_avro(root: Type, value: Any) -> bytes:
    with explain_missing_extra():  # logical types need fastavro
        prepare = PreparerBuilder().build(root)
    prepared = prepare(_restore_avro(root, value, label="it"))
    if _is_raw_bytes(root):
        return bytes(prepared)
    with explain_missing_extra():
        import fastavro
    data = BytesIO()
    fastavro.schemaless_writer(data, fastavro.parse_schema(reduce_schema(root)), {"value": prepared})
    return data.getvalue()


def _restore_avro(avro_type: Type, value: Any, label: str) -> Any:
    """Convert the strings in a value that stand for other types. A value of the wrong shape stays as it is."""
    if avro_type.kind == "union":
        return _restore_union(avro_type, value, label)
    if avro_type.kind == "record" and isinstance(value, dict):
        fields = dict(value)
        for field, field_type in avro_type.fields:
            name = field["name"]
            if name in fields:
                fields[name] = _restore_avro(field_type, fields[name], f"{avro_type.name}.{name}")
        return fields
    if avro_type.kind == "map" and isinstance(value, dict):
        return {key: _restore_avro(avro_type.children[0], item, label) for key, item in value.items()}
    if avro_type.kind == "array" and isinstance(value, list):
        return [_restore_avro(avro_type.children[0], item, label) for item in value]
    logical_class = CLASS_BY_LOGICAL_TYPE.get(avro_type.definition["logicalType"]) if avro_type.logical else None
    if logical_class is Decimal and type(value) in (int, float):
        value = str(restore_digits(value))
    if not isinstance(value, str):
        return value
    if logical_class:
        restored = _parse_string(logical_class, value, label)
        lacks_zone = isinstance(restored, datetime) and restored.tzinfo is None
        if lacks_zone and avro_type.definition["logicalType"].startswith("timestamp"):
            raise MismatchError(f"{label} needs a time zone, such as Z")  # or this machine's would apply
        return restored
    if avro_type.kind in ("bytes", "fixed"):
        return _parse_base64(value, label)
    if avro_type.kind in ("float", "double") and value in SPECIAL_FLOATS:
        return float(value)
    return value


def _restore_union(union: Type, value: Any, label: str) -> Any:
    """Convert a value for the branch that it fits. Raises ValueError if it fits several records."""
    if value is None:
        return None
    if union.is_optional:
        [branch] = [branch for branch in union.children if branch.kind != "null"]
        return _restore_avro(branch, value, label)
    restored_by_branch = {}
    for branch in union.children:
        with contextlib.suppress(MismatchError):
            restored = _restore_avro(branch, value, label)
            PreparerBuilder().build(branch)(restored)
            restored_by_branch[branch] = restored
    record_names = [branch.name for branch in restored_by_branch if branch.kind == "record"]
    if len(record_names) > 1:
        raise ValueError(f'{label} can be {" or ".join(record_names)}, so add "-type": "{record_names[0]}" or another')
    candidates = list(restored_by_branch.values())
    return candidates[0] if candidates and value not in candidates else value


def _restore_message(descriptor: Any, value: Any) -> Any:
    """Convert the strings in a Protobuf message that stand for other types."""
    if isinstance(value, str) and descriptor.full_name in (TIMESTAMP, DURATION):
        return _parse_string(datetime if descriptor.full_name == TIMESTAMP else timedelta, value, descriptor.name)
    if not isinstance(value, dict):
        return value
    fields = dict(value)
    for name, content in value.items():
        field = descriptor.fields_by_name.get(name)
        if field is None:
            raise ValueError(f"{descriptor.name} has no field {name}")
        is_map = field.message_type is not None and field.message_type.GetOptions().map_entry
        if is_map and isinstance(content, dict):
            key_field, value_field = field.message_type.fields
            fields[name] = {
                _restore_map_key(key_field, key): _restore_item(value_field, item) for key, item in content.items()
            }
        elif isinstance(content, list):
            fields[name] = [_restore_item(field, item) for item in content]
        else:
            fields[name] = _restore_item(field, content)
        try:
            build_message(descriptor, {name: fields[name]})
        except (TypeError, ValueError) as error:  # Protobuf's own errors do not name the field
            raise ValueError(f"{descriptor.name}.{name}: {error}") from None
    return fields


def _restore_map_key(field: Any, key: str) -> Any:
    if field.type == field.TYPE_STRING:
        return key
    return _parse_string(bool if field.type == field.TYPE_BOOL else int, key, "a key of a map")


def _restore_item(field: Any, item: Any) -> Any:
    if field.message_type is not None:
        return _restore_message(field.message_type, item)
    if field.type == field.TYPE_BYTES and isinstance(item, str):
        return _parse_base64(item, field.name)
    if field.type in (field.TYPE_FLOAT, field.TYPE_DOUBLE) and item in SPECIAL_FLOATS:
        return float(item)
    return item


@cache
def _make_adapter(cls: type) -> TypeAdapter[Any]:
    return TypeAdapter(cls)


def _parse_string(cls: type, text: str, label: str) -> Any:
    try:
        return _make_adapter(cls).validate_python(text)
    except ValueError:
        raise MismatchError(f"{label} is no valid {cls.__name__}") from None


def _parse_base64(text: str, label: str) -> bytes:
    """Decode Base64 with the usual alphabet, or with that for URLs, which pydantic writes."""
    standard_text = text.replace("-", "+").replace("_", "/")
    try:
        return base64.b64decode(standard_text, validate=True)
    except ValueError:
        raise MismatchError(f"{label} has bytes, so it must be Base64") from None
