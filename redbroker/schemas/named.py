"""Plain values that keep the name of their type: that of a class, an Avro record or enum, or a Protobuf message."""

from __future__ import annotations

from typing import Any

TAGS = ("kind", "type", "event_type", "tag")


class Named:
    """A value that carries the `name` of its type. `others` names the other types that the schema allows there."""

    name: str
    others: frozenset[str]


class NamedFields(Named, dict[str, Any]):
    """The fields of a record, with the name of its type. `is_tagged`: one of the fields identifies its class."""

    is_tagged = False


class Branch(dict[str, Any]):
    """A decoded record whose fields do not show its branch of a union.

    `origin` is the full name of the branch, and the tags that the record had when it was read.
    """

    origin: tuple[str, list[str]]


class NamedSymbol(Named, str):
    """The value of an enum."""


def attach_name(value: Any, name: str, others: frozenset[str] = frozenset()) -> Any:
    """Return a copy of a dict or string that carries the name of its type. Other values are returned unchanged."""
    if not isinstance(value, dict | str):
        return value
    named_value = NamedFields(value) if isinstance(value, dict) else NamedSymbol(value)
    named_value.name = name
    named_value.others = others
    return named_value


def copy_branch_origin(source: Any, value: Any) -> Any:
    """Return `value`, a dict made from `source`, so that it remembers the same branch of a union, if `source` does."""
    if type(source) is Branch and type(value) is dict:
        value = Branch(value)
        value.origin = source.origin
    return value


def list_tags(value: Any) -> list[str]:
    """Return the strings in those fields of a dict that usually name the type of a record, such as "kind"."""
    return [value[key] for key in TAGS if isinstance(value.get(key), str)]
