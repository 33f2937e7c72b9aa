"""Shows where the type of a topic declares a date, a time or a duration. Pydantic would guess the unit of a number."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

TIMES = frozenset(("datetime", "date", "time", "timedelta"))
CUSTOM_VALIDATORS = ("function-before", "function-wrap", "function-plain")
"""Validators of users that get the value as it is read. The type behind them says nothing about what they expect."""


class Declared:
    """What the app's class expects at one position of a value, as core schemas of pydantic. A union gives several.

    key     equal for positions that have the same schemas
    times   which of `TIMES` are expected. Empty if a number is accepted, too
    """

    def __init__(self, schemas: Iterable[Any] = (), by_ref: dict[str, Any] | None = None) -> None:
        """Collect the schemas that receive the value at this position, and note which time types they expect.

        `by_ref` has the definitions to which a schema can refer, by their `ref`. If a schema accepts a number, no time
        type counts as expected, because the number may be meant as a number.
        """
        self._by_ref = by_ref or {}
        self._schemas_by_id: dict[int, Any] = {}
        for schema in schemas:
            for inner in self._unwrap(schema):
                self._schemas_by_id[id(inner)] = inner
        self.key = frozenset(self._schemas_by_id)
        type_names = {schema["type"] for schema in self._schemas_by_id.values()}
        accepts_number = "int" in type_names or "float" in type_names
        self.times = frozenset() if accepts_number else TIMES & type_names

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
        return Declared(child_schemas, self._by_ref)

    def _unwrap(self, schema: Any) -> Iterator[Any]:
        """Yield the schemas that really receive a value: look through references, wrappers, unions and chains."""
        if isinstance(schema, tuple):  # a choice with its label
            schema = schema[0]
        choices = schema.get("choices") or schema.get("steps", [])[:1]  # only a chain's first step gets the value
        if isinstance(choices, dict):  # a tagged union
            choices = choices.values()
        inner = (
            self._by_ref.get(schema.get("schema_ref"))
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
