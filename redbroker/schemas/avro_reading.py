"""Turns what fastavro has read with the writer's schema into a value of the reader's, by the rules of Avro."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from functools import partial
from typing import Any

from redbroker.schemas.avro_types import Type
from redbroker.schemas.avro_units import time_reader, warn_of_no_unit
from redbroker.schemas.declared import Declared
from redbroker.schemas.named import Branch, named, tags_of
from redbroker.schemas.registry import library

Convert = Callable[[Any], Any]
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
"""Of defaults. All others are text."""


class Resolution:
    """`with_names`: records and enums keep their name where a union has several.

    without    "theirs" or "ours": ignore a logical type that only this schema has, except where a time is declared
    one_sided  which of the schemas have such a type
    """

    def __init__(self, with_names: bool, without: str = "") -> None:
        self._with_names = with_names
        self._without = without
        self.one_sided: set[str] = set()
        self._records: dict[tuple[Type, Type, frozenset[int]], Convert] = {}

    def of(self, theirs: Type, ours: Type, declared: Declared, others: frozenset[str] = frozenset()) -> Convert:
        """The conversion. If the types are incompatible, it raises when it is called: other branches may fit."""
        if theirs.kind == "union":
            names = _names(theirs)
            branches = {str(at): self.of(each, ours, declared, names) for at, each in enumerate(theirs.parts)}
            if not theirs.is_optional:
                return lambda value: branches[(item := value.popitem())[0]](item[1])
            of_null, other = (branches[at] for at in ("01" if theirs.parts[0].kind == "null" else "10"))
            return _same if of_null is other is _same else lambda value: (of_null if value is None else other)(value)
        found = max(ours.parts if ours.kind == "union" else [ours], key=partial(_fit, theirs), default=ours)
        if not _fit(theirs, found):
            return partial(_incompatible, f"{theirs.name} cannot be read as {ours.name}")
        convert = self._of_values(theirs, found, declared)
        others = (others | _names(ours)) - {theirs.name, found.name}
        is_span = "timedelta" in declared.times
        if (declared.times or _logical(found)) and (read := time_reader(theirs, is_span)):
            convert = read
        elif declared.times and not _logical(theirs) and (read := time_reader(found, is_span)):
            convert = _after(convert, read)
        elif read := _logical(theirs) or _logical(found):  # the writer's has the unit or the scale
            side = "ours" if not _logical(theirs) else None if found.logical else "theirs"
            self.one_sided.update([side] if side else ())
            if side != self._without or declared.times:
                convert = _after(convert, read) if side == "ours" else read
        elif declared.times and found.kind in ("int", "long", "float", "double"):
            warn_of_no_unit()
        if self._with_names and others and found.full_name:
            return _after(convert, partial(named, name=found.name, others=others))
        if found.kind == "record" and ours.kind == "union" and any(_is_like(found, each) for each in ours.parts):
            return _after(convert, partial(_branch, found.full_name))
        return convert

    def _of_values(self, theirs: Type, ours: Type, declared: Declared) -> Convert:
        if theirs.kind == "record":
            return self._records.get((theirs, ours, declared.key)) or self._of_record(theirs, ours, declared)
        if theirs.kind == "enum":
            known = set(ours.given["symbols"])
            other = ours.given.get("default")
            symbols = {at: each if each in known else other for at, each in enumerate(theirs.given["symbols"])}
            return lambda at: symbols[at] or _incompatible(f"{ours.name} lacks {theirs.given['symbols'][at]}", at)
        if not theirs.parts or (item := self.of(theirs.parts[0], ours.parts[0], declared.part())) is _same:
            return PROMOTIONS.get((theirs.kind, ours.kind), _same)
        if theirs.kind == "array":
            return lambda items: list(map(item, items))
        return lambda items: dict(zip(items, map(item, items.values()), strict=True))

    def _of_record(self, theirs: Type, ours: Type, declared: Declared) -> Convert:
        steps: list[tuple[str, str | None, Convert]] = []

        def convert(value: dict[str | None, Any]) -> dict[str, Any]:
            found = {}
            for name, source, step in steps:  # a comprehension would need one more frame for each level
                found[name] = step(value.get(source))
            return found

        self._records[key := (theirs, ours, declared.key)] = convert  # it may contain itself
        written = {given["name"]: each for given, each in theirs.fields}
        for given, each in ours.fields:
            name = given["name"]
            if source := next((one for one in (name, *given.get("aliases", ())) if one in written), None):
                steps.append((name, source, self.of(written[source], each, declared.part(name))))
            elif "default" in given:
                default: Convert = partial(_default, each, given["default"])
                times = declared.part(name).times
                first = next((one for one in each.parts if one.kind != "null"), each)
                read = times and type(given["default"]) is int and time_reader(first, "timedelta" in times)
                steps.append((name, None, _after(default, read) if read and not _logical(first) else default))
            else:
                steps.append((name, None, partial(_incompatible, f"{ours.name}.{name} is missing, and has no default")))
        if steps == [(name, name, _same) for name in written]:
            self._records[key] = _same
        return self._records[key]


def default_of(one: Type, given: Any) -> Any:
    """The value of a default, as if it had been written. Raises ValueError if it does not have the type."""
    if one.kind == "union":
        for each in one.parts:
            try:
                return default_of(each, given)
            except ValueError:
                continue
    if one.kind in ("float", "double") and isinstance(given, int | float | str):
        return float(given)
    if one.kind == "union" or not isinstance(given, JSON_TYPES.get(one.kind, str)):
        raise ValueError(f"the default {given!r} is no {one.name}")
    if one.kind == "record":
        return {
            field["name"]: default_of(each, given.get(field["name"], field.get("default")))
            for field, each in one.fields
        }
    if one.kind == "array":
        return [default_of(one.parts[0], each) for each in given]
    if one.kind == "map":
        return {key: default_of(one.parts[0], each) for key, each in given.items()}
    return (_logical(one) or _same)(given.encode("latin-1") if one.kind in ("bytes", "fixed") else given)


def name_in(ours: list[Type], theirs: Type) -> str:
    """The name of the type that another one is read as, which may have an alias for it; or else its own."""
    return max(filter(fit := partial(_fit, theirs), ours), key=fit, default=theirs).name


def _fit(theirs: Type, ours: Type) -> int:
    """How well a type is read as another one; 0 if it is not. In a union, the first of the best branches is used."""
    if theirs.kind != ours.kind:
        return (theirs.kind, ours.kind) in PROMOTIONS
    if theirs.kind == "fixed" and theirs.given["size"] != ours.given["size"]:
        return 0
    if theirs.full_name == ours.full_name:
        return 4
    aliases = ours.given.get("aliases", ())
    return 3 if theirs.full_name in aliases else 2 * (theirs.name in (ours.name, *aliases))


def _is_like(record: Type, other: Type) -> bool:
    """Whether a dict with the fields of the record could be sent in the other branch."""
    if other.kind != "record" or other is record or len(other.parts) != len(record.parts):
        return other.kind == "map"
    return {given["name"] for given, _ in record.fields} == {given["name"] for given, _ in other.fields}


def _branch(name: str, fields: dict[str, Any]) -> Branch:
    found = Branch(fields)
    found.origin = name, tags_of(fields)
    return found


def _names(one: Type) -> frozenset[str]:
    return frozenset(each.name for each in one.parts if each.full_name and one.kind == "union")


def _logical(one: Type) -> Convert | None:
    """What reads the logical type; None if there is none."""
    if one.logical in ("bytes-decimal", "fixed-decimal"):
        return partial(_decimal, one.given.get("scale", 0))
    if one.logical == "fixed-duration":
        return _duration if one.given["size"] == 12 else None
    read = one.logical and library("fastavro.read").LOGICAL_READERS.get(one.logical)
    return (lambda value: read(value, one.given, None)) if read else None


def _decimal(scale: int, data: bytes) -> Decimal:
    """fastavro would round a number with more digits than its precision."""
    if len(data) > DECIMAL_BYTES_MAX:
        raise ValueError(f"it has a decimal of more than {DECIMAL_BYTES_MAX:,} bytes")
    return Decimal(f"{int.from_bytes(data, signed=True)}E-{scale}")


def _duration(data: bytes) -> timedelta | bytes:
    """A month has no fixed number of days, so a duration with months stays bytes."""
    months, days, ms = (int.from_bytes(data[at : at + 4], "little") for at in (0, 4, 8))
    return data if months else timedelta(days, milliseconds=ms)


def _after(first: Convert, second: Convert) -> Convert:
    return second if first is _same else lambda value: second(first(value))


def _same(value: Any) -> Any:
    return value


def _default(one: Type, given: Any, _: None) -> Any:
    return default_of(one, given)  # each value gets lists and dicts of its own


def _incompatible(why: str, _: Any) -> Any:
    raise ValueError(f"its schema is incompatible with that of the app: {why}")
