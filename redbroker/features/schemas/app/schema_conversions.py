"""Converts between the declared type of a key or value and the bytes of its schema. None of this needs the registry."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from redbroker.app.values.own_serializers import as_base64_json
from redbroker.client.serializers import JSON, describe_error, make_serializer
from redbroker.client.values.serdes import Serde
from redbroker.features.schemas.app.class_names import with_names
from redbroker.features.schemas.app.plain_values import converter_for, in_state_as_json
from redbroker.features.schemas.app.round_trip import PLAIN_STRUCTS_FIX, check_round_trip
from redbroker.features.schemas.json_schema import JsonSchema
from redbroker.features.schemas.named import attach_name
from redbroker.features.schemas.protobuf import Protobuf, is_message
from redbroker.features.schemas.protobuf_values import message_to_plain
from redbroker.features.schemas.schema import Schema


class Conversions(NamedTuple):
    """The conversions between one type and one schema.

    write        encodes a value of the type, without the id of the schema
    to_type      converts what the schema has read to the type
    uses_names   whether `to_type` chooses classes by the names of records
    state_serde  how streams store the values
    """

    write: Callable[[Any], bytes]
    to_type: Callable[[Any], Any]
    uses_names: bool
    state_serde: Serde


def build_conversions(part: str, data_type: Any, schema: Schema) -> Conversions:
    """Return the conversions for keys or values, as `part` says. Raises TypeError if type and schema do not match."""
    if isinstance(schema, JsonSchema):
        return _build_for_json(data_type, schema)
    if is_message(data_type):
        return _build_for_message_class(part, data_type, schema)
    return _build_for_plain_values(data_type, schema)


def _build_for_json(data_type: Any, schema: JsonSchema) -> Conversions:
    """Return the conversions for a JSON Schema, which only checks the JSON of the type."""
    json_serde = JSON if data_type is str else make_serializer(data_type)
    return Conversions(
        write=lambda value: schema._write(json_serde.encode(value) or b""),
        to_type=json_serde.decode,
        uses_names=False,
        state_serde=make_serializer(data_type),
    )


def _build_for_message_class(part: str, message_class: Any, schema: Schema) -> Conversions:
    """Return the conversions for a class that protoc has generated. Its instances are only checked, not converted."""
    if not isinstance(schema, Protobuf) or schema._message is not message_class:
        name = message_class.__name__
        raise TypeError(f"{part}={name} has another schema. Fix: {part}_schema=Protobuf({name}).")
    check_class = partial(_require_instance, message_class)

    def write_for_state(value: Any) -> bytes | None:
        return None if value is None else schema._write(check_class(value))

    return Conversions(
        write=_make_verifying_writer(schema, to_plain=check_class, to_type=check_class, compare=None),
        to_type=check_class,
        uses_names=False,
        state_serde=as_base64_json(Serde(write_for_state, message_class.FromString)),
    )


def _build_for_plain_values(data_type: Any, schema: Schema) -> Conversions:
    """Return the conversions for a type that Avro or Protobuf encodes in its plain form: dicts, lists and scalars."""
    converter = converter_for(data_type)
    uses_names = converter.by_name is not None
    convert_by_name = converter.by_name or converter.typed

    def to_plain(value: Any) -> Any:
        plain = converter.plain(value)
        return with_names(value, plain) if schema._has_choices else plain

    def to_type(decoded: Any) -> Any:
        """Convert decoded data to the declared type.

        Classes are chosen by the names of records if the schema has unions, or if the topic declares no schema text
        (`_text` is None) and so reads records of any schema.
        """
        if isinstance(schema, Protobuf):
            plain = message_to_plain(decoded, schema._plain_structs)
            if uses_names and schema._text is None:
                return convert_by_name(attach_name(plain, decoded.DESCRIPTOR.name))
            return converter.typed(plain)
        if schema._has_choices or schema._text is None:
            return convert_by_name(decoded)
        return converter.typed(decoded)

    compare = partial(check_round_trip, to_plain=converter.plain, is_protobuf=isinstance(schema, Protobuf))
    return Conversions(
        write=_make_verifying_writer(schema, to_plain, to_type, compare, uses_names=uses_names),
        to_type=to_type,
        uses_names=uses_names,
        state_serde=in_state_as_json(data_type, converter),
    )


def _make_verifying_writer(
    schema: Schema,
    to_plain: Callable[[Any], Any],
    to_type: Callable[[Any], Any],
    compare: Callable[[Any, Any], None] | None,
    *,
    uses_names: bool = False,
) -> Callable[[Any], bytes]:
    """Return a function that encodes a value, decodes it again, and raises ValueError if that fails.

    It then passes the value and the decoded one to `compare`, which may raise, too.
    """
    read = bytes if schema._text is None else schema._build_own_reader(uses_names)
    fix = "send and declare the types that the schema is read as, such as a datetime for a timestamp"
    if isinstance(schema, Protobuf) and not schema._plain_structs:
        fix += f"; {PLAIN_STRUCTS_FIX}"

    def write(value: Any) -> bytes:
        data = schema._write(to_plain(value))
        try:
            received = to_type(read(data))
        except Exception as error:
            raise ValueError(f"consumers would not decode it: {describe_error(error)}. Fix: {fix}") from None
        if compare is not None:
            compare(value, received)
        return data

    return write


def _require_instance(cls: type, value: Any) -> Any:
    """Return the value. Raises TypeError unless it is an instance of the class."""
    if not isinstance(value, cls):
        raise TypeError(f"{cls.__name__} is expected, not {type(value).__name__}")
    return value
