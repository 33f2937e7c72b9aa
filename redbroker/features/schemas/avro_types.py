"""Parses an Avro schema as leniently as Java's registry does, and reduces it to what decides the bytes.

fastavro only gets the reduced schema. Its own rules for unions, defaults and logical types differ from Java's.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

PRIMITIVES = ("null", "boolean", "int", "long", "float", "double", "bytes", "string")
ITEM_KEYS = {"array": "items", "map": "values"}
"""The key in the JSON of an array or map that has the type of its items."""


@dataclass(eq=False)
class Type:
    """One type in an Avro schema.

    kind        a primitive type, record, enum, fixed, array, map or union
    definition  its JSON in the schema
    full_name   with the namespace. Only records, enums and fixed types have one
    children    the types of a record's fields, the branches of a union, or the item type of an array or map
    """

    kind: str
    definition: dict[str, Any] = field(default_factory=dict)
    full_name: str = ""
    children: list[Type] = field(default_factory=list)

    @property
    def name(self) -> str:
        """The name without the namespace. A type without a name has that of its kind."""
        return self.full_name.rpartition(".")[2] or self.kind

    @property
    def fields(self) -> list[tuple[dict[str, Any], Type]]:
        """The JSON and the type of each field of a record."""
        return list(zip(self.definition.get("fields", ()), self.children, strict=True))

    @property
    def branches(self) -> list[Type]:
        """The branches of a union, or else only this type."""
        return self.children if self.kind == "union" else [self]

    @property
    def logical(self) -> str | None:
        """The kind with its logical type, such as `int-date`. None without one, or if its attributes are wrong."""
        name = self.definition.get("logicalType")
        if name is None:
            return None
        if name == "decimal":
            scale = self.definition.get("scale", 0)
            precision = self.definition.get("precision")
            is_valid = type(scale) is int and type(precision) is int and 0 <= scale <= precision
            if not is_valid:  # Avro then ignores the logical type
                return None
        return f"{self.kind}-{name}"

    @property
    def is_empty_fixed(self) -> bool:
        """Whether this is a fixed type of size 0. Avro allows that, but fastavro does not."""
        return self.kind == "fixed" and self.definition["size"] == 0

    @property
    def is_optional(self) -> bool:
        """Whether this is a union of null and exactly one other type."""
        if self.kind != "union":
            return False
        kinds = [branch.kind for branch in self.children]
        return len(kinds) == 2 and kinds.count("null") == 1


def parse(schema_json: str, references: Iterable[str] = ()) -> Type:
    """Parse the JSON of a schema. `references` are the schemas whose names it uses, each after those that it needs."""
    named_types: dict[str, Type] = {}

    def parse_type(definition: Any, namespace: str) -> Type:
        """Parse one type inside `namespace`. A named type is remembered, so that later ones can refer to it."""
        if isinstance(definition, list):
            return Type("union", children=[parse_type(branch, namespace) for branch in definition])
        if isinstance(definition, str):
            definition = {"type": definition}
        kind = definition["type"]
        if not isinstance(kind, str):  # such as {"type": {"type": "int"}}
            return parse_type(kind, namespace)
        if kind in PRIMITIVES:
            return Type(kind, definition)
        if kind in ITEM_KEYS:
            item_type = parse_type(definition[ITEM_KEYS[kind]], namespace)
            return Type(kind, definition, children=[item_type])
        is_reference = kind not in ("record", "error", "enum", "fixed") or "name" not in definition
        if is_reference:
            referenced = named_types.get(f"{namespace}.{kind}") or named_types.get(kind)
            if referenced is None:
                raise ValueError(f"it does not define the type {kind}")
            return referenced
        qualifier, dot, name = definition["name"].rpartition(".")
        if dot:
            namespace = qualifier
        elif definition.get("namespace") is not None:
            namespace = definition["namespace"]
        full_name = f"{namespace}.{name}".lstrip(".")
        named_type = Type("record" if kind == "error" else kind, definition, full_name)
        named_types[full_name] = named_type  # before its fields, which may refer to it
        if named_type.kind == "record":
            named_type.children = [parse_type(member["type"], namespace) for member in definition.get("fields", ())]
        return named_type

    for reference in references:
        parse_type(json.loads(reference), namespace="")
    return parse_type(json.loads(schema_json), namespace="")


def format_branch_name(union: Type, index: int) -> str:
    """Return a unique name for the branch of a union with this index.

    For fastavro, `reduce_schema` wraps each branch in a record of this name. A value is written with the name to select
    the branch.
    """
    return f"b{id(union)}_{index}"


def reduce_schema(root: Type) -> dict[str, Any]:
    """Build a simpler schema for fastavro, which encodes values to the same bytes as `root`.

    fastavro's rules for unions, defaults and logical types differ from Java's. So RedBroker applies these itself, and
    the simpler schema leaves fastavro nothing to decide:

    - It has no defaults and no logical types, and an enum becomes an int: the index of its symbol.
    - A fixed type of size 0 becomes a record without fields.
    - The whole type is wrapped in a record with the one field `value`.
    - In a union, each branch is wrapped in a record whose one field is named by the index of the branch. So a value of
      branch 2 is read as `{"2": value}`, and written as `(format_branch_name(union, 2), {"2": value})`. A union of null
      and one other type needs no wrappers.
    """
    defined_types: set[Type] = set()

    def reduce_record(name: str, fields: Iterable[tuple[str, Type]]) -> dict[str, Any]:
        reduced_fields = [{"name": field_name, "type": reduce_type(field_type)} for field_name, field_type in fields]
        return {"type": "record", "name": name, "fields": reduced_fields}

    def reduce_type(avro_type: Type) -> Any:
        """Return the JSON of one reduced type. A record or fixed type is defined once, and then only named."""
        if avro_type.is_optional:
            return list(map(reduce_type, avro_type.children))
        if avro_type.kind == "union":
            wrappers = []
            for index, branch in enumerate(avro_type.children):
                wrappers.append(reduce_record(format_branch_name(avro_type, index), [(str(index), branch)]))
            return wrappers
        if avro_type.kind in ITEM_KEYS:
            return {"type": avro_type.kind, ITEM_KEYS[avro_type.kind]: reduce_type(avro_type.children[0])}
        if avro_type.kind == "enum":
            return "int"
        if avro_type.kind not in ("record", "fixed"):
            return avro_type.kind
        name = f"t{id(avro_type)}"
        if avro_type in defined_types:
            return name
        defined_types.add(avro_type)
        if avro_type.kind == "fixed" and not avro_type.is_empty_fixed:
            return {"type": "fixed", "name": name, "size": avro_type.definition["size"]}
        fields = [(member["name"], member_type) for member, member_type in avro_type.fields]
        return reduce_record(name, fields)

    return reduce_record("root", [("value", root)])
