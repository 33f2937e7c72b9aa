"""Chooses the class in a union by the name of its record. Pydantic would choose the first one whose fields fit."""

import copy
import dataclasses
import functools
from collections import deque
from collections.abc import Callable
from enum import Enum
from typing import Any

from pydantic import BaseModel, TypeAdapter

from redbroker.app.values.json_schemas import walk_schema
from redbroker.client.serializers import BY_ALIAS_OR_NAME
from redbroker.features.schemas.declared import Declared
from redbroker.features.schemas.named import Named, NamedFields, attach_name


class ClassNames:
    """Converts plain values to a type, and chooses among the classes of a union by the names in the schema.

    A plain value consists of dicts, lists and scalars. A `Named` one also has the name of its Avro or Protobuf record.
    """

    def __init__(self, adapter: TypeAdapter[Any]) -> None:
        self._adapter = adapter
        parts = list(walk_schema(adapter.core_schema))
        self.has_classes = any(map(_is_class, parts))
        parts_by_ref = {part["ref"]: part for part in parts if isinstance(part.get("ref"), str)}
        self.declared = Declared([adapter.core_schema], parts_by_ref)
        self._unions = [_find_classes(part, parts_by_ref) for part in parts if part.get("type") == "union"]

    def typed(self, plain: Any, adapter: TypeAdapter[Any] | None = None) -> Any:
        """Convert a plain value to the type, or to that of `adapter`.

        Raises ValueError if it does not fit, or if a part of it would get the class of another record.
        """
        adapter = adapter or self._adapter
        value = _validate(adapter, plain)
        corrected = _map_instances(value, plain, self._correct_class)
        return value if corrected is plain else _validate(adapter, corrected)

    def _correct_class(self, instance: Any, plain: Any) -> Any:
        """Check the class that pydantic has chosen for a decoded record against the record's name in the schema.

        `instance` is what pydantic has made of the decoded data `plain`. If another class of the same union has the
        record's name, return an instance of that class. Otherwise return `plain` unchanged, which accepts the choice.

        Raises ValueError if no class has that name, and the chosen class is named after another record, or another
        class fits equally well.
        """
        chosen = type(instance)
        if not isinstance(plain, Named) or chosen.__name__ == plain.name:
            return plain
        rivals: set[type] = set()
        for union in self._unions:
            if chosen in union:
                rivals |= union - {chosen}
        for rival in rivals:
            if rival.__name__ == plain.name:
                return self.typed(plain, _adapter_of(rival))
        if chosen.__name__ in plain.others or any(_fits(rival, plain, chosen) for rival in rivals):
            raise ValueError(
                f"it has a {plain.name}, which would be read as {chosen.__name__}. Fix: add a class with the name"
                f" {plain.name} to the type"
            )
        return plain


def with_names(value: Any, plain: Any) -> Any:
    """Return `plain`, which is `value` as dicts, lists and scalars, with each instance's class name attached.

    With these names, Avro chooses the right record in a union.
    """
    return _map_instances(value, plain, _with_name)


def _find_classes(union: dict[str, Any], parts_by_ref: dict[str, dict[str, Any]]) -> set[type]:
    """Return the classes among which a union of a pydantic schema chooses, also those behind references."""
    classes = set()
    for choice in walk_schema(union["choices"], stop_at=_is_class):
        resolved = parts_by_ref.get(choice.get("schema_ref", ""), choice)
        for part in walk_schema(resolved, stop_at=_is_class):
            if _is_class(part):
                classes.add(part["cls"])
    return classes


def _with_name(instance: Any, plain: Any) -> Any:
    """Return the plain form of one instance with the name of its class attached."""
    cls: type = type(instance)
    named_plain = attach_name(plain, cls.__name__)
    if isinstance(named_plain, NamedFields):
        named_plain.is_tagged = _is_tagged(cls)
    return named_plain


@functools.lru_cache(1_024)
def _is_tagged(cls: Any) -> bool:
    """Return whether a class has the tag of msgspec, or a field that is a `Literal`."""
    if config := getattr(cls, "__struct_config__", None):
        return config.tag is not None
    pydantic_fields = getattr(cls, "__pydantic_fields__", None)
    if pydantic_fields is None:
        annotations = [field.type for field in dataclasses.fields(cls)]
    else:
        annotations = [field.annotation for field in pydantic_fields.values()]
    return any(str(annotation).removeprefix("typing.").startswith("Literal[") for annotation in annotations)


def _map_instances(value: Any, plain: Any, change: Callable[[Any, Any], Any]) -> Any:
    """Walk through `value` and its plain form together, and return `plain` with changed parts.

    The part for each enum or instance of a record class is replaced by `change(instance, part)`. Containers are copied
    before a change, so the result is `plain` itself only if nothing has changed. It is one function, because it runs
    for each part of each record.
    """
    if not isinstance(plain, dict | list):
        return change(value, plain) if isinstance(value, Enum) else plain
    children: Any = ()  # pairs of a key or index in `plain`, and the part of `value` that belongs to it
    if isinstance(value, BaseModel) or dataclasses.is_dataclass(value) or hasattr(value, "__struct_fields__"):
        if getattr(value, "__pydantic_root_model__", False):
            return _map_instances(getattr(value, "root", None), plain, change)
        plain = change(value, plain)
        if not isinstance(plain, dict):
            return plain
        cls: type = type(value)
        field_names = _field_names_by_key(cls)
        children = [(key, getattr(value, name, None)) for key, name in field_names.items() if key in plain]
    elif isinstance(value, set | frozenset):
        # A set has no order, so any instance may have come from any part. Assume one whose class has another name.
        children = []
        for index, item in enumerate(plain):
            if isinstance(item, Named):
                mismatches = (member for member in value if type(member).__name__ != item.name)
                children.append((index, next(mismatches, None)))
    elif isinstance(value, dict | list | tuple | deque) and len(value) == len(plain):
        keys = plain if isinstance(plain, dict) else range(len(plain))
        members = value.values() if isinstance(value, dict) else value
        children = zip(keys, members, strict=True)
    changed = plain
    for key, child in children:
        part = _map_instances(child, plain[key], change)
        if part is not plain[key]:
            if changed is plain:
                changed = copy.copy(plain)
            changed[key] = part
    return changed


@functools.lru_cache(1_024)
def _field_names_by_key(cls: Any) -> dict[str, str]:
    """Return the names of the fields of a class, by each key that they can have in its plain form: name or alias."""
    if hasattr(cls, "__struct_fields__"):
        return dict(zip(cls.__struct_encode_fields__, cls.__struct_fields__, strict=True))
    pydantic_fields = getattr(cls, "__pydantic_fields__", None)
    if pydantic_fields is None:
        return {field.name: field.name for field in dataclasses.fields(cls)}
    names = {name: name for name in pydantic_fields}
    for name, field in pydantic_fields.items():
        for alias in (field.serialization_alias, field.validation_alias):
            if isinstance(alias, str):
                names[alias] = name
    return names


def _fits(rival: type, plain: Any, chosen: type) -> bool:
    """Return whether the class `rival` fits decoded data at least as well as the class that pydantic has `chosen`.

    It does if it accepts `plain`, and declares at least as many of its keys as fields.
    """
    try:
        _validate(_adapter_of(rival), plain)
    except ValueError:
        return False
    if not isinstance(plain, dict):
        return True
    return len(plain.keys() & _field_names_by_key(rival)) >= len(plain.keys() & _field_names_by_key(chosen))


def _validate(adapter: TypeAdapter[Any], plain: Any) -> Any:
    return adapter.validator.validate_python(plain, strict=False, **BY_ALIAS_OR_NAME)


def _is_class(schema: dict[str, Any]) -> bool:
    return schema.get("type") in ("model", "dataclass", "enum")


_adapter_of: Callable[[type], TypeAdapter[Any]] = functools.lru_cache(1_024)(TypeAdapter)
