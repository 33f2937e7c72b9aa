"""Shows where the type of a topic declares a date, a time or a duration. Pydantic would guess the unit of a number."""

from collections.abc import Iterable, Iterator
from typing import Any

TIMES = frozenset(("datetime", "date", "time", "timedelta"))
CUSTOM_VALIDATORS = ("function-before", "function-wrap", "function-plain")
"""Validators of users that get the value as it is read. The type behind them says nothing about what they expect."""


class Declared:
    """What the app's class expects at one position of a value, for example in the field `order.created`.

    It holds pydantic's core schemas for that position: one, or several for a union.

    key     a cache key, which is equal for positions that have the same schemas
    is_raw  whether a number or a string is expected there, and no time
    times   which of datetime, date, time and timedelta are expected there. Empty if a number is accepted, too
    """

    def __init__(self, schemas: Iterable[Any] = (), schemas_by_ref: dict[str, Any] | None = None) -> None:
        """Collect the schemas that receive the value at this position, and note which time types they expect.

        `schemas_by_ref` has pydantic's shared definitions, to which a schema can refer by their `ref`. If a schema
        accepts an int or a float, no time type counts as expected, so that a number stays a number.
        """
        self._schemas_by_ref = schemas_by_ref or {}
        self._schemas_by_id: dict[int, Any] = {}
        for schema in schemas:
            for inner in self._unwrap(schema):
                self._schemas_by_id[id(inner)] = inner
        self.key = frozenset(self._schemas_by_id)
        type_names = {schema["type"] for schema in self._schemas_by_id.values()}
        accepts_number = "int" in type_names or "float" in type_names
        self.times = frozenset() if accepts_number else TIMES & type_names
        self.is_raw = accepts_number or ("str" in type_names and not self.times)

    def descend(self, field_name: str | None = None) -> Declared:
        """Return what is expected one level deeper: in the items of a list or dict, and in the field with this name."""
        child_schemas = []
        for schema in self._schemas_by_id.values():
            items = schema.get("items_schema") or schema.get("values_schema") or []
            if isinstance(items, list):  # a tuple has a schema for each position
                child_schemas.extend(items)
            else:
                child_schemas.append(items)
            for name, field in _list_fields(schema):
                if field_name and field_name in (name, field.get("validation_alias")):
                    child_schemas.append(field)
        return Declared(child_schemas, self._schemas_by_ref)

    def _unwrap(self, schema: Any) -> Iterator[Any]:
        """Yield the pydantic core schemas that actually validate a value, without the schemas that only wrap them.

        This follows references, wrappers such as `nullable`, each choice of a union, and the first step of a chain. It
        stops at a user's validator that gets the raw value, because that may expect anything.
        """
        if isinstance(schema, tuple):  # a choice of a union can be (schema, label)
            schema = schema[0]
        choices = schema.get("choices") or schema.get("steps", [])[:1]  # only a chain's first step gets the value
        if isinstance(choices, dict):  # a tagged union
            choices = choices.values()
        inner = (
            self._schemas_by_ref.get(schema.get("schema_ref"))
            or schema.get("lax_schema")
            or schema.get("python_schema")
            or schema.get("schema")
        )
        if choices:
            for choice in choices:
                yield from self._unwrap(choice)
        elif inner and schema["type"] not in CUSTOM_VALIDATORS:
            yield from self._unwrap(inner)
        else:
            yield schema


def _list_fields(schema: Any) -> list[tuple[str, Any]]:
    """Return the name and schema of each field. Models have their fields in a dict, and dataclasses in a list."""
    fields = schema.get("fields", {})
    if isinstance(fields, dict):
        return list(fields.items())
    return [(field["name"], field) for field in fields]
