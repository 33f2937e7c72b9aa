"""The JSON Schema of a type, as `make_serializer` encodes it."""

from collections.abc import Callable, Iterator
from typing import Any

from pydantic import TypeAdapter
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaMode

from redbroker.client.serializers import has_structs

KEYWORDS_WITH_NAMED_SCHEMAS = (
    "properties",
    "patternProperties",
    "$defs",
    "definitions",
    "dependencies",
    "dependentSchemas",
)


class _Generator(GenerateJsonSchema):
    """Pydantic's generator of JSON Schemas, in which a field that only the user's code can read may have any value."""

    ignored_warning_kinds = {"skipped-choice", "non-serializable-default"}  # noqa: RUF012

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> dict[str, Any]:
        return {}

    def model_fields_schema(self, schema: Any) -> dict[str, Any]:
        """Return the schema of a model, without its computed fields in `required`.

        The app sends a computed field only if the model accepts it when it is decoded, so records may lack it.
        """
        json_schema = super().model_fields_schema(schema)
        required = [
            name for name in json_schema.pop("required", ()) if not json_schema["properties"][name].get("readOnly")
        ]
        return json_schema | {"required": required}


def json_schema_of(data_type: Any, mode: JsonSchemaMode = "serialization", by_alias: bool = True) -> dict[str, Any]:
    """Return the JSON Schema of a type or `TypeAdapter`. A class has its fields at the top, and others in `$defs`."""
    if has_structs(data_type):
        import msgspec

        schema = msgspec.json.schema(data_type)
    else:
        adapter = data_type if isinstance(data_type, TypeAdapter) else TypeAdapter(data_type)
        schema = adapter.json_schema(mode=mode, by_alias=by_alias, schema_generator=_Generator)
    root_name = schema.pop("$ref", "").rpartition("/")[2]  # empty unless the top is only a reference
    root_definition: dict[str, Any] = schema.get("$defs", {}).get(root_name, {})
    return root_definition | schema


def has_aliases(data_type: Any) -> bool:
    """Return whether `by_alias` can change the JSON Schema of a type. With msgspec, it never does."""
    if has_structs(data_type):
        return False
    parts = walk_schema(TypeAdapter(data_type).core_schema)
    return any("validation_alias" in part or "serialization_alias" in part or "alias" in part for part in parts)


def written_schema(data_type: Any) -> dict[str, Any]:
    """Return the JSON Schema of the values that the app sends for a type.

    Fields are named by their aliases, unless the type could not decode one of its own aliases. A field with a constant
    value, such as `type: Literal["paid"]`, is required even if it has a default: it shows the type of the record.
    """
    if has_structs(data_type):
        return json_schema_of(data_type)
    adapter = data_type if isinstance(data_type, TypeAdapter) else TypeAdapter(data_type)
    parts = walk_schema(adapter.core_schema)
    aliased_fields = [part for part in parts if isinstance(part.get("serialization_alias"), str)]
    # A validation alias can be a nested list of choices, so search its `repr`.
    reads_its_aliases = all(
        repr(field["serialization_alias"]) in repr(field.get("validation_alias")) for field in aliased_fields
    )
    schema = json_schema_of(adapter, by_alias=reads_its_aliases)
    tags = [name for name, field in schema.get("properties", {}).items() if field.keys() >= {"const", "default"}]
    if not tags:
        return schema
    return schema | {"required": sorted({*schema.get("required", ()), *tags})}


def as_draft_7(schema: Any, pointer: str) -> Any:
    """Convert a JSON Schema to draft 7, the dialect of AsyncAPI. Defaults are left out: they may be secret.

    `pointer` is where the result will be in the document. References within the schema get it as their prefix.
    """
    if isinstance(schema, list):
        return [as_draft_7(item, pointer) for item in schema]
    if not isinstance(schema, dict):
        return schema
    converted = {}
    tuple_keywords = {"prefixItems": "items", "items": "additionalItems"} if "prefixItems" in schema else {}
    for keyword, value in schema.items():
        if keyword in KEYWORDS_WITH_NAMED_SCHEMAS:
            converted[keyword] = {name: as_draft_7(subschema, pointer) for name, subschema in value.items()}
        elif keyword == "$ref":
            if value[:2] in ("#", "#/"):
                converted["$ref"] = pointer + value[1:]
            else:  # it refers to another document
                converted["x-ref"] = value
        elif keyword in ("exclusiveMinimum", "exclusiveMaximum") and isinstance(value, bool):
            if value:  # in draft 4, this is a flag, and `minimum` or `maximum` has the number
                converted[keyword] = schema[keyword.removeprefix("exclusive").lower()]
        elif keyword in ("const", "enum", "examples"):  # they contain values, not schemas
            converted[keyword] = value
        elif keyword not in ("default", "discriminator", "$schema", "$id", "id"):
            converted[tuple_keywords.get(keyword, keyword)] = as_draft_7(value, pointer)
    return converted


def walk_schema(schema: Any, stop_at: Callable[[dict[str, Any]], bool] = lambda _: False) -> Iterator[dict[str, Any]]:
    """Yield each dictionary in a schema of pydantic. Do not descend into those for which `stop_at` is true."""
    if isinstance(schema, dict):
        yield schema
        if not stop_at(schema):
            yield from walk_schema(list(schema.values()), stop_at)
    elif isinstance(schema, list | tuple):
        for child in schema:
            yield from walk_schema(child, stop_at)
