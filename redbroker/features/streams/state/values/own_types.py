"""Stores what functions return: JSON and text, and also values of the types that the application knows.

    Song("Radio")              @[["Song"]]⏎{"name":"Radio"}
    {"best": Song("Radio")}    @[["Song","best"]]⏎{"best":{"name":"Radio"}}
    the key 42                 \\xffis int:42

JSON does not begin with @, and text not with the byte \\xff. So JSON and text are stored as they are. Tuples, enums and
UUIDs are JSON, too: see shapes.py.

The application knows the types of its topics, those that its functions name, and those of their fields. So all of its
processes know the same. A stored name is only looked up among them: nothing is imported.
"""

import contextlib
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

from redbroker.base.advice import Advice
from redbroker.base.callables import resolve_signature
from redbroker.base.type_aliases import resolve_aliases
from redbroker.client.values.serdes import JSON, TEXT, Serde, StringSerde, encode_json
from redbroker.client.values.windowed_key import (
    TYPE_PREFIX,
    WindowedKey,
    make_windowed_serde,
    remove_type_name,
)
from redbroker.features.streams.state.values.passed_on import encode_keeping_nan
from redbroker.features.streams.state.values.shapes import (
    BLANKS,
    CONTAINER_TYPES,
    SCALAR_TYPES,
    append_shape,
    apply_trailing_shape,
)
from redbroker.features.streams.state.values.stored_fields import ChangedClass, add_class_check

ALWAYS_KNOWN_TYPES = (
    bool,
    int,
    float,
    bytes,
    date,
    datetime,
    time,
    timedelta,
    Decimal,
    UUID,
    set,
    frozenset,
    Counter,
    WindowedKey,
)
"""Types that every application knows."""
TOP_LEVEL_ONLY_TYPES = (bytes, WindowedKey)
NOT_JSON = "cannot be stored as JSON. Fix: return dict, list, str, numbers or bool"
NOT_A_KEY = "cannot be a key. Fix: return text or a number. For several values: a dataclass, or text with all of them"
decode_json = JSON.decode

TYPE_NOT_RESTORED = Advice(
    __name__,
    "{name} is stored as its value, and does not come back.",
    fix="name it in the function that returns it.",
)
TYPE_NOT_KNOWN = Advice(
    __name__,
    "A stored {name} is read as its value, because the app does not know this type any more.",
)


class ResultSerde(Serde):
    """Encodes the results of an application's functions: as JSON, with what is needed to restore their types."""

    def adapt_for_other_apps(self) -> Self:
        """Return the serde for a topic that other applications read, which writes plain JSON.

        It leaves out what restores Python types: the line `@[…]` before the JSON, and the white space after it.
        """
        encode_without_shapes = remove_shapes(self).encode

        def encode(value: Any) -> bytes | None:
            data = encode_without_shapes(value)
            if data is None or data[:1] != b"@":
                return data
            _type_line, _, plain_json = data.partition(b"\n")
            return plain_json

        return type(self)(encode, self.decode)


def remove_shapes(serde: Serde) -> Serde:
    """Return a serde that encodes without the trailing shape, and so makes plain JSON.

    A shape is white space after the JSON that says where tuples, enums and UUIDs were (see shapes.py). Only a
    `ResultSerde` appends one, so other serdes are returned unchanged.
    """

    def encode(value: Any) -> bytes | None:
        data = serde.encode(value)
        return data.rstrip() if data and type(value) is not bytes else data

    return Serde(encode, serde.decode) if isinstance(serde, ResultSerde) else serde


class KeySerde(StringSerde):
    """Encodes keys that functions return."""

    def adapt_for_other_apps(self) -> Self:
        """Return the serde for a topic that other applications read: without the name of the key's type."""
        return type(self)(lambda key: remove_type_name(self.encode(key)), self.decode)


class Types:
    """The types that one application knows, and the serdes that store their objects.

    serializer   returns the serde of a type
    value, key   the serdes for the values and keys that its functions return
    """

    def __init__(self, serializer: Callable[[Any], Serde] = lambda value_type: JSON) -> None:
        self._serializer = serializer
        self._declared: list[Any] = list(ALWAYS_KNOWN_TYPES)
        self._functions: list[Any] = []
        self._types_by_name: dict[str, type] = {}
        self._checked_serdes: dict[type, Serde] = {}
        self.value = ResultSerde(self._encode, self._decode)
        self.state = ResultSerde(self._encode_state, self._decode_state)
        """The serde for state, such as aggregates, which is passed again to the function that has made it.

        It restores enums and UUIDs, whereas `value` decodes them as plain strings or numbers. It rejects NaN.
        """
        self.kept_values = ResultSerde(partial(self._encode, is_state=True), self._decode_state)
        """Like `state`, for whole values that an operation keeps and does not compute. They may have NaN."""
        self.output = ResultSerde(partial(self._encode, keeps_nan=False), self._decode).adapt_for_other_apps()
        """The serde for topics without a type, which writes only valid JSON."""
        self.key = KeySerde(self._encode_key, self._decode_key)

    def declare(self, *types: Any) -> None:
        """Add the types of a topic to the known ones."""
        self._declared += types
        self._types_by_name = {}  # `_get_known_types` collects them again

    def register_value_functions(self, *functions: Callable[..., Any] | None) -> Serde:
        """Add the types that these functions mention to the known ones. Return the serde for the last one's results.

        That is usually `self.value`, which decodes enums and UUIDs as strings or numbers. But if the last function is
        annotated to return an enum or a UUID, the serde decodes the stored values as that type.
        """
        self._functions += functions
        self._types_by_name = {}  # `_get_known_types` collects them again
        return_types = [hint for hint in get_annotated_types(functions[-1], "return") if hint is not type(None)]
        if len(return_types) != 1 or not is_enum_or_uuid(return_types[0]):
            return self.value
        return self._make_serde_with_fallback(self._encode, self._serializer(return_types[0]).decode)

    def make_merged_serde(self, first_serde: Serde) -> Serde:
        """Return the serde for the values of merged streams, which can have different types.

        It uses `first_serde`, that of the first stream, where it can. A value that this serde rejects is stored as JSON
        after a line `@[…]` with its type names. The line is there even if the list is empty, because it shows the
        decoder not to use `first_serde`.
        """
        if isinstance(first_serde, ResultSerde):
            return first_serde

        def encode(value: Any) -> bytes | None:
            try:
                return first_serde.encode(value)
            except TypeError, ValueError:  # it has another type
                data = self._encode(value) or b""
                return data if data[:1] == b"@" else b"@[]\n" + data

        return self._make_serde_with_fallback(encode, first_serde.decode)

    def _make_serde_with_fallback(
        self, encode: Callable[[Any], bytes | None], fallback_decode: Callable[[bytes | None], Any]
    ) -> Serde:
        """Return a serde that encodes with `encode`, and chooses the decoder for each value.

        Data that begins with a line `@[…]` of type names is decoded as these types, all other with `fallback_decode`.
        """

        def decode(data: bytes | None) -> Any:
            has_type_names = data is not None and data[:1] == b"@"
            return self._decode(data) if has_type_names else fallback_decode(data)

        return ResultSerde(encode, decode)

    def register_key_function(self, function: Callable[..., Any]) -> Serde:
        """Add the types that a function names to the known ones, and return the serde for the keys that it returns."""
        self.register_value_functions(function)
        return self.key

    # --- values --------------------------------------------------------------------------------------------------

    def _encode(self, value: Any, is_state: bool = False, keeps_nan: bool = True) -> bytes | None:
        """Encode a value as JSON, together with what is needed to restore the types that JSON does not have.

        Such types are listed in a first line, each with the path to its object within the value:

            Song("Radio")              @[["Song"]]⏎{"name":"Radio"}
            {"best": Song("Radio")}    @[["Song","best"]]⏎{"best":{"name":"Radio"}}

        Tuples are noted in white space after the JSON (`append_shape`). With `is_state`, so are enums and UUIDs. Raises
        TypeError for a type that the app does not know, and ValueError for NaN, unless `keeps_nan`.
        """
        if type(value) in SCALAR_TYPES:
            return encode_json(value, keeps_nan=keeps_nan)
        if type(value) in CONTAINER_TYPES or is_enum_or_uuid(type(value)):
            try:
                data = encode_json(value, keeps_nan=keeps_nan) or b""
            except TypeError:  # it may contain objects that need a type name
                typed_parts: list[list[Any]] = []
                json_value = self._extract_types(value, path=[], typed_parts=typed_parts, keeps_nan=keeps_nan)
                if not typed_parts:
                    raise
                data = b"@%b\n%b" % (orjson.dumps(typed_parts), encode_json(json_value, keeps_nan=keeps_nan) or b"")
            # The name "" means that the type is not noted.
            get_type_name = self._get_enum_or_uuid_name if is_state else lambda value_type: ""
            return append_shape(value, data, get_type_name)
        name, data = self._encode_with_type_name(value, keeps_nan=keeps_nan)
        return b"@%b\n%b" % (orjson.dumps([[name]]), data)

    def _encode_state(self, value: Any) -> bytes | None:
        """Encode an aggregate or other state. Counts and sums change with each record, so they take a short way."""
        if type(value) is int and value.bit_length() < 64:
            return b"%d" % value
        return self._encode(value, is_state=True, keeps_nan=False)

    def _decode_state(self, data: bytes | None) -> Any:
        """Decode what `_encode_state` has made."""
        if data is not None and data.isdigit():
            return from_json(data)
        return self._decode(data, is_state=True)

    def _extract_types(self, value: Any, path: list[Any], typed_parts: list[list[Any]], keeps_nan: bool) -> Any:
        """Return a value with only JSON types. Append `[type name, *path]` to `typed_parts` for each converted part.

        `path` has the keys and indexes that lead to the value. Raises TypeError for what cannot be stored there.
        """
        value_type = type(value)
        if value_type is dict:
            return {key: self._extract_types(item, [*path, key], typed_parts, keeps_nan) for key, item in value.items()}
        if value_type in (list, tuple):
            return [
                self._extract_types(item, [*path, index], typed_parts, keeps_nan) for index, item in enumerate(value)
            ]
        if value_type in SCALAR_TYPES or is_enum_or_uuid(value_type):
            return value
        if value_type in TOP_LEVEL_ONLY_TYPES:
            raise TypeError(f"{value_type.__name__} cannot be stored within other values. Fix: return text instead")
        name, data = self._encode_with_type_name(value, keeps_nan=keeps_nan)
        typed_parts.append([name, *path])
        return from_json(data)

    def _decode(self, data: bytes | None, is_state: bool = False) -> Any:
        """Decode what `_encode` has made: JSON, with an optional line before it and optional white space after it.

        The line `@[[type name, *path], …]` lists the objects that JSON does not have. The white space says where
        tuples, enums and UUIDs were; enums and UUIDs are only restored with `is_state`. Raises ChangedClass if a stored
        object does not fit its class any more.
        """
        restore_named = self._restore_enum_or_uuid if is_state else _keep_as_stored
        if data is None or data[:1] != b"@":
            value = decode_json(data)
            if data and data[-1] in BLANKS:
                return apply_trailing_shape(value, data, restore_named)
            return value
        type_line, _, body = data.partition(b"\n")
        typed_parts = orjson.loads(type_line[1:])
        if typed_parts and len(typed_parts[0]) == 1:  # a name without a path: the whole value has this type
            [type_name] = typed_parts[0]
            return self._find_serde(type_name, fallback=JSON).decode(body)
        value = from_json(body)
        for type_name, *path, last_step in typed_parts:
            parent = value
            for step in path:
                parent = parent[step]
            serde = self._find_serde(type_name, fallback=JSON)
            parent[last_step] = serde.decode(to_json(parent[last_step]))
        return apply_trailing_shape(value, body, restore_named)

    def _get_enum_or_uuid_name(self, value_type: type) -> str:
        """Return the name under which an enum class or UUID is noted in stored state, or "" if it is not noted.

        The result is "" for all other types. It is also "" for an enum that the app does not know, which could not be
        restored. That case logs a warning.
        """
        if not is_enum_or_uuid(value_type):
            return ""
        name = value_type.__qualname__
        if self._get_known_types().get(name) is value_type:
            return name
        TYPE_NOT_RESTORED.about(name=name).remind()
        return ""

    def _restore_enum_or_uuid(self, name: str, value: Any) -> Any:
        """Convert a stored string or number to the enum or UUID type `name`.

        If the app does not know this type, return the value unchanged, and log a warning. An app without stream
        functions gets no warning: it only queries the stores of another app, and need not know its types.
        """
        if name in self._get_known_types():
            return self._find_serde(name, JSON).decode(to_json(value))
        if self._functions:
            TYPE_NOT_KNOWN.about(name=name).remind()
        return value

    # --- keys ----------------------------------------------------------------------------------------------------

    def _encode_key(self, key: Any) -> bytes | None:
        """Encode a key. A string is stored as it is, and a key of another type as `<TYPE_PREFIX><type name>:<data>`."""
        if type(key) is str:
            return key.encode()
        if key is None or isinstance(key, str | bytes):
            return TEXT.encode(key)
        name, data = self._encode_with_type_name(key, NOT_A_KEY)
        return b"%b%b:%b" % (TYPE_PREFIX, name.encode(), data)

    def _decode_key(self, data: bytes | None) -> Any:
        """Decode a key: by the type that is named after `TYPE_PREFIX`, and otherwise as a string."""
        if data is None:
            return None
        if not data.startswith(TYPE_PREFIX):
            return data.decode(errors="backslashreplace")  # a stored key without a type can be any bytes
        name, _, key = data.removeprefix(TYPE_PREFIX).partition(b":")
        return self._find_serde(name.decode(), TEXT).decode(key)

    # --- types ---------------------------------------------------------------------------------------------------

    def _encode_with_type_name(
        self, value: Any, rejection: str = NOT_JSON, *, keeps_nan: bool = False
    ) -> tuple[str, bytes]:
        """Return the name of a value's type, and the value encoded as in a topic of this type.

        Raises TypeError if the app does not know the type, or knows another one by its name. `rejection` is what the
        error says about a type that is not for data at all.
        """
        value_type = type(value)
        name = value_type.__qualname__
        known_type = self._get_known_types().get(name)
        if known_type is None and not is_data_class(value_type):
            raise TypeError(f"{name} {rejection}")
        if known_type is None:
            raise TypeError(
                f"{name} cannot be stored, because the app does not know this type. Fix: return it from a function with"
                f" the annotation `-> {name}`"
            )
        if known_type is not value_type:
            raise TypeError(f"the app has two types with the name {name}. Fix: rename one of them")
        serde = self._get_serde(value_type)
        data = encode_keeping_nan(serde, value) if keeps_nan else serde.encode(value)
        return name, data or b""

    def _find_serde(self, name: str, fallback: Serde) -> Serde:
        """Return the serde that decodes stored objects of the type `name`, and checks that they still fit it.

        Raises ChangedClass if the app does not know the type. But an app without stream functions only queries the
        stores of another app, and need not know its types. So it gets the serde `fallback` instead.
        """
        known_type = self._get_known_types().get(name)
        if known_type is not None:
            if known_type not in self._checked_serdes:
                self._checked_serdes[known_type] = add_class_check(self._get_serde(known_type), name)
            return self._checked_serdes[known_type]
        if not self._functions:
            return fallback
        raise ChangedClass(
            f"A stored value has the type {name}, which the app does not know any more",
            "use it in the annotation of a function",
        )

    def get_field_orders(self) -> dict[str, list[str]]:
        """Return the field names, in order, of each known class whose objects are stored as JSON lists.

        These are named tuples, and msgspec structs with `array_like`. Only the position identifies their stored fields.
        """
        field_orders = {}
        for name, cls in self._get_known_types().items():
            if cls in ALWAYS_KNOWN_TYPES:
                continue
            msgspec_config = getattr(cls, "__struct_config__", None)
            if issubclass(cls, tuple) or getattr(msgspec_config, "array_like", False):
                field_orders[name] = [*getattr(cls, "_fields", ()), *getattr(cls, "__struct_fields__", ())]
        return field_orders

    def _get_serde(self, value_type: type) -> Serde:
        return make_windowed_serde(self.key) if value_type is WindowedKey else self._serializer(value_type)

    def _get_known_types(self) -> dict[str, type]:
        """Return the known types by name, and collect them first if necessary.

        They are collected late, because a function may name a class that is defined after it.
        """
        if self._types_by_name:
            return self._types_by_name
        candidates = list(self._declared)
        for function in self._functions:
            candidates += find_referenced_objects(function)
        for candidate in candidates:  # the loop appends type arguments and the types of fields
            candidates += get_args(candidate)
            is_new_class = isinstance(candidate, type) and candidate.__qualname__ not in self._types_by_name
            if is_new_class and (candidate in ALWAYS_KNOWN_TYPES or is_data_class(candidate)):
                self._types_by_name[candidate.__qualname__] = candidate
                candidates += get_annotated_types(candidate)
        return self._types_by_name


def _keep_as_stored(name: str, value: Any) -> Any:
    """Return the stored string or number of an enum or UUID, without converting it to the type `name`."""
    return value


def is_enum_or_uuid(value_type: Any) -> bool:
    """Return whether this is an enum or UUID class.

    Such values are stored as JSON strings or numbers.
    """
    return isinstance(value_type, type) and issubclass(value_type, (UUID, Enum))


def is_data_class(cls: type) -> bool:
    """Return whether this is a dataclass, pydantic model, enum, msgspec struct or named tuple.

    Other classes, such as a table of a database, are not stored.
    """
    return (
        dataclasses.is_dataclass(cls)
        or issubclass(cls, (BaseModel, Enum))
        or hasattr(cls, "__struct_fields__")
        or (issubclass(cls, tuple) and hasattr(cls, "_fields"))
    )


def get_annotated_types(annotated: Any, name: str | None = None) -> list[Any]:
    """Return the types in all annotations of a function or class.

    With `name`, return only that annotation, or its arguments if it has some: `A | B` gives A and B.
    """
    try:
        annotations = {field: resolve_aliases(hint) for field, hint in get_type_hints(annotated).items()}
    except Exception:  # for example, a name that is only imported for type checkers
        if not isinstance(annotated, type | FunctionType | MethodType):
            return []
        signature = resolve_signature(annotated)
        annotations = {parameter.name: parameter.annotation for parameter in signature.parameters.values()}
        annotations["return"] = signature.return_annotation
    if name is None:
        return list(annotations.values())
    annotation = annotations.get(name)
    return list(get_args(annotation)) or [annotation]


def find_referenced_objects(function: Any) -> Iterator[Any]:
    """Yield a function and all objects that it refers to, in its annotations and in its code.

    The caller picks the classes among them. For a referenced object that is not a class, such as a helper function, the
    types in its annotations are yielded, too.
    """
    while isinstance(function, partial):
        function = function.func
    yield from (function, getattr(function, "__self__", None), *get_annotated_types(function))
    code = getattr(function, "__code__", None)
    if code is None:
        return
    names = list(find_names_in_code(code))
    scope = dict(getattr(function, "__globals__", {}))
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        try:
            scope[name] = cell.cell_contents
        except ValueError:  # not defined yet
            continue
    referenced = [scope[name] for name in names if name in scope]
    modules = [item for item in referenced if isinstance(item, ModuleType)]
    for module in modules:  # for `module.Class`, the code has both names
        referenced += [vars(module)[name] for name in names if name in vars(module)]
    for item in referenced:
        with contextlib.suppress(TypeError):  # an alias of types that only type checkers know
            yield resolve_aliases(item)
        if not isinstance(item, type):
            yield from get_annotated_types(item)


def find_names_in_code(code: CodeType) -> Iterator[str]:
    """Yield the global, attribute and closure names in some code, and in functions and comprehensions within it."""
    yield from (*code.co_names, *code.co_freevars)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from find_names_in_code(constant)
