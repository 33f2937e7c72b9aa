"""Writes the arguments and attributes of an answer, and reads them with their types.

An instance keeps its class if the exception's own annotations name that class: those of its attributes, or those of its
`__init__`. Other enums arrive as their value, and other dataclasses and models as dicts.
"""

import contextlib
import dataclasses
import functools
import json
from collections import Counter
from collections.abc import Callable, Iterator
from enum import Enum
from typing import Any, NamedTuple, get_args, get_origin

from pydantic import BaseModel
from pydantic_core import to_json

from redbroker.base.callables import resolve_fields, resolve_signature
from redbroker.base.differences import get_parts
from redbroker.base.type_aliases import resolve_aliases
from redbroker.features.jobs.app.values.tagged_json import RefusedValue, TagWriter, read_tagged
from redbroker.features.jobs.app.values.value_codec import create_instance


class Field(NamedTuple):
    """One argument or attribute, as plain and as tagged JSON."""

    plain: Any
    tagged: Any

    @property
    def needs_tags(self) -> bool:
        """Whether plain JSON changes the value."""
        return bool(self.tagged != self.plain)


class FieldWriter(TagWriter):
    """Also names the classes of structs and named tuples, because no annotation converts a field after it is read."""

    def _write_container(self, value: Any, path: tuple[Any, ...]) -> Any:
        if type(value) not in self._classes:
            return super()._write_container(value, path)
        content = tuple(value) if isinstance(value, tuple) else get_parts(value)
        return {"$class": [type(value).__name__, self.write(content, path)]}


class FieldCodec:
    """Converts the fields of one class of exceptions."""

    def __init__(self, error_class: type[Exception]) -> None:
        classes = _find_classes(error_class)
        name_counts = Counter(cls.__name__ for cls in classes)
        classes = [cls for cls in classes if name_counts[cls.__name__] == 1]  # a reader knows them only by name
        self._writer = FieldWriter(classes, allows_others=True)
        self._factories = {cls.__name__: functools.partial(_create, cls) for cls in classes}

    def write(self, value: Any) -> Field:
        """Return both forms of a value. Raises ValueError if it has neither."""
        try:
            tagged = self._writer.write(value, ("value",))
        except RefusedValue:  # such as a secret of pydantic, which plain JSON masks
            plain = _write_plain(value)
            return Field(plain, plain)
        try:
            return Field(_write_plain(value), tagged)
        except ValueError:  # such as bytes that are no UTF-8
            return Field(None, tagged)

    def read(self, plain: dict[str, Any], tagged: dict[str, Any]) -> dict[str, Any]:
        """Return the values by name. One that does not fit this version of its class stays plain JSON."""
        values = dict(plain)
        for name, data in tagged.items():
            with contextlib.suppress(Exception):
                values[name] = read_tagged(data, self._factories)
        return values


get_field_codec: Callable[[Any], FieldCodec] = functools.lru_cache(maxsize=256)(FieldCodec)


def _write_plain(value: Any) -> Any:
    return json.loads(to_json(value, inf_nan_mode="null"))


def _create(cls: Any, content: Any) -> Any:
    """Return the instance that `FieldWriter` has written as `content`."""
    if hasattr(cls, "__struct_fields__"):
        return cls(**content)
    return cls(*content) if issubclass(cls, tuple) else create_instance(cls, content)


def _find_classes(error_class: type[Exception]) -> list[type]:
    """Return the classes of data that the annotations of an exception name, and those that their fields name."""
    classes: list[type] = []
    annotations = list(_iterate_annotations(error_class))
    for annotation in annotations:  # the loop appends type arguments and the types of fields
        annotations += get_args(annotation)
        cls: Any = type(annotation) if isinstance(annotation, Enum) else get_origin(annotation) or annotation
        if not _is_class_of_data(cls) or cls in classes:
            continue
        classes.append(cls)
        if issubclass(cls, BaseModel):
            annotations += [resolve_aliases(field.annotation) for field in cls.model_fields.values()]
        else:
            annotations += resolve_fields(cls).values()
    return classes


def _iterate_annotations(error_class: type[Exception]) -> Iterator[Any]:
    """Yield the annotations of the attributes of an exception, and those of each `__init__` that it has or inherits."""
    yield from resolve_fields(error_class).values()
    for base in error_class.__mro__:
        if constructor := vars(base).get("__init__"):
            yield from (parameter.annotation for parameter in resolve_signature(constructor).parameters.values())


def _is_class_of_data(cls: Any) -> bool:
    """Return whether this is an enum, a model, a dataclass, a struct of msgspec or a named tuple."""
    if not isinstance(cls, type):
        return False
    is_named_tuple = issubclass(cls, tuple) and hasattr(cls, "_fields")
    is_struct = hasattr(cls, "__struct_fields__")
    return issubclass(cls, Enum | BaseModel) or dataclasses.is_dataclass(cls) or is_struct or is_named_tuple
