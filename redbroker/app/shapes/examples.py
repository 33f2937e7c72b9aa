"""Builds JSON values that a shape can write, and finds whether a shape rejects a value."""

from collections.abc import Iterable
from typing import Any

from redbroker.app.shapes.scalars import SAMPLES, accepts_constant, accepts_scalar, list_samples
from redbroker.app.shapes.shape import NULL, Node, Shape

EXAMPLE_PARTS_MAX = 2_000


class Examples:
    """Builds one small value of a sender. A part with a pattern or a custom validator has only the right type."""

    def __init__(self, shape: Shape) -> None:
        self._nodes = shape.nodes
        self._parts_left = EXAMPLE_PARTS_MAX
        self._ancestors: list[Node] = []

    def build(self, node: Node) -> Any:
        """Return a value with only the required fields, and the shortest lists."""
        self._parts_left -= 1
        if self._parts_left < 0 or node in self._ancestors:
            return None
        self._ancestors.append(node)
        value = self._build_new(node)
        self._ancestors.pop()
        return value

    def _build_new(self, node: Node) -> Any:
        """Return the simplest JSON value for a node of this kind. It is null for an optional or unknown one."""
        children = [self._nodes[child] for child in node.children]
        match node.kind:
            case "values":
                return node.values[0]
            case "scalar":
                return next(iter(list_samples(node) or SAMPLES.get(node.name, ())), None)
            case "record":
                return {field.keys[0]: self.build(self._nodes[field.node]) for field in node.fields if field.required}
            case "list" | "set" | "dict" | "tuple":
                return self.build_sized(node, min(find_lengths(node)[0], self._parts_left))
            case "checked" if node.name == "email":  # the validator of `EmailStr`
                return "a@example.com"
            case "checked" | "converted":
                return self.build(children[0])
            case "union" if NULL not in children:
                # A record or a tuple may contain the union again.
                members = sorted(children, key=lambda member: member.kind in ("record", "tuple"))
                return self.build(next((member for member in members if member not in self._ancestors), NULL))
        return None

    def build_sized(self, node: Node, length: int, first: tuple[Any, ...] = ()) -> Any:
        """Return a container with `length` items, or fewer if no more distinct ones are known.

        `first` may have the first item, or the first key.
        """
        children = [self._nodes[child] for child in node.children]
        if node.kind == "tuple":
            return [self.build(child) for child in children]
        if node.kind == "list":
            return [*first, *(self.build(children[0]) for _ in range(length - len(first)))]
        samples = self._list_distinct(children[0]) if length else []
        items = [*first, *(sample for sample in samples if sample not in first)][:length]
        if node.kind == "set":
            return items
        return {_format_key(item): self.build(children[1]) for item in items}

    def _list_distinct(self, node: Node) -> list[Any]:
        if node.kind == "scalar":
            return list(dict.fromkeys(list_samples(node))) or [self.build(node)]
        return list(node.values) or [self.build(node)]


def _format_key(key: Any) -> str:
    return str(key).lower() if isinstance(key, bool) else str(key)


def find_lengths(node: Node) -> tuple[int, float]:
    """Return the least and the most items of a container."""
    if node.kind == "tuple":
        return len(node.children), len(node.children)
    limits: dict[str, Any] = node.limits
    return limits.get("min_length", 0), limits.get("max_length", float("inf"))


def accepts(shape: Shape, node: Node, value: Any) -> bool | None:
    """Return whether a reader accepts a JSON value. None if that is not certain, which it never is for a container."""
    children = [shape.nodes[child] for child in node.children]
    match node.kind:
        case "any":
            return True
        case "scalar":
            return accepts_scalar(node, value)
        case "values":
            return accepts_constant(node, value)
        case "union":
            results = [accepts(shape, member, value) for member in children]
            if True in results:
                return True
            return None if None in results else False
        case "checked":
            return _accepts_parts(shape, [(children[0], value)])
        case "record":
            return isinstance(value, dict) and _accepts_fields(shape, node, value)
        case "dict":
            return isinstance(value, dict) and _accepts_parts(shape, ((children[1], item) for item in value.values()))
        case "list" | "set":
            return isinstance(value, list) and _accepts_parts(shape, ((children[0], item) for item in value))
        case "tuple":
            has_length = isinstance(value, list) and len(value) == len(children)
            return has_length and _accepts_parts(shape, zip(children, value, strict=True))
    return None


def _accepts_fields(shape: Shape, record: Node, value: dict[str, Any]) -> bool | None:
    """Return False if an object lacks a required field, or has a forbidden or rejected one. Else None: not certain."""
    parts = []
    for field in record.fields:
        key = next((key for key in field.keys if key in value), None)
        if key is not None:
            parts.append((shape.nodes[field.node], value[key]))
        elif field.required:
            return False
    if record.extra == "forbid" and value.keys() - {key for field in record.fields for key in field.keys}:
        return False
    return _accepts_parts(shape, parts)


def _accepts_parts(shape: Shape, parts: Iterable[tuple[Node, Any]]) -> bool | None:
    """Return False if a node rejects its value, and else None."""
    return False if any(accepts(shape, node, value) is False for node, value in parts) else None
