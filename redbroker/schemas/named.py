"""Plain values that keep the name of their type: that of a class, an Avro record or enum, or a Protobuf message."""

from __future__ import annotations

from typing import Any

__all__ = ["Named", "NamedFields", "NamedSymbol", "named"]


class Named:
    """`others`: the names of the other types that the schema allows in its place."""

    name: str
    others: frozenset[str]


class NamedFields(Named, dict[str, Any]):
    """A record."""


class NamedSymbol(Named, str):
    """The value of an enum."""


def named(value: Any, name: str, others: frozenset[str] = frozenset()) -> Any:
    """A dict or a str with a name. Other values are returned as they are."""
    if not isinstance(value, dict | str):
        return value
    found = NamedFields(value) if isinstance(value, dict) else NamedSymbol(value)
    found.name, found.others = name, others
    return found
