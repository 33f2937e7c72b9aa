"""Stores what functions return: JSON and text, and also values of the types that the application knows.

    Song("Radio")              @[["Song"]]⏎{"name":"Radio"}
    {"best": Song("Radio")}    @[["Song","best"]]⏎{"best":{"name":"Radio"}}
    the key 42                 \\xffis int:42

JSON does not begin with @, and text not with the byte \\xff. So JSON and text are stored as they are. Tuples, enums and
UUIDs are JSON, too: see shapes.py.

The application knows the types of its topics, those that its functions name, and those of their fields. So all of its
processes know the same. A stored name is only looked up among them: nothing is imported.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Self, get_args, get_type_hints
from uuid import UUID

import orjson
from pydantic import BaseModel
from pydantic_core import from_json, to_json

from redbroker.base.callables import signature_of
from redbroker.streams.values.serdes import JSON, TEXT, Serde
from redbroker.streams.values.shapes import BLANKS, NESTED, PLAIN, by_shape, with_shape
from redbroker.streams.values.stored_fields import ChangedClass, checked, warn_once
from redbroker.streams.values.windowed_key import TYPE_MARK, WindowedKey, key_of, windowed, without_type

ALWAYS = (bool, int, float, bytes, date, datetime, time, timedelta, Decimal, UUID, set, frozenset, Counter, WindowedKey)
"""Types that every application knows."""
NOT_IN_JSON = (bytes, WindowedKey)
NOT_JSON = "cannot be stored as JSON. Fix: return dict, list, str, numbers or bool"
NOT_A_KEY = "cannot be a key. Fix: return text or a number. For several values: a dataclass, or text with all of them"
encode_json, decode_json = JSON


class ResultSerde(Serde):
    """Encodes values that functions return."""

    def for_others(self) -> Self:
        plain = without_shapes(self).encode

        def encode(value: Any) -> bytes | None:
            data = plain(value)
            return data if data is None or data[:1] != b"@" else data.partition(b"\n")[2]

        return type(self)(encode, self.decode)


def without_shapes(serde: Serde) -> Serde:
    """A serde with the bytes that all versions make of a value."""

    def encode(value: Any) -> bytes | None:
        data = serde.encode(value)
        return data.rstrip() if data and type(value) is not bytes else data

    return Serde(encode, serde.decode) if isinstance(serde, ResultSerde) else serde


class KeySerde(Serde):
    """Encodes keys that functions return."""

    def for_others(self) -> Self:
        return type(self)(lambda key: without_type(self.encode(key)), self.decode)


class Types:
    """The types of one application. `serializer` returns how to encode a type.

    value, key   how results of its functions are stored
    """

    def __init__(self, serializer: Callable[[Any], Serde] = lambda kind: JSON) -> None:
        self._serializer = serializer
        self._declared: list[Any] = list(ALWAYS)
        self._functions: list[Any] = []
        self._known: dict[str, type] = {}
        self._checked: dict[type, Serde] = {}
        self.value = ResultSerde(self._encode, self._decode)
        self.state = ResultSerde(partial(self._encode, is_state=True), partial(self._decode, is_state=True))
        """For what comes back to the function that has made it. Later functions get enums and UUIDs as their values."""
        self.key = KeySerde(self._encode_key, self._decode_key)

    def declare(self, *types: Any) -> None:
        """Add the types of a topic."""
        self._declared += types
        self._known = {}

    def values_of(self, *functions: Callable[..., Any] | None) -> Serde:
        """How to store the values that functions return."""
        self._functions += functions
        self._known = {}
        returned = [each for each in hints(functions[-1], "return") if each is not type(None)]
        if len(returned) != 1 or not is_text(returned[0]):
            return self.value
        return self._or(self._encode, self._serializer(returned[0]).decode)

    def merged(self, value: Serde) -> Serde:
        """How to store the values of several streams. `value` encodes those of the first one."""
        if isinstance(value, ResultSerde):
            return value

        def encode(one: Any) -> bytes | None:
            try:
                return value.encode(one)
            except (TypeError, ValueError):  # it has another type
                data = self._encode(one) or b""
                return data if data[:1] == b"@" else b"@[]\n" + data

        return self._or(encode, value.decode)

    def _or(self, encode: Callable[[Any], bytes | None], decode: Callable[[bytes | None], Any]) -> Serde:
        """A serde whose values have the name of a type, or no name: then `decode` knows it."""
        return ResultSerde(encode, lambda data: self._decode(data) if data and data[:1] == b"@" else decode(data))

    def keys_of(self, function: Callable[..., Any]) -> Serde:
        """How to store the keys that a function returns."""
        self.values_of(function)
        return self.key

    # --- values --------------------------------------------------------------------------------------------------

    def _encode(self, value: Any, is_state: bool = False) -> bytes | None:
        if type(value) in PLAIN:
            return encode_json(value)
        if type(value) in NESTED or is_text(type(value)):
            try:
                data = encode_json(value) or b""
            except TypeError:
                parts: list[list[Any]] = []
                plain = self._without_types(value, [], parts)
                if not parts:
                    raise
                data = b"@%b\n%b" % (orjson.dumps(parts), encode_json(plain) or b"")
            return with_shape(value, data, self._text_name if is_state else lambda kind: "")
        name, data = self._with_name(value)
        return b"@%b\n%b" % (orjson.dumps([[name]]), data)

    def _without_types(self, value: Any, path: list[Any], parts: list[list[Any]]) -> Any:
        """The same value as JSON. Adds the name and the path of each part that has a type."""
        kind = type(value)
        if kind is dict:
            return {key: self._without_types(each, [*path, key], parts) for key, each in value.items()}
        if kind in (list, tuple):
            return [self._without_types(each, [*path, place], parts) for place, each in enumerate(value)]
        if kind in PLAIN or is_text(kind):
            return value
        if kind in NOT_IN_JSON:
            raise TypeError(f"{kind.__name__} cannot be stored within other values. Fix: return text instead")
        name, data = self._with_name(value)
        parts.append([name, *path])
        return from_json(data)

    def _decode(self, data: bytes | None, is_state: bool = False) -> Any:
        read = self._from_text if is_state else _as_stored
        if data is None or data[:1] != b"@":
            value = decode_json(data)
            return by_shape(value, data, read) if data and data[-1] in BLANKS else value
        names, _, body = data.partition(b"\n")
        parts = orjson.loads(names[1:])
        if parts and len(parts[0]) == 1:
            return self._called(parts[0][0], JSON).decode(body)
        value = from_json(body)
        for name, *path, last in parts:
            within = value
            for step in path:
                within = within[step]
            within[last] = self._called(name, JSON).decode(to_json(within[last]))
        return by_shape(value, body, read)

    def _text_name(self, kind: type) -> str:
        """The name of an enum, or of UUID. Empty for other types."""
        if not is_text(kind):
            return ""
        if self._types().get(name := kind.__qualname__) is kind:
            return name
        warn_once(
            f"{name} is stored as its value, and does not come back. Fix: name it in the function that returns it."
        )
        return ""

    def _from_text(self, name: str, value: Any) -> Any:
        if name in self._types():
            return self._called(name, JSON).decode(to_json(value))
        if self._functions:
            warn_once(f"A stored {name} is read as its value, because the app does not know this type any more.")
        return value

    # --- keys ----------------------------------------------------------------------------------------------------

    def _encode_key(self, key: Any) -> bytes | None:
        if type(key) is str:
            return key.encode()
        if key is None or isinstance(key, str | bytes):
            return TEXT.encode(key)
        name, data = self._with_name(key, NOT_A_KEY)
        return b"%b%b:%b" % (TYPE_MARK, name.encode(), data)

    def _decode_key(self, data: bytes | None) -> Any:
        if data is None or not data.startswith(TYPE_MARK):
            return None if data is None else data.decode(errors="backslashreplace")  # earlier versions stored any bytes
        name, _, key = data.removeprefix(TYPE_MARK).partition(b":")
        return self._called(name.decode(), TEXT).decode(key)

    # --- types ---------------------------------------------------------------------------------------------------

    def _with_name(self, value: Any, refused: str = NOT_JSON) -> tuple[str, bytes]:
        """The name of the type of a value, and the value as a topic with this type has it.

        refused   what the error says about a type that is not for data
        """
        kind = type(value)
        name = kind.__qualname__
        found = self._types().get(name)
        if found is None and not is_data(kind):
            raise TypeError(f"{name} {refused}")
        if found is None:
            raise TypeError(
                f"{name} cannot be stored, because the app does not know this type. Fix: return it from a function with"
                f" the annotation `-> {name}`"
            )
        if found is not kind:
            raise TypeError(f"the app has two types with the name {name}. Fix: rename one of them")
        return name, self._serde(kind).encode(value) or b""

    def _called(self, name: str, plain: Serde) -> Serde:
        """How to decode the type with this name. For an app without operations, which only asks: `plain`."""
        found = self._types().get(name)
        if found is not None:
            if found not in self._checked:
                self._checked[found] = checked(self._serde(found), name)
            return self._checked[found]
        if not self._functions:
            return plain
        raise ChangedClass(
            f"A stored value has the type {name}, which the app does not know any more",
            "use it in the annotation of a function",
        )

    def orders(self) -> dict[str, list[str]]:
        """The fields of the classes that are stored without their names."""
        return {
            name: [*getattr(kind, "_fields", ()), *getattr(kind, "__struct_fields__", ())]
            for name, kind in self._types().items()
            if kind not in ALWAYS
            and (issubclass(kind, tuple) or getattr(getattr(kind, "__struct_config__", None), "array_like", False))
        }

    def _serde(self, kind: type) -> Serde:
        return windowed(self.key) if kind is WindowedKey else self._serializer(kind)

    def _types(self) -> dict[str, type]:
        """All types by name. They are looked up late, because a function may name a class that is defined after it."""
        if not self._known:
            waiting = [*self._declared, *(each for function in self._functions for each in types_in(function))]
            for each in waiting:  # grows
                waiting += get_args(each)
                if (
                    isinstance(each, type)
                    and each.__qualname__ not in self._known
                    and (each in ALWAYS or is_data(each))
                ):
                    self._known[each.__qualname__] = each
                    waiting += hints(each)
        return self._known


def _as_stored(name: str, value: Any) -> Any:
    return value


def is_text(kind: Any) -> bool:
    """Whether JSON has always stored such values as text or numbers. Processes of earlier versions read that."""
    return isinstance(kind, type) and issubclass(kind, (UUID, Enum))


def is_data(kind: type) -> bool:
    """Whether this is a class for data, and not, for example, a table of a database."""
    return (
        dataclasses.is_dataclass(kind)
        or issubclass(kind, (BaseModel, Enum))
        or hasattr(kind, "__struct_fields__")
        or (issubclass(kind, tuple) and hasattr(kind, "_fields"))
    )


def hints(named: Any, name: str | None = None) -> list[Any]:
    """The types in the annotations of a function or class, or the alternatives in the one with this name."""
    try:
        found = get_type_hints(named)
    except Exception:  # for example, a name that is only imported for type checkers
        if not isinstance(named, type | FunctionType | MethodType):
            return []
        signature = signature_of(named)
        found = {each.name: each.annotation for each in signature.parameters.values()}
        found["return"] = signature.return_annotation
    return list(found.values()) if name is None else list(get_args(found.get(name)) or [found.get(name)])


def types_in(function: Any) -> Iterator[Any]:
    """What a function names: in its annotations and in its code."""
    while isinstance(function, partial):
        function = function.func
    yield from (function, getattr(function, "__self__", None), *hints(function))
    code = getattr(function, "__code__", None)
    if code is None:
        return
    names = list(names_in(code))
    scope = dict(getattr(function, "__globals__", {}))
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        try:
            scope[name] = cell.cell_contents
        except ValueError:  # not defined yet
            continue
    found = [scope[name] for name in names if name in scope]
    for module in [each for each in found if isinstance(each, ModuleType)]:
        found += [vars(module)[name] for name in names if name in vars(module)]
    for each in found:
        yield from (each, *([] if isinstance(each, type) else hints(each)))


def names_in(code: CodeType) -> Iterator[str]:
    """The names in some code, and in functions and comprehensions within it."""
    yield from (*code.co_names, *code.co_freevars)
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from names_in(each)


def partition_key(key: bytes) -> bytes:
    """What decides about the partition, as in a topic whose keys have the type. A window goes where its key goes."""
    if key.startswith(TYPE_MARK + b"WindowedKey:"):
        key = key_of(without_type(key)) or b""
    return without_type(key) or b""
