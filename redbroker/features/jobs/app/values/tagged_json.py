"""JSON with tags for the types that it lacks. It stores arguments and results that plain JSON would change.

    {"day": date(2026, 5, 1), "size": (1, 2)}  ─►  {"day": {"$date": "2026-05-01"}, "size": {"$tuple": [1, 2]}}

A tag is the only key of its object, and begins with `$`. A reader imports nothing: it creates only the types of this
module, and the classes that its own annotation names.
"""

import base64
import dataclasses
import ipaddress
import math
import numbers
import sys
from collections import deque
from collections.abc import Callable, Collection, Mapping, MappingView
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any, NamedTuple
from uuid import UUID

from pydantic import BaseModel

from redbroker.base.differences import get_parts, list_form_values

DEPTH_MAX = 60
"""A level can need three levels of JSON, of which a reader accepts 200."""
MICROSECOND = timedelta(microseconds=1)


class RefusedValue(Exception):
    """A value cannot be stored. The message names the part and the fix, but not the value, which may be secret."""


class Scalar(NamedTuple):
    """How the instances of some classes are written to JSON, and read from it."""

    classes: Any
    write: Callable[[Any], Any]
    read: Callable[[Any], Any]


SCALARS = {  # a subclass comes before its base
    "$uuid": Scalar(UUID, str, UUID),
    "$datetime": Scalar(datetime, lambda value: value.isoformat(), datetime.fromisoformat),
    "$date": Scalar(date, date.isoformat, date.fromisoformat),
    "$time": Scalar(time, time.isoformat, time.fromisoformat),
    "$microseconds": Scalar(timedelta, lambda value: value // MICROSECOND, lambda count: count * MICROSECOND),
    "$decimal": Scalar(Decimal, str, Decimal),
    "$float": Scalar(float, float.__repr__, float),
    "$bytes": Scalar(
        bytes | bytearray | memoryview,
        lambda value: base64.b64encode(bytes(value)).decode(),
        lambda encoded: base64.b64decode(encoded, validate=True),
    ),
    "$path": Scalar(Path, str, Path),
    "$posix_path": Scalar(PurePosixPath, str, PurePosixPath),
    "$windows_path": Scalar(PureWindowsPath, str, PureWindowsPath),
    "$ip_interface": Scalar(ipaddress.IPv4Interface | ipaddress.IPv6Interface, str, ipaddress.ip_interface),
    "$ip_address": Scalar(ipaddress.IPv4Address | ipaddress.IPv6Address, str, ipaddress.ip_address),
    "$ip_network": Scalar(ipaddress.IPv4Network | ipaddress.IPv6Network, str, ipaddress.ip_network),
}
COLLECTIONS: dict[str, Any] = {"$tuple": tuple, "$set": set, "$frozenset": frozenset, "$deque": deque}


class TagWriter:
    """Converts a value to tagged JSON.

    classes            the enums, dataclasses and models that the reader can create
    allows_others      whether an instance of another such class is written without its class. Otherwise it is refused
    forms_have_lists   whether a form, such as `request.POST`, gets a list for each key, instead of `form[key]`
    """

    def __init__(self, classes: Collection[type], *, allows_others: bool, forms_have_lists: bool = False) -> None:
        self._classes = classes
        self._allows_others = allows_others
        self._forms_have_lists = forms_have_lists

    def write(self, value: Any, path: tuple[Any, ...]) -> Any:
        """Return a value as dicts, lists and scalars of JSON. Raises RefusedValue, which names the part by `path`."""
        if value is None or type(value) in (int, bool):
            return value
        if len(path) > DEPTH_MAX:
            raise RefusedValue(
                f"{path[0]} contains itself, or has more than {DEPTH_MAX} levels. Fix: use a flat list, with ids for"
                " the links."
            )
        if isinstance(value, Enum | BaseModel) or dataclasses.is_dataclass(type(value)):
            return self._write_instance(value, path)
        # The class of a lazy string, such as Django's `gettext_lazy`, has the methods of `str`.
        if hasattr(type(value), "casefold") or is_instance_of_loaded(value, "pydantic.networks", "AnyUrl"):
            return write_string(value, path)
        if isinstance(value, numbers.Integral) and hasattr(value, "__index__"):  # a duration of numpy lacks it
            return int(value)
        if isinstance(value, float) and math.isfinite(value):
            return float(value)
        for tag, scalar in SCALARS.items():
            if isinstance(value, scalar.classes):
                return {tag: scalar.write(value)}
        return self._write_container(value, path)

    def _write_container(self, value: Any, path: tuple[Any, ...]) -> Any:
        """Write a mapping, a collection or a struct of msgspec. Raises RefusedValue for anything else."""
        if isinstance(value, Mapping):
            return self._write_mapping(value, path)
        if isinstance(value, list | range | MappingView):
            return self._write_items(value, path)
        for tag, cls in COLLECTIONS.items():
            if isinstance(value, cls):
                return {tag: self._write_items(value, path)}
        if hasattr(type(value), "__struct_fields__"):
            import msgspec

            self._check_other_class(value, path)
            kept_types = (bytes, datetime, date, time, timedelta, UUID, Decimal)
            return self.write(msgspec.to_builtins(value, builtin_types=kept_types), path)
        raise RefusedValue(f"{describe_part(value, path)}, which cannot be stored. Fix: {choose_advice(value)}.")

    def _write_items(self, value: Any, path: tuple[Any, ...]) -> list[Any]:
        items = [self.write(item, (*path, index)) for index, item in enumerate(value)]
        if isinstance(value, set | frozenset):
            items.sort(key=repr)  # so that equal sets are written alike
        return items

    def _write_mapping(self, value: Mapping[Any, Any], path: tuple[Any, ...]) -> Any:
        """Write a mapping as an object if that can have its keys and does not look like a tag, and else as pairs."""
        pairs = []
        for key in dict.fromkeys(value):  # a form can list a key twice
            item_path = (*path, key)
            values = list_form_values(value, key) if self._forms_have_lists else None
            item = value[key] if values is None else values
            pairs.append([self.write(key, item_path), self.write(item, item_path)])
        by_name = {key: item for key, item in pairs if isinstance(key, str)}
        if len(by_name) == len(pairs) and not is_tagged(by_name):
            return by_name
        return {"$dict": pairs}

    def _write_instance(self, value: Any, path: tuple[Any, ...]) -> Any:
        """Write the value of an enum, or the fields of a dataclass or a model. Name the class if the reader has it."""
        if isinstance(value, Enum):
            content = value.value
        elif isinstance(value, BaseModel) and type(value) not in self._classes:
            content = value.model_dump(by_alias=True, warnings=False)
        elif is_instance_of_loaded(value, "pydantic.root_model", "RootModel"):
            content = value.root
        else:
            content = get_parts(value)
        if type(value) in self._classes:
            return {"$class": [type(value).__name__, self.write(content, path)]}
        if not isinstance(value, str | int):  # such an enum is equal to its value
            self._check_other_class(value, path)
        return self.write(content, path)

    def _check_other_class(self, value: Any, path: tuple[Any, ...]) -> None:
        if not self._allows_others:
            raise build_unnamed_class_error(value, path)


def read_tagged(data: Any, factories: Mapping[str, Callable[[Any], Any]]) -> Any:
    """Return the value that `TagWriter` has written. Malformed data can raise any exception.

    `factories` create instances by the name of their class. Without a factory, an instance remains its value or fields.
    """
    if isinstance(data, list):
        return [read_tagged(item, factories) for item in data]
    if not isinstance(data, dict):
        return data
    if not is_tagged(data):
        return {key: read_tagged(item, factories) for key, item in data.items()}
    [(tag, content)] = data.items()
    if tag in SCALARS:
        return SCALARS[tag].read(content)
    items = read_tagged(content, factories)
    if tag == "$dict":
        return dict(items)
    if tag == "$class":
        name, fields = items
        return factories[name](fields) if name in factories else fields
    return COLLECTIONS[tag](items)


def is_tagged(data: dict[str, Any]) -> bool:
    """Return whether an object of JSON is a tag with its content."""
    return len(data) == 1 and next(iter(data)).startswith("$")


def is_instance_of_loaded(value: Any, module_name: str, class_name: str) -> bool:
    """Return whether a value has a class, without importing it: a program that has such a value has done that."""
    module = sys.modules.get(module_name)
    return isinstance(value, getattr(module, class_name, ()))


def write_string(value: Any, path: tuple[Any, ...]) -> str:
    """Return a string, or what stands for one, as a plain `str`. Raises RefusedValue if UTF-8 cannot encode it."""
    string = value if isinstance(value, str) else str(value)
    try:
        return str.encode(string).decode()
    except UnicodeError:
        raise RefusedValue(
            f'{describe_part(value, path)}, but not valid Unicode. Fix: use value.encode(errors="replace").decode().'
        ) from None


def describe_part(value: Any, path: tuple[Any, ...]) -> str:
    """Return the start of a message, such as `rows.0.owner is of type User`."""
    return f"{'.'.join(map(str, path))} is of type {type(value).__name__}"


def build_unnamed_class_error(value: Any, path: tuple[Any, ...]) -> RefusedValue:
    """Return the error for an instance whose class the reader would not know."""
    fix = (
        "annotate it with this class. Define or import the class at the top level of the module, not under"
        " TYPE_CHECKING"
    )
    if isinstance(value, BaseModel) and getattr(type(value), "__parameters__", None):
        generic = f"{type(value).__name__}[X]"
        fix = f"if the annotation is {generic}, create the value as {generic}(…). Otherwise, {fix}"
    return RefusedValue(f"{describe_part(value, path)}, which its annotation does not name. Fix: {fix}.")


def choose_advice(value: Any) -> str:
    """Return what to use instead of a value that cannot be stored."""
    for method in "get_secret_value", "tolist", "read":  # a secret of pydantic, a value of numpy, a file
        if hasattr(value, method):
            return f"use value.{method}()"
    if hasattr(value.__class__, "__iter__"):  # a generator, or a QuerySet
        return "use list(value)"
    return "use its id, str(value), or a dict with the fields that you need"
