"""Describes the types that msgspec encodes."""

from typing import Any

import msgspec.inspect

from redbroker.app.shapes.node_table import NodeTable, collect_limits, describe_enum, describe_values
from redbroker.app.shapes.shape import ANY, NULL, Field, Node

SCALARS = ("bool", "int", "float", "str", "bytes", "decimal", "uuid", "date", "time", "datetime", "timedelta")
LIMITS = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern")
CLASSES = ("struct", "dataclass", "typeddict")


class MsgspecNodes:
    """Describes what one type writes, or what it reads."""

    def __init__(self, table: NodeTable, annotation: Any, *, writes: bool) -> None:
        self._table = table
        self._writes = writes
        self._info = msgspec.inspect.type_info(annotation)

    def describe(self) -> Node:
        """Return the node of the whole. Raises Undescribable."""
        return self._describe(self._info)

    def _add(self, info: Any) -> int:
        if _name_kind(info) in CLASSES:
            return self._table.add_once((self, info.cls), lambda: self._describe(info))
        return self._table.add(self._describe(info))

    def _describe(self, info: Any) -> Node:
        """Return the node for a type, as `msgspec.inspect` describes it. Limits get the names that pydantic uses."""
        kind = _name_kind(info)
        limits = collect_limits({name: getattr(info, name, None) for name in LIMITS}, LIMITS)
        if kind in SCALARS:
            if "pattern" in limits:
                limits["regex_engine"] = "python-re"
            if getattr(info, "tz", None) is not None:
                limits["tz_constraint"] = "aware" if info.tz else "naive"
            if kind == "decimal":
                limits["allow_inf_nan"] = True
            return Node("scalar", kind, limits=limits, strict=True, by_msgspec=True)
        if kind in CLASSES:
            return self._describe_class(info)
        match kind:
            case "metadata":
                return self._describe(info.type)
            case "any":
                return ANY
            case "none":
                return NULL
            case "literal":
                return describe_values(info.values)
            case "enum":
                return describe_enum(self._table, info.cls, writes=self._writes)
            case "union":
                tags = [member.tag_field for member in info.types if _name_kind(member) == "struct"]
                return Node("union", tags[0] if len(tags) > 1 else "", tuple(map(self._add, info.types)))
            case "list" | "vartuple":
                return Node("list", children=(self._add(info.item_type),), limits=limits)
            case "set" | "frozenset":
                return Node("set", children=(self._add(info.item_type),), limits=limits)
            case "tuple":
                return Node("tuple", children=tuple(map(self._add, info.item_types)))
            case "dict":
                return Node("dict", children=(self._add(info.key_type), self._add(info.value_type)), limits=limits)
        return Node("unknown", f"its kind of type is not compared ({kind})")

    def _describe_class(self, info: Any) -> Node:
        """Return the record for a class. With `__post_init__`, which may reject values, a "checked" node wraps it.

        For a sender (`_writes`), a required field is one that is always written, as the tag is.
        """
        if getattr(info, "array_like", False):
            return Node("unknown", "it is written as an array, without the names of its fields")
        fields = []
        if getattr(info, "tag_field", None) is not None:
            tag = self._table.add(describe_values([info.tag]))
            fields.append(Field(info.tag_field, (info.tag_field,), tag, required=self._writes))
        for field in info.fields:
            is_required = field.required or (self._writes and not _may_be_omitted(info, field))
            fields.append(Field(field.name, (field.encode_name,), self._add(field.type), is_required))
        forbids_extra = getattr(info, "forbid_unknown_fields", False)
        node = Node("record", info.cls.__name__, fields=tuple(fields), extra="forbid" if forbids_extra else "ignore")
        if hasattr(info.cls, "__post_init__"):
            return Node("checked", children=(self._table.add(node),))
        return node


def _name_kind(info: Any) -> str:
    """Return "int" for an `IntType`."""
    return type(info).__name__.removesuffix("Type").lower()


def _may_be_omitted(info: Any, field: Any) -> bool:
    """Return whether the encoder may leave out a field that is not required."""
    # msgspec reports no default for UNSET, and for a key of a TypedDict.
    is_unset = field.default is msgspec.NODEFAULT and field.default_factory is msgspec.NODEFAULT
    config = getattr(info.cls, "__struct_config__", None)
    return is_unset or field.default is msgspec.UNSET or bool(config and config.omit_defaults)
