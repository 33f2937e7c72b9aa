"""Checks a value against an Avro type, chooses the branches of its unions, and returns what fastavro writes."""

import re
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from decimal import Decimal
from functools import partial
from numbers import Integral, Real
from typing import Any
from uuid import UUID

from redbroker.features.schemas.avro_reading import decode_default
from redbroker.features.schemas.avro_types import Type, format_branch_name
from redbroker.features.schemas.named import Branch, Named, NamedFields, list_tags

Prepare = Callable[[Any], Any]
"""Checks a value, and returns it in the form that fastavro writes with the schema of `reduce_schema`."""
ACCEPTS: dict[str, Callable[[Any], bool]] = {
    "null": lambda value: value is None,
    "boolean": lambda value: isinstance(value, bool),
    "int": lambda value: _is_number(value, Integral) and -(2**31) <= value < 2**31,
    "long": lambda value: _is_number(value, Integral) and -(2**63) <= value < 2**63,
    "float": lambda value: _is_number(value, Real),
    "double": lambda value: _is_number(value, Real),
    "string": lambda value: isinstance(value, str),
    "bytes": lambda value: isinstance(value, (bytes, bytearray)),
}


class MismatchError(ValueError):
    """The value does not have this type. In a union, it may have another one."""


class LimitError(MismatchError):
    """The value has the Python type for a logical type, but that cannot hold it."""


class PreparerBuilder:
    """Builds the functions that check the values of one schema, and convert them to the form that fastavro writes.

    `has_choices` becomes true when it meets a union other than null with one type. Writing a value of such a union
    requires choosing a branch. `for_keys` says that the values are the keys of a topic.
    """

    def __init__(self, *, for_keys: bool = False) -> None:
        self._for_keys = for_keys
        self._record_preparers: dict[Type, Prepare] = {}
        self.has_choices = False

    def build(self, avro_type: Type, label: str = "it") -> Prepare:
        """Return a function that converts a value of this type for fastavro, or raises `MismatchError`.

        `label` names the value in errors, for example `Order.total`.
        """
        if avro_type.kind == "union":
            if not avro_type.is_optional:
                self.has_choices = True
            branch_preparers = [self.build(branch, label) for branch in avro_type.children]
            return partial(_prepare_union, avro_type, branch_preparers, label)
        accepts, convert = self._build_check_and_converter(avro_type, label)
        encode_logical = self._find_logical_encoder(avro_type)

        def prepare(value: Any) -> Any:
            """Encode the logical type, if any (a date becomes an int), and check and convert the raw value."""
            raw = value
            if encode_logical:
                try:
                    raw = encode_logical(value, avro_type.definition)
                except ValueError, ArithmeticError, struct.error:  # its message may contain the value
                    raise _make_limit_error(label, avro_type.definition, value) from None
            if not accepts(raw):
                raise _make_mismatch_error(label, avro_type.name, value)
            return raw if convert is None else convert(raw)

        return prepare

    def _find_logical_encoder(self, avro_type: Type) -> Callable[[Any, dict[str, Any]], Any] | None:
        """Return the function that converts a date, a decimal and so on to its raw value. None if the type has none."""
        if avro_type.logical is None:
            return None
        if avro_type.logical == "fixed-duration":
            return _encode_duration
        if avro_type.logical == "string-uuid":  # fastavro would reject a string that is no UUID
            return lambda value, _: str(value) if isinstance(value, UUID) else value
        # A key keeps fastavro's bytes, which confluent-kafka writes, too. Other bytes would move it to another
        # partition than its stored records.
        if avro_type.logical == "bytes-decimal" and not self._for_keys:
            return _encode_shortest_decimal
        from fastavro.write import LOGICAL_WRITERS

        return LOGICAL_WRITERS.get(avro_type.logical)

    def _build_check_and_converter(self, avro_type: Type, label: str) -> tuple[Callable[[Any], bool], Prepare | None]:
        """Return two functions for a type that is no union: one checks a value's Python type, and one converts it.

        The second is None if values stay as they are.
        """
        if avro_type.kind == "record":
            prepare_record = self._record_preparers.get(avro_type) or self._build_record_preparer(avro_type)
            return _is_mapping, prepare_record
        if avro_type.kind == "enum":
            index_by_symbol = {symbol: index for index, symbol in enumerate(avro_type.definition["symbols"])}

            def is_symbol(value: Any) -> bool:
                return isinstance(value, str) and value in index_by_symbol

            return is_symbol, index_by_symbol.get
        if avro_type.kind == "fixed":

            def has_fixed_size(value: Any) -> bool:
                return ACCEPTS["bytes"](value) and len(value) == avro_type.definition["size"]

            if avro_type.is_empty_fixed:
                return has_fixed_size, lambda _: {}
            return has_fixed_size, bytes
        if not avro_type.children:
            return ACCEPTS[avro_type.kind], None
        prepare_item = self.build(avro_type.children[0], label)
        if avro_type.kind == "array":
            return self._is_array, lambda items: list(map(prepare_item, items))
        return _is_map, lambda items: dict(zip(items, map(prepare_item, items.values()), strict=True))

    def _is_array(self, value: Any) -> bool:
        """Return whether a value can be an Avro array. Bytes can, unless that could mislead the choice of a branch."""
        if isinstance(value, bytes):
            return not self.has_choices
        return isinstance(value, Sequence) and not isinstance(value, str)

    def _build_record_preparer(self, record: Type) -> Prepare:
        """Return and cache the function that prepares each field of a record, and fills in defaults.

        That function raises `MismatchError` if a field is unknown or missing. A value may also have the key "-type",
        with which users name the record that they mean in a union. It is a mismatch if that names another record.
        """
        steps: list[tuple[str, dict[str, Any], Type, Prepare]] = []  # name, JSON, type and function of each field
        allowed_keys = {field["name"] for field, _ in record.fields} | {"-type"}

        def prepare_record(value: Mapping[str, Any]) -> dict[str, Any]:
            if not allowed_keys.issuperset(value):
                unknown_keys = ", ".join(sorted(map(str, value.keys() - allowed_keys)))
                raise MismatchError(f"{record.name} has more fields than the schema specifies: {unknown_keys}")
            if "-type" in value and value["-type"] not in (record.name, record.full_name):
                raise MismatchError(f"its -type is not {record.name}")
            prepared = {}
            for name, field, field_type, prepare_field in steps:
                if name in value:
                    field_value = value[name]
                elif "default" in field:
                    field_value = decode_default(field_type, field["default"])
                else:
                    raise MismatchError(f"{record.name}.{name} does not match the Avro schema: it is missing")
                prepared[name] = prepare_field(field_value)
            return prepared

        self._record_preparers[record] = prepare_record  # before its fields, because it may contain itself
        for field, field_type in record.fields:
            name = field["name"]
            prepare_field = self.build(field_type, label=f"{record.name}.{name}")
            steps.append((name, field, field_type, prepare_field))
        return prepare_record


def _encode_shortest_decimal(value: Any, definition: dict[str, Any]) -> Any:
    """Encode a decimal in the fewest bytes, as Java does. Other values stay as they are.

    fastavro writes a needless first byte if the digits are -128, -32768 and so on: `ff80` instead of `80`.
    """
    if not isinstance(value, Decimal):
        return value
    from fastavro.write import LOGICAL_WRITERS

    data = LOGICAL_WRITERS["bytes-decimal"](value, definition)
    repeats_sign = len(data) > 1 and data[0] == 0xFF and data[1] >= 0x80
    return data[1:] if repeats_sign else data


def _encode_duration(value: Any, _definition: dict[str, Any]) -> Any:
    """Encode a timedelta as days and milliseconds. Other values stay as they are.

    fastavro would write 30 days as a month, which has no fixed length, and so is not read as a timedelta.
    """
    if not isinstance(value, timedelta):
        return value
    months = 0
    ms = value.seconds * 1000 + value.microseconds // 1000
    return struct.pack("<III", months, value.days, ms)


def _prepare_union(union: Type, branch_preparers: list[Prepare], label: str, value: Any) -> Any:
    """Choose the branch of a union for a value, and return the value in the form that fastavro writes.

    `branch_preparers` has a function for each branch, which converts a value or raises `MismatchError`. If the value
    carries the name of its class (`Named`) and a branch has this name, only that branch is tried. Otherwise all are
    tried, and the best one is used.

    Raises `MismatchError` if no branch fits.
    """
    if union.is_optional:
        if value is None:
            return None
        non_null_index = 1 if union.children[0].kind == "null" else 0
        return branch_preparers[non_null_index](value)
    named_indexes = []
    if isinstance(value, Named):
        named_indexes = [index for index, branch in enumerate(union.children) if branch.name == value.name]
    prepared_by_index = {}
    specific_error = None  # says more than the list of the branches
    for index in named_indexes or range(len(branch_preparers)):
        try:
            prepared_by_index[index] = branch_preparers[index](value)
        except MismatchError as error:
            if specific_error is None and (named_indexes or isinstance(error, LimitError)):
                specific_error = error
    if not prepared_by_index:
        expected = " or ".join(branch.name for branch in union.children)
        raise specific_error or _make_mismatch_error(label, expected, value)
    chosen = _choose_branch(union, prepared_by_index, label, value)
    # In fastavro's schema, each branch is a wrapper record. A tuple selects one: (its name, its only field).
    return format_branch_name(union, chosen), {str(chosen): prepared_by_index[chosen]}


def _choose_branch(union: Type, indexes: Iterable[int], label: str, value: Any) -> int:
    """Return the index of the best branch among `indexes`, which all accept the value.

    A tag is a field that names the type of a record, such as {"kind": "order_paid"}. The rules, in order:

    1. A dict that was decoded from this union (`Branch`) keeps its branch, unless its tags have changed since.
    2. The branch that changes the value least wins. If several do, and they are no records, the first of them wins.
    3. Between equally good records, the tags decide. Without tags, this raises ValueError.
    """
    branches = union.children
    if isinstance(value, Branch):
        tags = list_tags(value)
        original_indexes = [index for index in indexes if value.origin == (branches[index].full_name, tags)]
        indexes = original_indexes or indexes
    losses = {index: _rate_loss(branches[index], value) for index in indexes}
    lowest_loss = min(losses.values())
    best_indexes = [index for index, loss in losses.items() if loss == lowest_loss]
    first_index = best_indexes[0]
    if len(best_indexes) == 1 or branches[first_index].kind != "record":
        return first_index
    if list_tags(value) or (isinstance(value, NamedFields) and value.is_tagged):
        return max(best_indexes, key=lambda index: _rate_tags(branches[index], value))
    names = " or ".join(branches[index].full_name for index in best_indexes)
    # This is no `MismatchError`, after which an outer union would choose another branch.
    raise ValueError(
        f'{label} can be {names}. Fix: use a class with the name of the record, or add this name to a dict as "-type"'
    )


def _rate_tags(record: Type, value: Mapping[str, Any]) -> tuple[bool, int]:
    """Rate how well a value's tags, such as {"kind": "order_paid"}, point to this record. Higher is better.

    Returns whether a tag is the record's name, ignoring case and punctuation, and how many strings in the value equal
    the default of their field.
    """
    tags = {re.sub(r"[\W_]", "", tag).lower() for tag in list_tags(value)}
    is_named_by_tag = record.name.replace("_", "").lower() in tags
    default_count = 0
    for field, _ in record.fields:
        default = field.get("default")
        if isinstance(default, str) and default == value.get(field["name"]):
            default_count += 1
    return is_named_by_tag, default_count


def _rate_loss(branch: Type, value: Any) -> float:
    """Rate how much a branch that accepts a value would change it. Lower is better.

    0 means that a consumer reads the value as it is, in Java as well.
    """
    logical = branch.definition.get("logicalType", "") if branch.logical else ""
    if branch.kind == "record":
        defaulted_fields = len(branch.children) - len(value)
        return 1 + defaulted_fields  # the 1 lets a map win for a plain dict
    if branch.kind == "map":
        is_meant_as_record = isinstance(value, Named) or "-type" in value
        return float("inf") if is_meant_as_record else 0
    if isinstance(value, datetime):
        exact_type = "timestamp" if value.tzinfo else "local-timestamp"
        return 0 if logical.startswith(exact_type) else 1
    if isinstance(value, str | bytes | int | float):
        loss = 4 if logical else 0  # worst: consumers would get another type, such as a date
        if branch.kind == "float":  # Avro's float has only 32 bits
            loss += 1
        if branch.kind in ("float", "double") and isinstance(value, int):  # consumers would get a float
            loss += 1
        return loss
    return 1 if logical == "time-millis" else 0  # time-millis drops the microseconds of a time


def _is_number(value: Any, number_class: type) -> bool:
    """Return whether a value is an int or another instance of `number_class`, but not a bool."""
    return type(value) is int or (isinstance(value, number_class) and type(value) is not bool)


def _is_mapping(value: Any) -> bool:
    return isinstance(value, (dict, Mapping))  # the check for dict is faster


def _is_map(value: Any) -> bool:
    """Return whether a value can be an Avro map, whose keys are strings."""
    return isinstance(value, Mapping) and all(isinstance(key, str) for key in value)


def _make_mismatch_error(label: str, expected: str, value: Any) -> MismatchError:
    """Return the error for a value of the wrong type. It names the type, but not the value, which may be secret."""
    actual = value.name if isinstance(value, Named) else type(value).__name__
    reason = f"{expected} is expected, and this {actual} does not fit"
    return MismatchError(f"{label} does not match the Avro schema: {reason}")


def _make_limit_error(label: str, definition: dict[str, Any], value: Any) -> LimitError:
    """Return the error for a value that the logical type in `definition` cannot hold. It does not show the value."""
    logical = definition["logicalType"]
    reason = f"the logical type {logical} cannot hold this {type(value).__name__}"
    if logical == "decimal":
        scale = definition.get("scale", 0)
        reason = (
            f"its decimal has at most {scale} digits after the point (scale), and {definition['precision']} in all"
            " (precision). Fix: round the number with Decimal.quantize, or raise these limits in the schema"
        )
    return LimitError(f"{label} does not match the Avro schema: {reason}")
