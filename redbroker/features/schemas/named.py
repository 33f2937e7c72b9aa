"""Plain values that keep the name of their type: that of a class, an Avro record or enum, or a Protobuf message."""

from typing import Any

from redbroker.base.types import TAGS


class Named:
    """A dict or string that carries the `name` of its type, so that it can be matched to a class or a union's branch.

    `others` has the names of the other types that the schema allows at the same position.
    """

    name: str
    others: frozenset[str]


class NamedFields(Named, dict[str, Any]):
    """The fields of a record, with the name of its type.

    `is_tagged` is true if they come from a class that identifies itself by a field: a `Literal`, or msgspec's tag.
    """

    is_tagged = False


class Branch(dict[str, Any]):
    """A decoded record that remembers its branch of a union, because its fields would also fit another branch.

    If it is sent again, it gets the same branch. `origin` is the full name of the branch, and the values that the
    record's tag fields (such as "kind" or "type") had when it was read.
    """

    origin: tuple[str, list[str]]


class NamedSymbol(Named, str):
    """The value of an enum."""


def attach_name(value: Any, name: str, others: frozenset[str] = frozenset()) -> Any:
    """Return a copy of a dict or string that carries the name of its type. Other values are returned unchanged.

    `others` has the names of the other types that the schema allows at the value's position.
    """
    if not isinstance(value, dict | str):
        return value
    named_value = NamedFields(value) if isinstance(value, dict) else NamedSymbol(value)
    named_value.name = name
    named_value.others = others
    return named_value


def copy_branch_origin(source: Any, value: Any) -> Any:
    """Return `value`, which was made from `source`, and let it remember the same branch of an Avro union.

    If `source` is a `Branch` and `value` a plain dict, the result is a copy of `value` as a `Branch`. Otherwise it is
    `value` itself.
    """
    if type(source) is Branch and type(value) is dict:
        value = Branch(value)
        value.origin = source.origin
    return value


def list_tags(value: Any) -> list[str]:
    """Return the strings in those fields of a dict that usually name the type of a record, such as "kind"."""
    return [value[key] for key in TAGS if isinstance(value.get(key), str)]
