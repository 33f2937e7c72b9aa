"""Converts between the type of a topic and the plain values that Avro and Protobuf encode."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple
from uuid import UUID

from redbroker.app.values.class_names import ClassNames, with_names
from redbroker.client.differences import difference
from redbroker.client.serializers import BOTH_NAMES, adapter_for, has_structs, serializer_for
from redbroker.schemas.declared import Declared
from redbroker.schemas.named import Named, like, named
from redbroker.streams.values.serdes import Serde

SIMPLE = frozenset((str, int, float, bool, bytes, type(None)))
MARK = "\ud800"
"""A key that no record has: UTF-8 cannot encode it."""
BLANKS = bytes.maketrans(b"01", b" \t")
BITS = bytes.maketrans(b" \t", b"01")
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
READ = {kind.__name__: read for kind, (_, read) in NOT_IN_JSON.items()}


class Converter(NamedTuple):
    """`typed` raises if the plain value does not fit the type."""

    plain: Callable[[Any], Any]
    typed: Callable[[Any], Any]
    by_name: Callable[[Any], Any] | None = None
    """As `typed`, for plain values that have names. None if the type has no classes to choose from."""
    declared: Declared = Declared()


def converter_for(kind: Any) -> Converter:
    """The converter of a type that `serializer_for` accepts. Fields have the names of their aliases."""
    if kind in (Any, dict, list):
        return Converter(_plain, lambda plain: plain)
    if has_structs(kind):
        import msgspec

        return Converter(
            lambda value: _plain(msgspec.to_builtins(value, builtin_types=tuple(NOT_IN_JSON))),
            lambda plain: msgspec.convert(plain, kind),
        )
    adapter = adapter_for(kind)
    dump = adapter.serializer.to_python
    validate = adapter.validator.validate_python
    names = ClassNames(adapter)
    return Converter(
        lambda value: _plain(like(value, dump(value, by_alias=True, warnings=False, round_trip=True))),
        lambda plain: like(plain, validate(plain, strict=False, **BOTH_NAMES)),
        names.typed if names.has_classes else None,
        names.declared,
    )


def _plain(value: Any) -> Any:
    """The same without enums, sets and tuples."""
    if isinstance(value, dict):
        if SIMPLE.issuperset(map(type, value.values())):
            return value
        return like(value, {key: each if type(each) in SIMPLE else _plain(each) for key, each in value.items()})
    if isinstance(value, list | tuple | set | frozenset):
        return [each if type(each) in SIMPLE else _plain(each) for each in value]
    return value.value if isinstance(value, Enum) else value


def in_state_as_json(kind: Any, converter: Converter) -> Serde:
    """How streams store values of a topic with a schema. So their state does not depend on the registry.

    A value is stored as that of a topic without a schema. If JSON would change it, it begins with ~. If only names
    show its classes, they follow the JSON as bits: spaces and tabs. Versions that do not know these ignore them.
    """
    usual = serializer_for(kind)
    if kind in (str, bytes):
        return usual

    def encode(value: Any) -> bytes | None:
        try:
            return usual.encode(value)
        except ValueError:
            plain = converter.plain(value)
            read = converter.typed(plain)
            data = b"~" + json.dumps(plain, default=_marked).encode()
            if converter.by_name is None or not difference(value, read):
                return data
            if not difference(read, converter.by_name(plain := with_names(value, plain))):  # names change nothing
                return data
            return data + f"{int.from_bytes(json.dumps(list(_names(plain))).encode()):b}".encode().translate(BLANKS)

    def decode(data: bytes | None) -> Any:
        if data is None or data[:1] != b"~":
            return usual.decode(data)
        plain = json.loads(data[1:], object_hook=_unmarked)
        bits = data[len(data.rstrip()) :].translate(BITS)
        if not bits or converter.by_name is None:
            return converter.typed(plain)
        return converter.by_name(_named(plain, iter(json.loads(int(bits, 2).to_bytes(len(bits) // 8 + 1)))))

    return Serde(encode, decode)


def _marked(value: Any) -> dict[str, Any]:
    if type(value) not in NOT_IN_JSON:
        raise TypeError(f"{type(value).__name__} cannot be stored")
    return {MARK: [type(value).__name__, NOT_IN_JSON[type(value)][0](value)]}


def _names(plain: Any) -> Iterator[str]:
    """The name of each dict and text in a value; empty for one without a name."""
    if isinstance(plain, dict | str):
        yield plain.name if isinstance(plain, Named) else ""
    for each in plain.values() if isinstance(plain, dict) else plain if isinstance(plain, list) else ():
        yield from _names(each)


def _named(plain: Any, names: Iterator[str]) -> Any:
    """The opposite of `_names`."""
    name = next(names) if isinstance(plain, dict | str) else ""
    if isinstance(plain, dict):
        plain = {key: _named(each, names) for key, each in plain.items()}
    elif isinstance(plain, list):
        plain = [_named(each, names) for each in plain]
    return named(plain, name) if name else plain


def _unmarked(found: dict[str, Any]) -> Any:
    return READ[found[MARK][0]](found[MARK][1]) if MARK in found else found
