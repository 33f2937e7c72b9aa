"""Shows where the type of a topic declares a date, a time or a duration. Pydantic would guess the unit of a number."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

TIMES = frozenset(("datetime", "date", "time", "timedelta"))
OWN_CODE = ("function-before", "function-wrap", "function-plain")
"""Validators that get the value as it is read."""


class Declared:
    """The parts of a schema of pydantic that get one part of a value. `key` is equal for the same parts."""

    def __init__(self, schemas: Iterable[Any] = (), by_ref: dict[str, Any] | None = None) -> None:
        self._by_ref = by_ref or {}
        self._schemas = {id(each): each for schema in schemas for each in self._within(schema)}
        self.key = frozenset(self._schemas)
        kinds = {each["type"] for each in self._schemas.values()}
        self.times = frozenset() if kinds & {"int", "float"} else TIMES & kinds

    def part(self, name: str | None = None) -> Declared:
        """The same for a field, or without a name for the items."""
        found = []
        for schema in self._schemas.values():
            items = schema.get("items_schema") or schema.get("values_schema") or []
            fields = schema.get("fields", {})
            found += items if isinstance(items, list) else [items]
            for key, each in fields.items() if isinstance(fields, dict) else ((one["name"], one) for one in fields):
                found += [each] if name and name in (key, each.get("validation_alias")) else []
        return Declared(found, self._by_ref)

    def _within(self, schema: Any) -> Iterator[Any]:
        schema = schema[0] if isinstance(schema, tuple) else schema  # a choice with its label
        inner = self._by_ref.get(schema.get("schema_ref")) or schema.get("lax_schema") or schema.get("python_schema")
        if choices := schema.get("choices") or schema.get("steps", [])[:1]:
            for each in choices.values() if isinstance(choices, dict) else choices:
                yield from self._within(each)
        elif (inner := inner or schema.get("schema")) and schema["type"] not in OWN_CODE:
            yield from self._within(inner)
        else:
            yield schema
