"""Builds and inspects pydantic's schemas for the arguments and results of jobs."""

from collections.abc import Callable
from typing import Annotated, Any

from pydantic import PlainSerializer, PlainValidator
from pydantic_core import core_schema

from redbroker.client.serializers import has_structs
from redbroker.client.values.serdes import iter_schemas

CONTAINERS = ("nullable", "union", "list", "tuple", "set", "frozenset", "dict")


def build_plain_schema(annotation: Any, handler: Any) -> Any:
    """Return the schema that writes and reads plain JSON. If the type has structs of msgspec, msgspec converts it."""
    if has_structs(annotation):
        import msgspec

        decode = PlainValidator(lambda value: msgspec.json.decode(msgspec.json.encode(value), type=annotation))
        return handler.generate_schema(Annotated[Any, decode, PlainSerializer(msgspec.to_builtins)])
    return rewrite_schema(handler.generate_schema(annotation), make_number_strict)


def build_tagged_schema(annotation: Any, handler: Any) -> Any:
    """Return the schema that checks the Python values which were read from tagged JSON."""
    if has_structs(annotation):
        import msgspec

        return core_schema.no_info_plain_validator_function(lambda value: msgspec.convert(value, type=annotation))
    return rewrite_schema(build_plain_schema(annotation, handler), accept_whole_type)


def rewrite_schema(schema: Any, rewrite: Callable[[Any], Any]) -> Any:
    """Return a copy of a schema with `rewrite` applied inside unions and containers. Classes keep their own rules."""
    if isinstance(schema, list):
        return [rewrite_schema(item, rewrite) for item in schema]
    if not isinstance(schema, dict):
        return schema
    if schema["type"] not in CONTAINERS:
        return rewrite(schema)
    nested_keys = schema.keys() & {"schema", "choices", "items_schema", "values_schema"}
    return schema | {key: rewrite_schema(schema[key], rewrite) for key in nested_keys}


def make_number_strict(schema: Any) -> Any:
    """Return a schema that converts nothing to a number or bool, such as "007" to 7."""
    return schema | {"strict": True} if schema["type"] in ("int", "float", "bool") else schema


def accept_whole_type(schema: Any) -> Any:
    """Return a schema in which a `Decimal` may be infinite, and an `Iterable` is not turned into an iterator."""
    if schema == core_schema.decimal_schema():
        return core_schema.decimal_schema(allow_inf_nan=True)
    if schema["type"] != "generator":
        return schema
    item = rewrite_schema(schema.get("items_schema", core_schema.any_schema()), accept_whole_type)
    return core_schema.union_schema(
        [
            core_schema.list_schema(item),
            core_schema.tuple_schema([item], variadic_item_index=0),
            core_schema.set_schema(item),
            core_schema.frozenset_schema(item),
        ]
    )


def list_classes(schema: Any) -> list[type]:
    """Return the enums, dataclasses and models that a schema names."""
    classes = []
    for part in iter_schemas(schema):
        if part["type"] in ("enum", "dataclass", "model"):
            classes.append(part["cls"])
        elif part["type"] == "literal":
            classes += map(type, part["expected"])
    return classes
