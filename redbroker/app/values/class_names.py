"""Chooses the class in a union by the name of its record. Pydantic would choose the first one whose fields fit."""

from __future__ import annotations

import copy
import dataclasses
import functools
from collections import deque
from collections.abc import Callable, Iterator
from enum import Enum
from typing import Any

from pydantic import BaseModel, TypeAdapter

from redbroker.client.serializers import BOTH_NAMES
from redbroker.schemas.declared import Declared
from redbroker.schemas.named import Named, NamedFields, named


class ClassNames:
    """Converts plain values with names to a type."""

    def __init__(self, adapter: TypeAdapter[Any]) -> None:
        self._adapter = adapter
        parts = list(_dicts(adapter.core_schema))
        self.has_classes = any(map(_is_class, parts))
        by_ref = {each["ref"]: each for each in parts if isinstance(each.get("ref"), str)}
        self.declared = Declared([adapter.core_schema], by_ref)
        self._unions = [
            {
                found["cls"]
                for choice in _dicts(each["choices"], _is_class)
                for found in _dicts(by_ref.get(choice.get("schema_ref", ""), choice), _is_class)
                if _is_class(found)
            }
            for each in parts
            if each.get("type") == "union"
        ]

    def typed(self, plain: Any, adapter: TypeAdapter[Any] | None = None) -> Any:
        """Raises ValueError if the plain value does not fit, or would get the class of another record."""
        value = _validated(adapter or self._adapter, plain)
        corrected = _mapped(value, plain, self._corrected)
        return value if corrected is plain else _validated(adapter or self._adapter, corrected)

    def _corrected(self, value: Any, plain: Any) -> Any:
        """The plain value if its class is right, or else an instance of the right one."""
        kind = type(value)
        if not isinstance(plain, Named) or kind.__name__ == plain.name:
            return plain
        rivals = {each for union in self._unions if kind in union for each in union} - {kind}
        if right := next((each for each in rivals if each.__name__ == plain.name), None):
            return self.typed(plain, _adapter_of(right))
        if kind.__name__ in plain.others or any(_fits(each, plain, kind) for each in rivals):
            raise ValueError(
                f"it has a {plain.name}, which would be read as {kind.__name__}. Fix: add a class with the name"
                f" {plain.name} to the type"
            )
        return plain


def with_names(value: Any, plain: Any) -> Any:
    """The plain form of a value, in which each part has the name of its class."""
    return _mapped(value, plain, _with_name)


def _with_name(value: Any, plain: Any) -> Any:
    kind: type = type(value)
    if isinstance(found := named(plain, kind.__name__), NamedFields):
        found.is_tagged = _is_tagged(kind)
    return found


@functools.lru_cache(1_024)
def _is_tagged(kind: Any) -> bool:
    """Whether a class has the tag of msgspec, or a field that is a `Literal`."""
    if config := getattr(kind, "__struct_config__", None):
        return config.tag is not None
    fields = getattr(kind, "__pydantic_fields__", None)
    types = (
        [each.type for each in dataclasses.fields(kind)]
        if fields is None
        else [one.annotation for one in fields.values()]
    )
    return any(str(each).removeprefix("typing.").startswith("Literal[") for each in types)


def _mapped(value: Any, plain: Any, change: Callable[[Any, Any], Any]) -> Any:
    """A plain value with `change(instance, its plain form)` for each instance in `value`; the same if none changes."""
    if not isinstance(plain, dict | list):
        return change(value, plain) if isinstance(value, Enum) else plain
    pairs: Any = ()
    if isinstance(value, BaseModel) or dataclasses.is_dataclass(value) or hasattr(value, "__struct_fields__"):
        if getattr(value, "__pydantic_root_model__", False):
            return _mapped(getattr(value, "root", None), plain, change)
        plain = change(value, plain)
        if not isinstance(plain, dict):
            return plain
        kind: type = type(value)
        pairs = [(key, getattr(value, name, None)) for key, name in _names_of(kind).items() if key in plain]
    elif isinstance(value, set | frozenset):  # it has no order, so any instance may have come from any part
        pairs = [
            (at, next((one for one in value if type(one).__name__ != each.name), None))
            for at, each in enumerate(plain)
            if isinstance(each, Named)
        ]
    elif isinstance(value, dict | list | tuple | deque) and len(value) == len(plain):
        pairs = zip(
            plain if isinstance(plain, dict) else range(len(plain)),
            value.values() if isinstance(value, dict) else value,
            strict=True,
        )
    changed = plain
    for key, each in pairs:
        if (part := _mapped(each, plain[key], change)) is not plain[key]:
            if changed is plain:
                changed = copy.copy(plain)
            changed[key] = part
    return changed


@functools.lru_cache(1_024)
def _names_of(kind: Any) -> dict[str, str]:
    """The names of the fields of a class, by each key that they can have in its plain form."""
    if hasattr(kind, "__struct_fields__"):
        return dict(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))
    if (fields := getattr(kind, "__pydantic_fields__", None)) is None:
        return {each.name: each.name for each in dataclasses.fields(kind)}
    keys = ((key, name) for name, each in fields.items() for key in (each.serialization_alias, each.validation_alias))
    return {name: name for name in fields} | {key: name for key, name in keys if isinstance(key, str)}


def _fits(rival: type, plain: Any, chosen: type) -> bool:
    """Whether another class is as good for a plain value as the chosen one."""
    try:
        _validated(_adapter_of(rival), plain)
    except ValueError:
        return False
    if not isinstance(plain, dict):
        return True
    return len(plain.keys() & _names_of(rival)) >= len(plain.keys() & _names_of(chosen))


def _validated(adapter: TypeAdapter[Any], plain: Any) -> Any:
    return adapter.validator.validate_python(plain, strict=False, **BOTH_NAMES)


def _is_class(schema: dict[str, Any]) -> bool:
    return schema.get("type") in ("model", "dataclass", "enum")


def _dicts(schema: Any, is_last: Callable[[dict[str, Any]], bool] = lambda _: False) -> Iterator[dict[str, Any]]:
    """The parts of a schema of pydantic, but not those within the `is_last` ones."""
    if isinstance(schema, dict):
        yield schema
        schema = [] if is_last(schema) else list(schema.values())
    for each in schema if isinstance(schema, list | tuple) else ():
        yield from _dicts(each, is_last)


_adapter_of: Callable[[type], TypeAdapter[Any]] = functools.lru_cache(1_024)(TypeAdapter)
