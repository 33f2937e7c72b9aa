"""Copies what a function could change in a key or value.

Unlike `deepcopy`, this never fails, and keeps objects that are compared by identity, such as a sentinel or a client.
It is also several times faster for decoded JSON.
"""

from collections.abc import Sequence
from copy import copy, deepcopy
from dataclasses import fields, is_dataclass
from datetime import date, datetime
from decimal import Decimal
from typing import Any

from pydantic import BaseModel

ATOMS = frozenset((int, float, str, bool, bytes, type(None), date, datetime, Decimal))


def copy_column(column: Sequence[Any]) -> Sequence[Any]:
    """Apply `copy_data` to each item."""
    if ATOMS.issuperset(map(type, column)):
        return column
    return list(map(copy_data, column))


def copy_data(value: Any) -> Any:
    """Return an equal value that shares only those parts with `value` that are immutable, or cannot be copied."""
    if type(value) in ATOMS:
        return value
    try:
        return _copy(value)
    except RecursionError:  # it contains itself
        return value


def _copy(value: Any) -> Any:
    kind = type(value)
    if kind is dict:
        return _replace_items(value.copy())
    if kind is list:
        return [item if type(item) in ATOMS else _copy(item) for item in value]
    try:
        return _copy_object(value)
    except RecursionError:
        raise
    except Exception:  # its class decides how it refuses
        return value


def _replace_items(items: dict[Any, Any]) -> dict[Any, Any]:
    """Replace the values of a dict by copies, and return it."""
    for name, item in items.items():
        if type(item) not in ATOMS:
            items[name] = _copy(item)
    return items


def _copy_object(value: Any) -> Any:
    """Copy anything but a plain dict or list. Raises what its class raises."""
    kind: Any = type(value)
    if isinstance(value, tuple):
        if ATOMS.issuperset(map(type, value)) or getattr(value, "__dict__", None):  # a copy would lack its attributes
            return value
        return tuple.__new__(kind, map(_copy, value))
    if kind.__eq__ is object.__eq__ or _is_immutable(value):
        return value
    if isinstance(value, BaseModel):
        model = value.__copy__()
        _replace_items(model.__dict__)
        _replace_items(model.model_extra or {})
        return model
    if is_dataclass(kind):
        instance = copy(value)
        for field in fields(kind):
            item = getattr(value, field.name, None)
            if type(item) not in ATOMS:
                object.__setattr__(instance, field.name, _copy(item))  # also if it is frozen
        return instance
    if isinstance(value, dict):
        return _replace_items(copy(value))
    return deepcopy(value)


def _is_immutable(value: Any) -> bool:
    """Return whether an object has a hash, and does not declare that its fields can be assigned."""
    if value.__hash__ is None:
        return False
    if isinstance(value, BaseModel) and not value.model_config.get("frozen"):
        return False
    if hasattr(value, "__dataclass_params__") and not value.__dataclass_params__.frozen:
        return False
    try:
        hash(value)
    except TypeError:  # it is frozen, but one of its fields is not
        return False
    return True
