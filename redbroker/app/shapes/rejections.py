"""Finds out from a reader's shape that it cannot decode some bytes. In doubt, it can.

The shape becomes a validator of pydantic that accepts at least what the reader does. It costs as much as decoding.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from pydantic_core import SchemaError, SchemaValidator, ValidationError

from redbroker.app.shapes.scalars import BOUNDS, SAMPLES, accepts_constant
from redbroker.app.shapes.shape import NULL, Node, Shape
from redbroker.client.serializers import decode_with_empty_cells, describe_error

NODES_MAX = 2_000
DEPTH_MAX = 40
REPEATS_MAX = 3
"""So many levels of a recursive type are checked."""

type Schema = dict[str, Any]
type Explainer = Callable[[bytes], str]
"""Returns why a reader cannot decode the bytes, with the field, or an empty string. It does not quote a value."""


def build_explainer(shape: Shape, *, is_call: bool = False) -> Explainer | None:
    """Return the function that checks bytes for a reader. None if the shape rules nothing out.

    With `is_call`, the bytes are a job, and the shape is that of its arguments.
    """
    if shape.unknown_reason is not None:
        return None
    if shape.nodes[0].kind == "text":
        return _explain_text
    try:
        schema = SchemaBuilder(shape).build(0)
        if is_call:
            schema = {"type": "typed-dict", "fields": {"arguments": {"type": "typed-dict-field", "schema": schema}}}
        validate = SchemaValidator(schema).validate_json
        shortcut = SchemaValidator(_select_by_tag(schema)).validate_json
    except SchemaError, TypeError, ValueError:  # another version of pydantic has stored a limit that this one lacks
        return None
    is_pydantic = any(node.kind == "scalar" and not node.by_msgspec for node in shape.nodes)
    is_msgspec = any(node.by_msgspec for node in shape.nodes)

    def explain(data: bytes) -> str:
        try:
            shortcut(data)
        except ValidationError:
            return explain_in_full(data)
        return ""

    def explain_in_full(data: bytes) -> str:
        try:
            validate(data)
        except ValidationError as error:
            if not is_msgspec:
                with suppress(ValidationError):
                    decode_with_empty_cells(validate, data, error)
                    return ""
            problem = error.errors()[0]
            if problem["type"] == "json_invalid" and not is_pydantic and _may_be_json(data):
                return ""
            if is_call and problem["loc"] == ("arguments",) and isinstance(problem["input"], list):
                return ""  # the form for arguments that need more than JSON, which no shape describes
            return describe_error(error)
        return ""

    return explain


def _select_by_tag(schema: Schema) -> Schema:
    """Return a schema that tries only one class of a union, so that many are as fast as one. It may accept less."""
    members = [member for member, _ in schema.get("choices", ())]
    for name, field in members[0].get("fields", {}).items() if members else ():
        tag_schemas = [member.get("fields", {}).get(name, {}).get("schema", {}) for member in members]
        choices: dict[Any, Schema] = {}
        for member, tag_schema in zip(members, tag_schemas, strict=True):
            choices |= dict.fromkeys(tag_schema.get("expected", ()), member)
        if len(choices) >= len(members) and all("expected" in tag_schema for tag_schema in tag_schemas):
            return {"type": "tagged-union", "choices": choices, "discriminator": field["validation_alias"]}
    return schema


def _explain_text(data: bytes) -> str:
    try:
        data.decode()
    except UnicodeDecodeError:
        return "it is not UTF-8"
    return ""


def _may_be_json(data: bytes) -> bool:
    """Return whether msgspec may parse what pydantic does not: it allows more levels, and skips unknown fields."""
    try:
        json.loads(data.decode(errors="replace"), parse_int=str)
    except ValueError:
        return False
    except RecursionError:
        pass
    return True


class SchemaBuilder:
    """Builds a core schema without references. So no stored shape can make a check endless.

    Whatever is beyond the limits on its size accepts any value.
    """

    def __init__(self, shape: Shape) -> None:
        self._nodes = shape.nodes
        self._nodes_left = NODES_MAX
        self._ancestors: list[int] = []

    def build(self, index: int) -> Schema:
        """Return the schema for the node with this index."""
        self._nodes_left -= 1
        is_too_deep = len(self._ancestors) >= DEPTH_MAX or self._ancestors.count(index) >= REPEATS_MAX
        if self._nodes_left < 0 or is_too_deep:
            return {"type": "any"}
        self._ancestors.append(index)
        schema = self._build_node(self._nodes[index])
        self._ancestors.pop()
        return schema

    def _build_node(self, node: Node) -> Schema:
        match node.kind:
            case "scalar":
                return _build_scalar(node)
            case "values":
                return _build_constants(node)
            case "checked":  # its validator runs later, so it can only reject more
                return self.build(node.children[0])
            case "list" | "set":
                return self._build_list(node)
            case "tuple":
                return {"type": "tuple", "items_schema": [self.build(child) for child in node.children]}
            case "dict":
                return self._build_dict(node)
            case "record":
                return self._build_record(node)
            case "union":
                return self._build_union(node)
        return {"type": "any"}

    def _build_list(self, node: Node) -> Schema:
        items = self.build(node.children[0])
        schema = {"type": "list", "items_schema": items, "min_length": node.limits.get("min_length", 0)}
        # A set drops repeated items, and `OnErrorOmit` drops wrong ones, before they are counted.
        if node.kind == "list" and items["type"] != "any" and "max_length" in node.limits:
            schema["max_length"] = node.limits["max_length"]
        return schema

    def _build_dict(self, node: Node) -> Schema:
        keys, values = map(self.build, node.children)
        if values["type"] == "any":  # with `OnErrorOmit`, a wrong value would hide its key
            return {"type": "dict"}
        return {"type": "dict", "keys_schema": keys, "values_schema": values}

    def _build_record(self, node: Node) -> Schema:
        fields = {}
        for field in node.fields:
            fields[field.name] = {
                "type": "typed-dict-field",
                "schema": self.build(field.node),
                "required": field.required,
                "validation_alias": [[key] for key in field.keys],
            }
        schema: Schema = {"type": "typed-dict", "fields": fields, "extra_behavior": node.extra}
        if node.extra == "allow":
            schema["extras_schema"] = self.build(node.children[0])
        return schema

    def _build_union(self, node: Node) -> Schema:
        members = [child for child in node.children if self._nodes[child] != NULL]
        if not members:
            return {"type": "none"}
        choices = [(self.build(member), self._nodes[member].name or self._nodes[member].kind) for member in members]
        schema: Schema = {"type": "union", "choices": choices, "mode": "left_to_right"}
        if len(choices) == 1:
            schema = choices[0][0]
        return schema if len(members) == len(node.children) else {"type": "nullable", "schema": schema}


def _build_scalar(node: Node) -> Schema:
    """Return the schema of a scalar, with those limits that certainly mean the same here as for the reader."""
    if node.name not in SAMPLES:
        return {"type": "any"}
    if node.by_msgspec and node.name in ("bytes", "timedelta"):  # msgspec writes these in other ways
        return {"type": "str"}
    limits: Schema = dict(node.limits)
    if limits.pop("regex_engine", None) == "python-re":  # a pattern of another service might never end with it
        limits.pop("pattern", None)
    if node.name in ("time", "timedelta"):  # their bounds are not stored as pydantic reads them
        limits = {name: limit for name, limit in limits.items() if name not in BOUNDS}
    if node.name == "decimal" and limits.keys().isdisjoint(("max_digits", "decimal_places")):
        limits["allow_inf_nan"] = True  # a setting of its class may allow that
    if "allowed_schemes" in limits:
        limits["allowed_schemes"] = str(limits["allowed_schemes"]).split()
    if limits.get("multiple_of") == 0:
        del limits["multiple_of"]
    return {**limits, "type": node.name, "strict": node.strict}


def _build_constants(node: Node) -> Schema:
    """Return the schema of a `Literal` or an enum. A shape does not say whether it would convert "1" to 1."""
    exact: Schema = {"type": "literal", "expected": list(node.values)}
    if all(value is None or isinstance(value, str) for value in node.values):
        return exact

    def allow_conversions(value: Any) -> Any:
        return value if accepts_constant(node, value) is False else node.values[0]

    return {"type": "function-before", "function": {"type": "no-info", "function": allow_conversions}, "schema": exact}
