"""Plain values that keep the name of their type: that of a class, an Avro record or enum, or a Protobuf message."""

from __future__ import annotations

from typing import Any

TAGS = ("kind", "type", "event_type", "tag")


class Named:
    """`others`: the names of the other types that the schema allows in its place."""

    name: str
    others: frozenset[str]


class NamedFields(Named, dict[str, Any]):
    """A record. `is_tagged`: a field shows its class."""

    is_tagged = False


class Branch(dict[str, Any]):
    """A record that was read, and whose fields do not show its branch. `origin`: its full name, and its tags then."""

    origin: tuple[str, list[str]]


class NamedSymbol(Named, str):
    """The value of an enum."""


def named(value: Any, name: str, others: frozenset[str] = frozenset()) -> Any:
    """A dict or a str with a name. Other values are returned as they are."""
    if not isinstance(value, dict | str):
        return value
    found = NamedFields(value) if isinstance(value, dict) else NamedSymbol(value)
    found.name = name
    found.others = others
    return found


def like(source: Any, value: Any) -> Any:
    """A copy of a dict keeps its branch."""
    if type(source) is Branch and type(value) is dict:
        value = Branch(value)
        value.origin = source.origin
    return value


def tags_of(value: Any) -> list[str]:
    """The texts in the fields that usually name the type of a record."""
    return [value[key] for key in TAGS if isinstance(value.get(key), str)]
