"""Describes the types that pydantic encodes, from its core schema.

Its JSON Schema would not do: it hides validators, and shows only the first of `AliasChoices`.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from redbroker.app.shapes.node_table import NodeTable, Undescribable, collect_limits, describe_enum, describe_values
from redbroker.app.shapes.shape import ANY, NULL, Field, Node
from redbroker.app.shapes.validator_source import digest_validator

Schema = Mapping[str, Any]

SCALARS = ("bool", "int", "float", "str", "bytes", "decimal", "uuid", "date", "time", "datetime", "timedelta", "url")
RECORDS = ("model-fields", "dataclass-args", "typed-dict")
LENGTHS = ("min_length", "max_length")
NO_LIMITS = {"type", "ref", "metadata", "serialization", "strict", "microseconds_precision", "cls"}
STRING_SETTINGS = ("min_length", "max_length", "strip_whitespace", "to_lower", "to_upper")
FORMAT_SETTINGS = {
    "ser_json_inf_nan": ("null", ("float",)),
    "ser_json_bytes": ("utf8", ("bytes",)),
    "val_json_bytes": ("utf8", ("bytes",)),
    "ser_json_timedelta": ("iso8601", ("timedelta",)),
    "ser_json_temporal": ("iso8601", ("date", "time", "datetime", "timedelta")),
}
"""The settings that change the JSON of some types: the default, and these types."""
CUSTOM_VALIDATOR = Node("unknown", "it has a custom validator")


class PydanticNodes:
    """Describes what one core schema writes, or what it reads.

    `strict_numbers`: outside of classes, nothing is converted to a number or a bool, as in the arguments of a job.
    """

    def __init__(self, table: NodeTable, schema: Schema, *, writes: bool, strict_numbers: bool = False) -> None:
        self._table = table
        self._writes = writes
        self._definitions = {part["ref"]: part for part in schema.get("definitions", ())}
        self._schema = schema["schema"] if schema["type"] == "definitions" else schema
        self._outer_config = {"strict_numbers": strict_numbers}
        # The encoder writes aliases and computed fields, unless its own decoder would not understand them.
        self._writes_aliases = not any(_loses_alias(*field) and _is_required(field[1]) for field in self._list_top())

    def describe(self) -> Node:
        """Return the node of the whole. Raises Undescribable."""
        return self._describe(self._schema, self._outer_config)

    def _list_top(self) -> list[tuple[str, Schema]]:
        """Return the fields of the outermost class."""
        schema: Any = self._definitions.get(self._schema.get("schema_ref"), self._schema)
        while schema["type"] in ("model", "dataclass", "function-after"):
            schema = schema["schema"]
        return list(_iter_fields(schema)) if schema["type"] in RECORDS else []

    def _add(self, schema: Schema | None, config: Schema) -> int:
        """Add the node for a core schema to the table, and return its index. A referenced definition is added once."""
        if schema is None:
            return self._table.add(ANY)
        if schema["type"] == "definition-ref" and "serialization" not in schema:
            reference = schema["schema_ref"]
            definition = self._definitions[reference]
            return self._table.add_once((self, reference), lambda: self._describe(definition, config))
        return self._table.add(self._describe(schema, config))

    def _describe(self, schema: Schema, config: Schema) -> Node:
        """Return the node for a core schema: what it writes if `_writes`, and otherwise what it accepts."""
        if self._writes and _has_custom_serializer(schema):
            return Node("unknown", "it has a custom serializer")
        kind = schema["type"]
        if kind in SCALARS:
            return _describe_scalar(schema, config)
        if kind.startswith("function-"):
            return self._describe_validator(schema, config)
        match kind:
            case "any":
                return ANY
            case "none":
                return NULL
            case "literal":
                return describe_values(schema["expected"])
            case "enum":
                return describe_enum(self._table, schema["cls"], writes=self._writes)
            case "definition-ref":
                return self._describe(self._definitions[schema["schema_ref"]], config)
            case "default" if schema.get("on_error", "raise") == "raise":
                return self._describe(schema["schema"], config)
            case "json-or-python":
                return self._describe(schema["json_schema"], config)
            case "nullable":
                return Node("union", children=(self._add(schema["schema"], config), self._table.add(NULL)))
            case "union" | "tagged-union":
                return self._describe_union(schema, config)
            case "list" | "set" | "frozenset" | "tuple" | "dict":
                return self._describe_container(schema, config)
            case "model" | "dataclass":
                return self._describe_class(schema)
            case "typed-dict":
                name = getattr(schema.get("cls"), "__name__", "")
                return self._describe_record(name, schema, schema.get("config", config))
        return Node("unknown", f"its kind of type is not compared ({kind})")

    def _describe_validator(self, schema: Schema, config: Schema) -> Node:
        """Return the node for a type with a validator function.

        One that runs before the inner type gives a "converted" node: any value may fit. One that runs after it gives a
        "checked" node, with a digest by which the same function is recognised in another service. One that replaces or
        wraps the inner type makes it unknown, except for pydantic's own around a URL.
        """
        if "schema" not in schema:
            return CUSTOM_VALIDATOR
        function = schema["function"]["function"]
        if schema["schema"]["type"] == "url" and getattr(function, "__module__", "") == "pydantic.networks":
            return self._describe(schema["schema"], config)
        if schema["type"] == "function-wrap":
            return CUSTOM_VALIDATOR
        children = (self._add(schema["schema"], config),)
        if schema["type"] == "function-before":
            return Node("converted", children=children)
        return Node("checked", digest_validator(function), children)

    def _describe_union(self, schema: Schema, config: Schema) -> Node:
        """Return the node for a union. Its name is the field that chooses the member, if there is one."""
        choices = schema["choices"]
        tag = schema.get("discriminator", "")
        if callable(tag):
            return Node("unknown", "a custom function chooses the member of its union")
        if isinstance(tag, list):  # the name and the alias
            tag = tag[0][0]
        if isinstance(choices, dict):
            choices = choices.values()
        members = [self._add(choice[0] if isinstance(choice, tuple) else choice, config) for choice in choices]
        return Node("union", tag, tuple(dict.fromkeys(members)))

    def _describe_container(self, schema: Schema, config: Schema) -> Node:
        limits = collect_limits(schema, LENGTHS)
        if schema["type"] == "dict":
            children = (self._add(schema.get("keys_schema"), config), self._add(schema.get("values_schema"), config))
            return Node("dict", children=children, limits=limits)
        if schema["type"] != "tuple":
            item = self._add(schema.get("items_schema"), config)
            return Node("list" if schema["type"] == "list" else "set", children=(item,), limits=limits)
        items = tuple(self._add(item, config) for item in schema["items_schema"])
        if "variadic_item_index" not in schema:
            return Node("tuple", children=items)
        if len(items) == 1:
            return Node("list", children=items, limits=limits)
        return Node("unknown", "its tuple has fixed and repeated items")

    def _describe_class(self, schema: Schema) -> Node:
        """Return the node for a model or a dataclass: a record, wrapped in a node for each kind of custom code.

        "converted" stands for code that runs before the validation, so that any value may fit. "checked" stands for
        code that runs after it, and may reject a value.
        """
        config = schema.get("config", {})
        content = schema["schema"]
        if schema.get("root_model"):
            node = self._describe(content, config)
        elif content["type"] in RECORDS:
            node = self._describe_record(schema["cls"].__name__, content, config)
        elif content["type"] == "function-before" and content["schema"]["type"] in RECORDS:
            record = self._describe_record(schema["cls"].__name__, content["schema"], config)
            node = Node("converted", children=(self._table.add(record),))
        else:
            return CUSTOM_VALIDATOR
        if schema.get("custom_init"):
            return Node("converted", children=(self._table.add(node),))
        hook = getattr(schema["cls"], "model_post_init", None)
        only_sets_private_attributes = getattr(hook, "__name__", "") == "init_private_attributes"
        if schema.get("post_init") and not only_sets_private_attributes:
            return Node("checked", children=(self._table.add(node),))
        return node

    def _describe_record(self, name: str, schema: Schema, config: Schema) -> Node:
        """Return the node with the fields that a class writes or reads. Its child is the type of allowed extra fields.

        A reader that validates its defaults may reject a value that lacks a field, so a "checked" node wraps it.
        """
        extra: Any = schema.get("extra_behavior") or config.get("extra_fields_behavior") or "ignore"
        if "extras_keys_schema" in schema:
            return Node("unknown", "it restricts the names of extra fields")
        if self._writes:
            fields = [*self._iter_written_fields(schema, config), *self._iter_computed_fields(schema, config, extra)]
        else:
            fields = list(self._iter_read_fields(schema, config))
        children = (self._add(schema.get("extras_schema"), config),) if extra == "allow" else ()
        node = Node("record", name, children, tuple(fields), extra=extra)
        if not self._writes and any(_validates_default(field, config) for _, field in _iter_fields(schema)):
            return Node("checked", children=(self._table.add(node),))
        return node

    def _iter_written_fields(self, schema: Schema, config: Schema) -> Iterator[Field]:
        """Yield the fields that a class writes, each with its key in JSON, and whether it is always there.

        The encoder uses aliases (`_writes_aliases`), unless it could then not read a required field back.
        """
        for name, field in _iter_fields(schema):
            if field.get("serialization_exclude") or field.get("init_only"):
                continue
            if self._writes_aliases and _loses_alias(name, field):
                raise Undescribable(f"{name} has an alias that it cannot read, so the names depend on the value")
            key = field.get("serialization_alias", name) if self._writes_aliases else name
            is_always_written = field.get("required", True) and not field.get("serialization_exclude_if")
            yield Field(name, (key,), self._add(field["schema"], config), is_always_written)

    def _iter_computed_fields(self, schema: Schema, config: Schema, extra: str) -> Iterator[Field]:
        """Yield the computed fields that a class writes. An encoder that writes no aliases leaves these out, too."""
        for field in schema.get("computed_fields", ()):
            name = field["property_name"]
            if extra != "ignore":
                raise Undescribable(f"{name} is computed, but its class does not ignore extra fields")
            if self._writes_aliases:
                # Nothing validates the result of a property, and its code may never return some values of its type.
                node = Node("checked", children=(self._add(field["return_schema"], config),))
                is_always_written = not field.get("serialization_exclude_if")
                yield Field(name, (field.get("alias", name),), self._table.add(node), is_always_written)

    def _iter_read_fields(self, schema: Schema, config: Schema) -> Iterator[Field]:
        """Yield the fields that a class reads from JSON, each with all keys under which it is found."""
        for name, field in _iter_fields(schema):
            paths = _list_read_paths(name, field)
            if any(len(path) > 1 for path in paths):
                raise Undescribable(f"{name} is read by an AliasPath")
            if field.get("init") is False:
                continue
            keys = tuple(dict.fromkeys(path[0] for path in paths))
            node = self._add(field["schema"], config)
            yield Field(name, keys, node, _is_required(field))


def _describe_scalar(schema: Schema, config: Schema) -> Node:
    """Return the node for a number, string, date or the like, with the limits of its schema and its class."""
    kind = schema["type"]
    for setting, (default, kinds) in FORMAT_SETTINGS.items():
        if kind in kinds and config.get(setting, default) != default:
            return Node("unknown", f"its class sets {setting}")
    if "now_op" in schema:
        return Node("unknown", "its limit depends on the clock")
    options = dict(schema)
    if kind == "str":
        options = {name: config.get(f"str_{name}") for name in STRING_SETTINGS} | options
        options.setdefault("coerce_numbers_to_str", config.get("coerce_numbers_to_str"))
        if "pattern" in options:
            options.setdefault("regex_engine", config.get("regex_engine"))
            if not isinstance(options["pattern"], str):
                return Node("unknown", "its pattern is compiled")
    elif kind == "float":
        options.pop("allow_inf_nan", None)  # JSON has neither
    elif kind == "url" and "allowed_schemes" in options:
        options["allowed_schemes"] = " ".join(options["allowed_schemes"] or ()) or None
    names = [name for name in options.keys() - NO_LIMITS if options[name] is not False]
    node = Node("scalar", kind, limits=collect_limits(options, names))
    is_strict_number = config.get("strict_numbers") and kind in ("int", "float", "bool")
    return replace(node, strict=bool(is_strict_number or schema.get("strict", config.get("strict"))))


def _has_custom_serializer(schema: Schema) -> bool:
    if "serialization" not in schema:
        return False
    function = schema["serialization"].get("function")
    is_for_url = getattr(function, "__module__", "") == "pydantic.networks"
    return not is_for_url and getattr(function, "__name__", "") != "serialize_sequence_via_list"


def _iter_fields(schema: Schema) -> Iterator[tuple[str, Schema]]:
    if isinstance(schema["fields"], dict):
        return iter(schema["fields"].items())
    return ((field["name"], field) for field in schema["fields"])


def _is_required(field: Schema) -> bool:
    return bool(field.get("required", True)) and field["schema"]["type"] != "default"


def _validates_default(field: Schema, config: Schema) -> bool:
    """Return whether a custom validator also runs if the field is missing."""
    schema = field["schema"]
    if schema["type"] != "default" or not schema.get("validate_default", config.get("validate_default")):
        return False
    return bool(schema["schema"]["type"].startswith("function-"))


def _list_read_paths(name: str, field: Schema) -> list[list[Any]]:
    """Return where the decoder looks for a field, in its order: at each alias, and then at the name."""
    alias = field.get("validation_alias") or name
    if isinstance(alias, str):
        return [[alias], [name]]
    return [*alias, [name]] if isinstance(alias[0], list) else [alias, [name]]


def _loses_alias(name: str, field: Schema) -> bool:
    """Return whether a field is written with an alias that its own class does not read."""
    is_written = not field.get("serialization_exclude")
    return is_written and [field.get("serialization_alias", name)] not in _list_read_paths(name, field)
