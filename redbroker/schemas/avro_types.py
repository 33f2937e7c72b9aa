"""Parses an Avro schema as leniently as Java's registry does, and reduces it to what decides the bytes.

fastavro only gets the reduced schema. Its own rules for unions, defaults and logical types differ from Java's.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

PRIMITIVES = ("null", "boolean", "int", "long", "float", "double", "bytes", "string")


@dataclass(eq=False)
class Type:
    """`kind` is a primitive type, record, enum, fixed, array, map or union. `given` is its JSON.

    parts   the types of the fields, the branches, or the type of the items
    """

    kind: str
    given: dict[str, Any] = field(default_factory=dict)
    full_name: str = ""
    parts: list[Type] = field(default_factory=list)

    @property
    def name(self) -> str:
        """Without the namespace. Types without a name have that of their kind."""
        return self.full_name.rpartition(".")[2] or self.kind

    @property
    def fields(self) -> list[tuple[dict[str, Any], Type]]:
        """The JSON and the type of each field of a record."""
        return list(zip(self.given.get("fields", ()), self.parts, strict=True))

    @property
    def logical(self) -> str | None:
        """Such as `int-date`. Avro ignores a logical type whose attributes are wrong."""
        name = self.given.get("logicalType")
        scale = self.given.get("scale", 0)
        precision = self.given.get("precision")
        if name == "decimal" and not (type(scale) is type(precision) is int and 0 <= scale <= precision):
            return None
        return None if name is None else f"{self.kind}-{name}"

    @property
    def is_optional(self) -> bool:
        """Whether this is a union of null and one other type, so that a value shows its branch."""
        return self.kind == "union" and [each.kind for each in self.parts].count("null") == len(self.parts) - 1 == 1


def parse(text: str, references: Iterable[str] = ()) -> Type:
    """Return the type of a schema. `references`: the schemas whose names it uses, each after those that it needs."""
    named: dict[str, Type] = {}

    def type_of(given: Any, space: str) -> Type:
        if isinstance(given, list):
            return Type("union", parts=[type_of(each, space) for each in given])
        given = {"type": given} if isinstance(given, str) else given
        kind = given["type"]
        if not isinstance(kind, str):
            return type_of(kind, space)
        if kind in PRIMITIVES:
            return Type(kind, given)
        if kind in ("array", "map"):
            return Type(kind, given, parts=[type_of(given["items" if kind == "array" else "values"], space)])
        if kind not in ("record", "error", "enum", "fixed") or "name" not in given:
            if (known := named.get(f"{space}.{kind}") or named.get(kind)) is None:
                raise ValueError(f"it does not define the type {kind}")
            return known
        own_space, dot, name = given["name"].rpartition(".")
        space = own_space if dot else space if given.get("namespace") is None else given["namespace"]
        found = Type("record" if kind == "error" else kind, given, f"{space}.{name}".lstrip("."))
        named[found.full_name] = found
        if found.kind == "record":
            found.parts = [type_of(each["type"], space) for each in given.get("fields", ())]
        return found

    return [type_of(json.loads(each), "") for each in (*references, text)][-1]


def bare(root: Type) -> dict[str, Any]:
    """A schema for the same bytes: a record whose field `value` has this type, without defaults and logical types.

    An enum is its number. In a union that is not optional, a value is `{"2": value}` for the branch 2; to write it,
    add its name: `(f"b{id(union)}_2", {"2": value})`.
    """
    defined: set[Type] = set()

    def record(name: str, fields: Iterable[tuple[str, Type]]) -> dict[str, Any]:
        return {"type": "record", "name": name, "fields": [{"name": key, "type": of(each)} for key, each in fields]}

    def of(one: Type) -> Any:
        if one.is_optional:
            return list(map(of, one.parts))
        if one.kind == "union":
            return [record(f"b{id(one)}_{at}", [(str(at), each)]) for at, each in enumerate(one.parts)]
        if one.kind in ("array", "map"):
            return {"type": one.kind, "items" if one.kind == "array" else "values": of(one.parts[0])}
        if one.kind not in ("record", "fixed"):
            return "int" if one.kind == "enum" else one.kind
        if one in defined:
            return f"t{id(one)}"
        defined.add(one)
        if one.kind == "fixed":
            return {"type": "fixed", "name": f"t{id(one)}", "size": one.given["size"]}
        return record(f"t{id(one)}", [(given["name"], each) for given, each in one.fields])

    return record("root", [("value", root)])
