"""Turns what fastavro has read with the writer's schema into a value of the reader's, by the rules of Avro."""

from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from functools import partial
from typing import Any, Literal

from redbroker.features.schemas.avro_types import Type
from redbroker.features.schemas.avro_units import build_time_converter
from redbroker.features.schemas.declared import Declared
from redbroker.features.schemas.named import Branch, attach_name, list_tags

Convert = Callable[[Any], Any]
Side = Literal["reader", "writer"]
DECIMAL_BYTES_MAX = 1_024
"""The time to convert a number grows with the square of its size."""
PROMOTIONS: dict[tuple[str, str], Convert] = {
    ("int", "long"): int,
    ("int", "float"): float,
    ("int", "double"): float,
    ("long", "float"): float,
    ("long", "double"): float,
    ("float", "double"): float,
    ("string", "bytes"): str.encode,
    ("bytes", "string"): bytes.decode,
}
"""How a value is converted if the writer's and the reader's type differ, for the pairs that Avro allows."""
JSON_TYPES: dict[str, Any] = {
    "null": type(None),
    "boolean": bool,
    "int": int,
    "long": int,
    "float": int | float,
    "double": int | float,
    "array": list,
    "map": dict,
    "record": dict,
}
"""The Python type of a default in a schema's JSON, by the kind of its field. The other kinds have strings."""

# How well a writer's type matches a reader's. Higher is better.
NO_MATCH = 0
PROMOTED = 1
SAME_SHORT_NAME = 2
FULL_NAME_IS_ALIAS = 3
SAME_FULL_NAME = 4


class Resolution:
    """Builds the functions that convert values from the writer's schema to the reader's, which is that of the app.

    A logical type is one-sided if the writer's schema has one for a value and the reader's does not, or vice versa.

    with_names      where a union has several records or enums, attach the name of its type to each value
    ignored_side    do not apply the one-sided logical types of this schema, unless the app's class declares a time
    one_sided       the schemas in which one-sided logical types were found so far
    without_unit    the labels of the numbers so far for which the app's class declares a time, but no schema a unit
    """

    def __init__(self, with_names: bool, ignored_side: Side | None = None) -> None:
        self._with_names = with_names
        self._ignored_side = ignored_side
        self.one_sided: set[Side] = set()
        self.without_unit: set[str] = set()
        self._record_converters: dict[tuple[Type, Type, frozenset[int]], Convert] = {}

    def build_converter(
        self,
        writer: Type,
        reader: Type,
        declared: Declared,
        label: str = "the value",
        branch_names: frozenset[str] = frozenset(),
    ) -> Convert:
        """Return the function that converts a value of the writer's type to the reader's.

        Incompatible types do not raise here. The returned function raises when it is called, because the type may be a
        branch of a union that no value uses.

        declared      what the app's class expects at this position
        label         names this position in errors, for example `Order.total`
        branch_names  the names of the records, enums and fixed types in the writer's union, if `writer` is its branch
        """
        if writer.kind == "union":
            return self._build_union_converter(writer, reader, declared, label)
        target = max(reader.branches, key=partial(_rate_match, writer), default=reader)
        if _rate_match(writer, target) == NO_MATCH:
            return partial(_raise_incompatible, f"{writer.name} cannot be read as {reader.name}")
        convert = self._build_value_converter(writer, target, declared, label)
        convert = self._add_logical_type(convert, writer, target, declared, label)
        # The result may need to show which branch of a union it is: by its name, so that the app can choose a class,
        # or by remembering the branch, so that it can be sent again although another branch has the same fields.
        other_names = (branch_names | _collect_branch_names(reader)) - {writer.name, target.name}
        if self._with_names and other_names and target.full_name:
            return _chain(convert, partial(attach_name, name=target.name, others=other_names))
        if target.kind == "record" and any(_is_confusable(target, branch) for branch in reader.branches):
            return _chain(convert, partial(_remember_branch, target.full_name))
        return convert

    def _build_union_converter(self, writer: Type, reader: Type, declared: Declared, label: str) -> Convert:
        """Return a function that finds the branch in which a value was written, and applies that branch's converter."""
        branch_names = _collect_branch_names(writer)
        converters = [self.build_converter(branch, reader, declared, label, branch_names) for branch in writer.children]
        if not writer.is_optional:
            converter_by_index = {str(index): convert for index, convert in enumerate(converters)}

            def convert_wrapped(wrapper: dict[str, Any]) -> Any:
                """Convert a value that fastavro has read as `{"2": value}`, where 2 is the index of its branch."""
                index, value = wrapper.popitem()
                return converter_by_index[index](value)

            return convert_wrapped
        # The union is null or one other type, so the value itself shows its branch.
        if writer.children[0].kind == "null":
            convert_null, convert_other = converters
        else:
            convert_other, convert_null = converters
        if convert_null is _identity and convert_other is _identity:
            return _identity
        return lambda value: convert_null(value) if value is None else convert_other(value)

    def _add_logical_type(
        self, convert: Convert, writer: Type, reader: Type, declared: Declared, label: str
    ) -> Convert:
        """Return a converter that also turns a raw value into a date, decimal and so on, if either schema says so.

        There are two kinds of conversion. `…_logical` is for the logical types that fastavro or this module knows.
        `…_time` is for numbers in other time units, such as Debezium's, and is used only if the app expects more than a
        number. `declared.times` has the time types that the app's class expects here.

        The writer's conversion is preferred, because its schema has the unit or scale of the stored number. It replaces
        `convert`, while the reader's is applied after `convert`. If only one schema has a logical type, this adds that
        side to `self.one_sided`.
        """
        wants_timedelta = "timedelta" in declared.times
        writer_logical = _build_logical_converter(writer)
        reader_logical = _build_logical_converter(reader)
        writer_time = build_time_converter(writer, wants_timedelta)
        reader_time = build_time_converter(reader, wants_timedelta)
        if writer_time and (declared.times or reader_logical):
            return writer_time
        if reader_time and declared.times and not writer_logical:
            return _chain(convert, _explain_misfits(reader_time, reader, declared, label))
        ignored_side = None if declared.times else self._ignored_side  # a class that declares a time always gets one
        if writer_logical and reader.logical:
            return writer_logical
        if writer_logical:
            self.one_sided.add("writer")
            return convert if ignored_side == "writer" else writer_logical
        if reader_logical:
            self.one_sided.add("reader")
            if ignored_side == "reader":
                return convert
            return _chain(convert, _explain_misfits(reader_logical, reader, declared, label))
        if declared.times and reader.kind in ("int", "long", "float", "double"):
            self.without_unit.add(label)
        return convert

    def _build_value_converter(self, writer: Type, reader: Type, declared: Declared, label: str) -> Convert:
        """Return the converter between two matching types that are no unions, without their own logical types."""
        if writer.kind == "record":
            cached = self._record_converters.get((writer, reader, declared.key))
            return cached or self._build_record_converter(writer, reader, declared)
        if writer.kind == "enum":
            return _build_enum_converter(writer, reader)
        if writer.is_empty_fixed:
            return lambda _: b""
        if not writer.children:
            return PROMOTIONS.get((writer.kind, reader.kind), _identity)
        convert_item = self.build_converter(writer.children[0], reader.children[0], declared.descend(), label)
        if convert_item is _identity:
            return _identity
        if writer.kind == "array":
            return lambda items: list(map(convert_item, items))
        return lambda items: dict(zip(items, map(convert_item, items.values()), strict=True))

    def _build_record_converter(self, writer: Type, reader: Type, declared: Declared) -> Convert:
        """Return and cache the function that converts a written record to a dict with the reader's fields.

        Each field comes from the writer's field with its name or an alias, or else from its default.
        """
        # The reader's name of each field, the writer's name (None if it lacks the field), and the converter.
        field_steps: list[tuple[str, str | None, Convert]] = []

        def convert_record(record: dict[str | None, Any]) -> dict[str, Any]:
            converted = {}
            # Not a comprehension: that would add a stack frame for each level of a deeply nested record.
            for name, written_name, convert in field_steps:
                converted[name] = convert(record.get(written_name))
            return converted

        key = (writer, reader, declared.key)
        self._record_converters[key] = convert_record  # before its fields, because it may contain itself
        written_types = {field["name"]: field_type for field, field_type in writer.fields}
        for field, field_type in reader.fields:
            name = field["name"]
            accepted_names = (name, *field.get("aliases", ()))
            written_name = next((alias for alias in accepted_names if alias in written_types), None)
            if written_name:
                label = f"{reader.name}.{name}"
                convert = self.build_converter(written_types[written_name], field_type, declared.descend(name), label)
                field_steps.append((name, written_name, convert))
            elif "default" in field:
                convert = _build_default_converter(field_type, field["default"], declared.descend(name))
                field_steps.append((name, None, convert))
            else:
                convert = partial(_raise_incompatible, f"{reader.name}.{name} is missing, and has no default")
                field_steps.append((name, None, convert))
        changes_nothing = field_steps == [(name, name, _identity) for name in written_types]
        if changes_nothing:
            self._record_converters[key] = _identity
        return self._record_converters[key]


def _explain_misfits(convert: Convert, reader: Type, declared: Declared, label: str) -> Convert:
    """Wrap the converter of a logical type that only the app's schema has, for the values that do not fit that type.

    Such a value stays as it is if the app's class expects the raw value. Otherwise the result raises a ValueError that
    names the field and the type, but not the value, which may be secret.
    """
    logical = reader.definition.get("logicalType") or reader.definition["connect.name"]

    def convert_or_explain(value: Any) -> Any:
        try:
            return convert(value)
        except ValueError, OverflowError:
            if declared.is_raw:
                return value
            raise ValueError(
                f"{label} does not fit the logical type {logical}, which only the app's schema has. Fix: remove it"
                " there, or use the type and unit in which the writer sends this value"
            ) from None

    return convert_or_explain


def _build_enum_converter(writer: Type, reader: Type) -> Convert:
    """Return a function that converts an enum's index in the writer's schema to its symbol.

    If the reader's enum lacks that symbol, the function returns the reader's default, or raises ValueError if there is
    no default.
    """
    reader_symbols = set(reader.definition["symbols"])
    default = reader.definition.get("default")
    writer_symbols = writer.definition["symbols"]
    symbol_by_index = {}  # not a list, which would accept a negative index in malformed data
    for index, symbol in enumerate(writer_symbols):
        symbol_by_index[index] = symbol if symbol in reader_symbols else default

    def convert_enum(index: int) -> Any:
        if symbol := symbol_by_index[index]:
            return symbol
        return _raise_incompatible(f"{reader.name} lacks {writer_symbols[index]}", index)

    return convert_enum


def _build_default_converter(field_type: Type, default: Any, declared: Declared) -> Convert:
    """Return the converter for a field that the writer lacks: it ignores its argument, and returns the default.

    If the app's class declares a time, a number with a known unit becomes one.
    """

    def make_default(_: None) -> Any:
        return decode_default(field_type, default)  # each value gets lists and dicts of its own

    if not declared.times or type(default) is not int:
        return make_default
    number_type = next((branch for branch in field_type.children if branch.kind != "null"), field_type)
    convert_time = build_time_converter(number_type, wants_timedelta="timedelta" in declared.times)
    if convert_time and not _build_logical_converter(number_type):
        return _chain(make_default, convert_time)
    return make_default


def decode_default(avro_type: Type, default: Any) -> Any:
    """Convert a default in a schema's JSON to the value that reading it would give. Raises ValueError for a wrong type.

    In a union, the first branch that fits is used.
    """
    if avro_type.kind == "union":
        for branch in avro_type.children:
            try:
                return decode_default(branch, default)
            except ValueError:
                continue
    if avro_type.kind in ("float", "double") and isinstance(default, int | float | str):
        return float(default)
    no_branch_fits = avro_type.kind == "union"  # otherwise the loop above has returned
    if no_branch_fits or not isinstance(default, JSON_TYPES.get(avro_type.kind, str)):
        raise ValueError(f"the default {default!r} is no {avro_type.name}")
    if avro_type.kind == "record":
        record = {}
        for field, field_type in avro_type.fields:
            field_default = default.get(field["name"], field.get("default"))
            record[field["name"]] = decode_default(field_type, field_default)
        return record
    if avro_type.kind == "array":
        return [decode_default(avro_type.children[0], item) for item in default]
    if avro_type.kind == "map":
        return {key: decode_default(avro_type.children[0], item) for key, item in default.items()}
    if avro_type.kind in ("bytes", "fixed"):
        default = default.encode("latin-1")  # the JSON has one character for each byte
    convert = _build_logical_converter(avro_type)
    return convert(default) if convert else default


def resolve_name(reader_types: list[Type], writer: Type) -> str:
    """Return the name of the reader's type that matches `writer` best, or the writer's name if none matches.

    The two names can differ, for example if the reader's type has the writer's name as an alias.
    """
    matching = [reader for reader in reader_types if _rate_match(writer, reader) != NO_MATCH]
    best = max(matching, key=partial(_rate_match, writer), default=writer)
    return best.name


def _rate_match(writer: Type, reader: Type) -> int:
    """Rate how well the writer's type is read as the reader's. In a union, the first of the best branches is used."""
    if writer.kind != reader.kind:
        return PROMOTED if (writer.kind, reader.kind) in PROMOTIONS else NO_MATCH
    if writer.kind == "fixed" and writer.definition["size"] != reader.definition["size"]:
        return NO_MATCH
    if writer.full_name == reader.full_name:  # also for types without a name
        return SAME_FULL_NAME
    aliases = reader.definition.get("aliases", ())
    if writer.full_name in aliases:
        return FULL_NAME_IS_ALIAS
    if writer.name in (reader.name, *aliases):
        return SAME_SHORT_NAME
    return NO_MATCH


def _is_confusable(record: Type, branch: Type) -> bool:
    """Return whether a dict with the fields of `record` would also fit `branch`, another branch of the same union.

    That is so if the branch is a map, or a different record with the same field names.
    """
    if branch.kind == "map":
        return True
    if branch.kind != "record" or branch is record or len(branch.children) != len(record.children):
        return False
    return {field["name"] for field, _ in record.fields} == {field["name"] for field, _ in branch.fields}


def _remember_branch(full_name: str, fields: dict[str, Any]) -> Branch:
    """Copy a decoded record to a dict that remembers its branch of the union, so that it is sent in the same one."""
    record = Branch(fields)
    record.origin = full_name, list_tags(fields)
    return record


def _collect_branch_names(avro_type: Type) -> frozenset[str]:
    """Return the names of the records, enums and fixed types in a union. Other types have none."""
    if avro_type.kind != "union":
        return frozenset()
    return frozenset(branch.name for branch in avro_type.children if branch.full_name)


def _build_logical_converter(avro_type: Type) -> Convert | None:
    """Return the function that converts a raw value to its logical type, such as a date. None if there is none."""
    logical = avro_type.logical
    if logical is None:
        return None
    if logical in ("bytes-decimal", "fixed-decimal"):
        return partial(_decode_decimal, avro_type.definition.get("scale", 0))
    if logical == "fixed-duration":
        return _decode_duration if avro_type.definition["size"] == 12 else None
    from fastavro.read import LOGICAL_READERS

    read = LOGICAL_READERS.get(logical)
    if read is None:
        return None
    return lambda value: read(value, avro_type.definition, None)  # None: no reader's schema


def _decode_decimal(scale: int, data: bytes) -> Decimal:
    """Decode an Avro decimal exactly. fastavro would round a number with more digits than its precision."""
    if len(data) > DECIMAL_BYTES_MAX:
        raise ValueError(f"it has a decimal of more than {DECIMAL_BYTES_MAX:,} bytes")
    unscaled = int.from_bytes(data, signed=True)
    return Decimal(f"{unscaled}E-{scale}")


def _decode_duration(data: bytes) -> timedelta | bytes:
    """Decode an Avro duration to a timedelta. One with months stays bytes: a month has no fixed number of days."""
    months = int.from_bytes(data[0:4], "little")
    days = int.from_bytes(data[4:8], "little")
    ms = int.from_bytes(data[8:12], "little")
    return data if months else timedelta(days, milliseconds=ms)


def _chain(first: Convert, second: Convert) -> Convert:
    """Return a converter that applies `first`, and then `second`."""
    if first is _identity:
        return second
    return lambda value: second(first(value))


def _identity(value: Any) -> Any:
    return value


def _raise_incompatible(reason: str, _value: Any) -> Any:
    """Raise ValueError. With its reason bound, this is the converter between types that do not match."""
    raise ValueError(f"its schema is incompatible with that of the app: {reason}")
