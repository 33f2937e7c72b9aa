"""A shape: the JSON that a type writes or reads, in a form that another process can compare without the classes.

A shape is a table of nodes. The first is the whole value, and nodes refer to each other by index, so recursive types
need nothing special. It has no default values, because they may be secret.
"""

import dataclasses
import functools
from collections import deque
from dataclasses import dataclass
from typing import Literal

from pydantic import ConfigDict, TypeAdapter, with_config

SHAPE_BYTES_MAX = 65_536
LISTED_FIELDS_MAX = 500

Scalar = bool | int | float | str | None
Kind = Literal[
    "unknown",
    "any",
    "text",
    "scalar",
    "values",
    "list",
    "set",
    "tuple",
    "dict",
    "record",
    "union",
    "checked",
    "converted",
]
Extra = Literal["ignore", "forbid", "allow"]

# What a later version adds to a shape may change its meaning, so it must not be ignored.
NO_LATER_KEYS = ConfigDict(extra="forbid")


@with_config(NO_LATER_KEYS)
@dataclass(frozen=True)
class Field:
    """A field of a record. For a sender, `required` means that it is always written."""

    name: str
    keys: tuple[str, ...]
    """Its names in JSON. A sender has one. A reader takes the first that it finds."""
    node: int
    required: bool = True


@with_config(NO_LATER_KEYS)
@dataclass(frozen=True)
class Node:
    """A part of a shape.

    unknown     `name` is the reason
    any         any JSON
    text        a whole value that is UTF-8, and not JSON
    scalar      `name` is pydantic's name of the type, such as `int` or `uuid`
    values      one of `values`: a `Literal`, an enum, or None
    list, set   `children` has the item
    tuple       `children` has each item
    dict        `children` has the key and the value
    record      `fields`; if `extra` is "allow", `children` has the value of other keys
    union       `children` has the members; `name` is the field that a reader needs to choose one, if any
    checked     a custom validator runs after the only child; `name` is the digest of its source, if it has one
    converted   a custom validator runs before the only child, so any value may fit
    """

    kind: Kind
    name: str = ""
    children: tuple[int, ...] = ()
    fields: tuple[Field, ...] = ()
    values: tuple[Scalar, ...] = ()
    limits: dict[str, Scalar] = dataclasses.field(default_factory=dict)
    """Constraints and options, with pydantic's names: `ge`, `max_length`, `pattern`."""
    extra: Extra = "ignore"
    strict: bool = False
    by_msgspec: bool = False


@with_config(NO_LATER_KEYS)
@dataclass(frozen=True)
class Shape:
    """What a type writes, or what it reads."""

    nodes: tuple[Node, ...]

    @property
    def unknown_reason(self) -> str | None:
        """Why nothing is known about the value. None if something is."""
        root = self.nodes[0]
        return root.name if root.kind == "unknown" else None


NULL = Node("values", values=(None,))
ANY = Node("any")


def make_unknown_shape(reason: str) -> Shape:
    """Return a shape about which nothing is known. `reason` is a clause, such as "its type is too large"."""
    return Shape((Node("unknown", reason),))


TOO_LARGE = make_unknown_shape("its type is too large")
UNREADABLE = make_unknown_shape("its declaration is damaged, or from a later version of RedBroker")


def encode_shape(shape: Shape) -> bytes:
    """Return a shape as JSON, which is the same in each process. One above `SHAPE_BYTES_MAX` becomes unknown."""
    data = _load_adapter().dump_json(shape, exclude_defaults=True)
    return data if len(data) <= SHAPE_BYTES_MAX else encode_shape(TOO_LARGE)


def decode_shape(data: bytes) -> Shape:
    """Return the shape that `encode_shape` has written. Any other data gives an unknown shape."""
    if len(data) > SHAPE_BYTES_MAX:
        return TOO_LARGE
    try:
        shape = _load_adapter().validate_json(data)
    except ValueError:
        return UNREADABLE
    is_whole = shape.nodes and all(_is_well_formed(node, len(shape.nodes)) for node in shape.nodes)
    return shape if is_whole else UNREADABLE


def list_fields(shape: Shape) -> list[str]:
    """Return the dotted paths of up to `LISTED_FIELDS_MAX` fields, by their names in JSON, with outer fields first.

    A reader's field with several names is listed under each. A record within itself is not listed again.
    """
    paths: dict[str, None] = {}
    waiting: deque[tuple[int, str, tuple[int, ...]]] = deque([(0, "", ())])
    steps_left = 20 * LISTED_FIELDS_MAX
    while waiting and len(paths) < LISTED_FIELDS_MAX:
        index, prefix, ancestors = waiting.popleft()
        node = shape.nodes[index]
        parts = [(child, prefix) for child in node.children]
        for field in node.fields:
            for key in field.keys:
                paths[prefix + key] = None
                parts.append((field.node, f"{prefix}{key}."))
        ancestors += (index,)
        parts = [(child, path) for child, path in parts[:steps_left] if child not in ancestors]
        steps_left -= len(parts)
        waiting += [(child, path, ancestors) for child, path in parts]
    return list(paths)[:LISTED_FIELDS_MAX]


def _is_well_formed(node: Node, node_count: int) -> bool:
    """Return whether a node has the parts that its kind needs, and refers only to nodes that exist."""
    child_counts = {"list": 1, "set": 1, "checked": 1, "converted": 1, "dict": 2, "record": int(node.extra == "allow")}
    if len(node.children) != child_counts.get(node.kind, len(node.children)):
        return False
    for name, limit in node.limits.items():
        if name in ("min_length", "max_length") and not (isinstance(limit, int) and limit >= 0):
            return False
    if (node.kind == "union" and not node.children) or (node.kind == "values" and not node.values):
        return False
    indexes = [*node.children, *(field.node for field in node.fields)]
    return all(0 <= index < node_count for index in indexes) and all(field.keys for field in node.fields)


@functools.cache
def _load_adapter() -> TypeAdapter[Shape]:
    return TypeAdapter(Shape)
