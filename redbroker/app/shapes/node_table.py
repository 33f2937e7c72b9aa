"""Collects the nodes of a shape while a type is described."""

import enum
import math
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import replace
from typing import Any

from redbroker.app.shapes.shape import ANY, TOO_LARGE, Node, Scalar, Shape

STEPS_MAX = 20_000


class Undescribable(Exception):
    """Nothing can be known about a whole type. The message is the reason."""


class NodeTable:
    """The nodes so far. Equal ones are stored once."""

    def __init__(self) -> None:
        self._nodes: list[Node] = []
        self._indexes: dict[Hashable, int] = {}
        self._steps = 0

    def add(self, node: Node) -> int:
        """Store a node, and return its index. Raises Undescribable if the type is too large."""
        return self.add_once(repr(node), lambda: node)

    def add_once(self, identity: Hashable, build: Callable[[], Node]) -> int:
        """Return the index for `identity`, and build its node the first time. `build` may ask for the same again."""
        self._steps += 1
        if self._steps > STEPS_MAX:
            raise Undescribable(TOO_LARGE.unknown_reason)
        if identity in self._indexes:
            return self._indexes[identity]
        index = len(self._nodes)
        self._indexes[identity] = index
        self._nodes.append(ANY)  # reserves the index, to which a recursive type refers
        self._nodes[index] = build()
        return index

    def make_shape(self, root: Node) -> Shape:
        """Return the shape that begins with `root`, with its nodes in the order in which they are reached."""
        order = [self._nodes.index(root) if root in self._nodes else self.add(root)]
        positions = {order[0]: 0}
        nodes = []
        for index in order:  # it grows
            node = self._nodes[index]
            for part in (*node.children, *(field.node for field in node.fields)):
                if part not in positions:
                    positions[part] = len(order)
                    order.append(part)
            children = tuple(positions[child] for child in node.children)
            fields = tuple(replace(field, node=positions[field.node]) for field in node.fields)
            nodes.append(replace(node, children=children, fields=fields))
        return Shape(tuple(nodes))


def describe_values(values: Iterable[Any]) -> Node:
    """Return the node for the values of a `Literal` or an enum."""
    plain_values = {repr(value): value for value in (getattr(value, "value", value) for value in values)}
    if not plain_values or not all(map(_is_scalar, plain_values.values())):
        return Node("unknown", "it has constants that are no strings or numbers")
    return Node("values", values=tuple(plain_values[text] for text in sorted(plain_values)))


def describe_enum(table: NodeTable, cls: type[enum.Enum], *, writes: bool) -> Node:
    """Return the node for an enum. With a method `_missing_`, it may read any value."""
    if issubclass(cls, enum.Flag):
        return Node("unknown", "flags can be combined")
    node = describe_values(cls)
    has_fallback = any("_missing_" in vars(base) for base in cls.__mro__ if base.__module__ != "enum")
    if has_fallback and not writes:
        return Node("converted", children=(table.add(node),))  # custom code gets the value, so any may fit
    return node


def collect_limits(options: Mapping[str, Any], names: Iterable[str]) -> dict[str, Scalar]:
    """Return the options with these names that are set. A date or a `Decimal` becomes a string."""
    limits = {name: options[name] for name in sorted(names) if options.get(name) is not None}
    return {name: limit if _is_scalar(limit) else str(limit) for name, limit in limits.items()}


def _is_scalar(value: Any) -> bool:
    return value is None or type(value) in (bool, int, str) or (type(value) is float and math.isfinite(value))
