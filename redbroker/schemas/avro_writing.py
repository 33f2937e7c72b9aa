"""Checks a value against an Avro type, chooses the branches of its unions, and returns what fastavro writes."""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from functools import partial
from numbers import Integral, Real
from typing import Any

from redbroker.schemas.avro_reading import default_of
from redbroker.schemas.avro_types import Type
from redbroker.schemas.named import Branch, Named, NamedFields, tags_of
from redbroker.schemas.registry import library

Prepare = Callable[[Any], Any]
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


class Writing:
    """Creates the functions for the types of one schema. `has_choices`: it has a union of several types."""

    def __init__(self) -> None:
        self._records: dict[Type, Prepare] = {}
        self.has_choices = False

    def of(self, one: Type, place: str = "it") -> Prepare:
        """`place`: the name of the field, for errors."""
        if one.kind == "union":
            self.has_choices |= not one.is_optional
            return partial(_branch, one, [self.of(each, place) for each in one.parts], place)
        accepts, convert = self._rules(one, place)
        write = one.logical and library("fastavro.write").LOGICAL_WRITERS.get(one.logical)

        def prepare(value: Any) -> Any:
            plain = value
            if write:
                try:
                    plain = write(value, one.given)
                except (ValueError, ArithmeticError, struct.error):  # its text may contain the value
                    raise _mismatch(place, f"{one.given['logicalType']} within its limits", value) from None
            if not accepts(plain):
                raise _mismatch(place, one.name, value)
            return plain if convert is None else convert(plain)

        return prepare

    def _rules(self, one: Type, place: str) -> tuple[Callable[[Any], bool], Prepare | None]:
        """Which values a type accepts, and how they are changed."""
        if one.kind == "record":
            return lambda value: isinstance(value, (dict, Mapping)), self._records.get(one) or self._of_record(one)
        if one.kind == "enum":
            numbers = {each: at for at, each in enumerate(one.given["symbols"])}
            return lambda value: isinstance(value, str) and value in numbers, numbers.get
        if one.kind == "fixed":
            return lambda value: ACCEPTS["bytes"](value) and len(value) == one.given["size"], bytes
        if not one.parts:
            return ACCEPTS[one.kind], None
        item = self.of(one.parts[0], place)
        if one.kind == "array":
            return (
                lambda value: isinstance(value, Sequence) and not isinstance(value, str | bytes),
                lambda items: list(map(item, items)),
            )
        return (
            lambda value: isinstance(value, Mapping) and all(isinstance(key, str) for key in value),
            lambda items: dict(zip(items, map(item, items.values()), strict=True)),
        )

    def _of_record(self, one: Type) -> Prepare:
        steps: list[tuple[str, dict[str, Any], Type, Prepare]] = []
        names = {given["name"] for given, _ in one.fields} | {"-type"}

        def prepare(value: Mapping[str, Any]) -> dict[str, Any]:
            if not names.issuperset(value):
                others = ", ".join(sorted(map(str, value.keys() - names)))
                raise MismatchError(f"{one.name} has more fields than the schema specifies: {others}")
            if "-type" in value and value["-type"] not in (one.name, one.full_name):
                raise MismatchError(f"its -type is not {one.name}")
            found = {}
            for name, given, kind, step in steps:
                if name not in value and "default" not in given:
                    raise MismatchError(f"{one.name}.{name} does not match the Avro schema: it is missing")
                found[name] = step(value[name] if name in value else default_of(kind, given["default"]))
            return found

        self._records[one] = prepare  # it may contain itself
        steps += [
            (given["name"], given, each, self.of(each, f"{one.name}.{given['name']}")) for given, each in one.fields
        ]
        return prepare


def _branch(union: Type, branches: list[Prepare], place: str, value: Any) -> Any:
    """The value in the branch with the name of its class, or else in the first of those that fit best."""
    if union.is_optional:
        return None if value is None else branches[union.parts[0].kind == "null"](value)
    places = [at for at, each in enumerate(union.parts) if isinstance(value, Named) and each.name == value.name]
    fitting = {}
    why = None
    for at in places or range(len(branches)):
        try:
            fitting[at] = branches[at](value)
        except MismatchError as error:
            why = why or (error if places else None)
    if not fitting:
        raise why or _mismatch(place, " or ".join(each.name for each in union.parts), value)
    if isinstance(value, Branch):
        own = {at: each for at, each in fitting.items() if value.origin == (union.parts[at].full_name, tags_of(value))}
        fitting = own or fitting
    losses = {at: _loss(union.parts[at], value) for at in fitting}
    first, *others = (at for at in fitting if losses[at] == min(losses.values()))
    is_open = others and union.parts[first].kind == "record"
    if is_open and (tags_of(value) or (isinstance(value, NamedFields) and value.is_tagged)):
        first = max(first, *others, key=lambda at: _fit_of_tags(union.parts[at], value))
    elif is_open:
        names = " or ".join(union.parts[at].full_name for at in (first, *others))
        raise ValueError(
            f"{place} can be {names}. Fix: use a class with the name of the record, or add this name to a dict as"
            ' "-type"'
        )
    return f"b{id(union)}_{first}", {str(first): fitting[first]}


def _fit_of_tags(record: Type, value: Mapping[str, Any]) -> tuple[bool, int]:
    """Whether a tag is the name of a record, and how many texts are the defaults of its fields."""
    names = {re.sub(r"[\W_]", "", each).lower() for each in tags_of(value)}
    texts = [(given.get("default"), value.get(given["name"])) for given, _ in record.fields]
    return record.name.replace("_", "").lower() in names, sum(isinstance(one, str) and one == it for one, it in texts)


def _loss(branch: Type, value: Any) -> float:
    """0 if a consumer would read the value as it is, in Java as well."""
    logical = branch.given.get("logicalType", "") if branch.logical else ""
    if branch.kind == "record":
        return 1 + len(branch.parts) - len(value)
    if branch.kind == "map":
        return float("inf") if isinstance(value, Named) or "-type" in value else 0
    if isinstance(value, datetime):
        return not logical.startswith("timestamp" if value.tzinfo else "local-timestamp")
    if isinstance(value, str | bytes | int | float):
        return 4 * bool(logical) + {"float": 1 + isinstance(value, int), "double": isinstance(value, int)}.get(
            branch.kind, 0
        )
    return logical == "time-millis"


def _is_number(value: Any, kind: type) -> bool:
    return type(value) is int or (isinstance(value, kind) and type(value) is not bool)


def _mismatch(place: str, expected: str, value: Any) -> MismatchError:
    found = value.name if isinstance(value, Named) else type(value).__name__
    return MismatchError(f"{place} does not match the Avro schema: {expected} is expected, and this {found} is none")
