"""Converts between the type of a topic and the plain values that Avro and Protobuf encode."""

import base64
import json
from collections.abc import Callable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple
from uuid import UUID

from pydantic import TypeAdapter

from redbroker.base.differences import describe_difference
from redbroker.client.serializers import BY_ALIAS_OR_NAME, has_structs, make_serializer
from redbroker.client.values.serdes import Serde
from redbroker.features.schemas.app.class_names import ClassNames, with_names
from redbroker.features.schemas.declared import Declared
from redbroker.features.schemas.named import Named, attach_name, copy_branch_origin

SCALAR_TYPES = frozenset((str, int, float, bool, bytes, type(None)))
MARK = "\ud800"
"""The key of a JSON object that stands for a value of `NOT_IN_JSON`. No record has it: UTF-8 cannot encode it."""
BITS_TO_BLANKS = bytes.maketrans(b"01", b" \t")
BLANKS_TO_BITS = bytes.maketrans(b" \t", b"01")
NOT_IN_JSON: dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    bytes: (lambda data: base64.b64encode(data).decode(), base64.b64decode),
    datetime: (datetime.isoformat, datetime.fromisoformat),
    date: (date.isoformat, date.fromisoformat),
    time: (time.isoformat, time.fromisoformat),
    timedelta: (lambda span: span // timedelta.resolution, lambda count: count * timedelta.resolution),
    Decimal: (str, Decimal),
    UUID: (str, UUID),
}
"""The other types of plain values: how to write each one as JSON, and how to read it."""
READERS_BY_TYPE_NAME = {cls.__name__: read for cls, (_, read) in NOT_IN_JSON.items()}


class Converter(NamedTuple):
    """Converts between a type and its plain form: dicts, lists and scalars. `typed` raises if that does not fit."""

    plain: Callable[[Any], Any]
    typed: Callable[[Any], Any]
    by_name: Callable[[Any], Any] | None = None
    """Converts to the type, and chooses classes by the names of records. None if the type has no classes."""
    declared: Declared = Declared()


def converter_for(data_type: Any) -> Converter:
    """Return the converter for a type that `make_serializer` accepts. Plain values have the aliases of fields."""
    if data_type in (Any, dict, list):
        return Converter(_simplify, lambda plain: plain)
    if has_structs(data_type):
        import msgspec

        return Converter(
            lambda value: _simplify(msgspec.to_builtins(value, builtin_types=tuple(NOT_IN_JSON))),
            lambda plain: msgspec.convert(plain, data_type),
        )
    adapter: TypeAdapter[Any] = TypeAdapter(data_type)
    dump = adapter.serializer.to_python
    validate = adapter.validator.validate_python
    class_names = ClassNames(adapter)
    return Converter(
        plain=lambda value: _simplify(
            copy_branch_origin(value, dump(value, by_alias=True, warnings=False, round_trip=True))
        ),
        typed=lambda plain: copy_branch_origin(plain, validate(plain, strict=False, **BY_ALIAS_OR_NAME)),
        by_name=class_names.typed if class_names.has_classes else None,
        declared=class_names.declared,
    )


def _simplify(value: Any) -> Any:
    """Return the value with each enum replaced by its value, and each set or tuple by a list."""
    # This runs for each record, so scalars are recognised without a call.
    if isinstance(value, dict):
        if SCALAR_TYPES.issuperset(map(type, value.values())):
            return value
        fields = {key: item if type(item) in SCALAR_TYPES else _simplify(item) for key, item in value.items()}
        return copy_branch_origin(value, fields)
    if isinstance(value, list | tuple | set | frozenset):
        return [item if type(item) in SCALAR_TYPES else _simplify(item) for item in value]
    return value.value if isinstance(value, Enum) else value


def in_state_as_json(data_type: Any, converter: Converter) -> Serde:
    """Return how streams store the values of a topic with a schema: as JSON, so their state needs no registry.

    Usually a value is stored as ordinary JSON, like that of a topic without a schema.

    If JSON would change the value, it is stored as `~` followed by JSON in which bytes, dates and the like are objects
    that name their type.

    If the classes in such a value can only be restored by their names, the list of these names is appended, encoded as
    spaces and tabs. That is trailing whitespace, so the JSON stays valid.
    """
    json_serde = make_serializer(data_type)
    if data_type in (str, bytes):
        return json_serde

    def encode(value: Any) -> bytes | None:
        try:
            return json_serde.encode(value)
        except ValueError:
            plain = converter.plain(value)
            read_without_names = converter.typed(plain)
            data = b"~" + json.dumps(plain, default=_encode_marked).encode()
            if converter.by_name is None or not describe_difference(value, read_without_names):
                return data
            named_plain = with_names(value, plain)
            if not describe_difference(read_without_names, converter.by_name(named_plain)):  # names change nothing
                return data
            return data + _encode_as_blanks(list(_iter_names(named_plain)))

    def decode(data: bytes | None) -> Any:
        if data is None or data[:1] != b"~":
            return json_serde.decode(data)
        plain = json.loads(data[1:], object_hook=_decode_marked)
        blanks = data[len(data.rstrip()) :]
        if not blanks or converter.by_name is None:
            return converter.typed(plain)
        names = _decode_blanks(blanks)
        return converter.by_name(_attach_names(plain, iter(names)))

    return Serde(encode, decode)


def _encode_as_blanks(names: list[str]) -> bytes:
    """Return the JSON of these names as whitespace: a space for each bit 0, and a tab for each bit 1."""
    as_integer = int.from_bytes(json.dumps(names).encode())
    return f"{as_integer:b}".encode().translate(BITS_TO_BLANKS)


def _decode_blanks(blanks: bytes) -> list[str]:
    """Return the names whose JSON is encoded in this whitespace: a space is the bit 0, and a tab the bit 1."""
    bits = blanks.translate(BLANKS_TO_BITS)
    as_json = int(bits, 2).to_bytes(len(bits) // 8 + 1)  # the first bit, a 0, is not stored
    names: list[str] = json.loads(as_json)
    return names


def _encode_marked(value: Any) -> dict[str, Any]:
    """Return `{MARK: [name of the type, content]}` for a value that JSON lacks. Raises TypeError for unknown types."""
    if type(value) not in NOT_IN_JSON:
        raise TypeError(f"{type(value).__name__} cannot be stored")
    write, _ = NOT_IN_JSON[type(value)]
    return {MARK: [type(value).__name__, write(value)]}


def _iter_names(plain: Any) -> Iterator[str]:
    """Yield the record name attached to each dict and string in `plain`, depth first, or "" for one that has none.

    Strings are included because the values of enums have names, too.
    """
    if isinstance(plain, dict | str):
        yield plain.name if isinstance(plain, Named) else ""
    if isinstance(plain, dict):
        for item in plain.values():
            yield from _iter_names(item)
    elif isinstance(plain, list):
        for item in plain:
            yield from _iter_names(item)


def _attach_names(plain: Any, names: Iterator[str]) -> Any:
    """Return a copy of `plain` in which each dict and string, depth first, has the next of `names` attached.

    This restores the record names that `_iter_names` has listed. For "", no name is attached.
    """
    name = next(names) if isinstance(plain, dict | str) else ""
    if isinstance(plain, dict):
        plain = {key: _attach_names(item, names) for key, item in plain.items()}
    elif isinstance(plain, list):
        plain = [_attach_names(item, names) for item in plain]
    return attach_name(plain, name) if name else plain


def _decode_marked(json_object: dict[str, Any]) -> Any:
    """Return the bytes, date or the like that an object with `MARK` stands for. Other objects stay as they are."""
    if MARK not in json_object:
        return json_object
    type_name, content = json_object[MARK]
    return READERS_BY_TYPE_NAME[type_name](content)
