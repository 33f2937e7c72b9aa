"""JSON Schema."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from pydantic_core import from_json

from redbroker.schemas.registry import Written, library
from redbroker.schemas.schema import Reader, Schema, json_text

__all__ = ["JsonSchema"]


class JsonSchema(Schema):
    """A JSON Schema, for `app.topic(…, value_schema=JsonSchema(Order.model_json_schema()))`. See docs/schemas.md.

    The arguments are those of `Avro`.
    """

    _format = "JSON"

    def __init__(
        self, schema: str | dict[str, Any] | Path | None = None, *, subject: str | None = None, register: bool = True
    ) -> None:
        super().__init__(json_text(schema, "JsonSchema"), subject, register)
        validators, referencing = library("jsonschema.validators"), library("referencing")
        given = json.loads(self._text or "{}")
        try:
            kind = validators.validator_for(given)
            kind.check_schema(given)
        except Exception as error:
            why = getattr(error, "message", error)
            raise ValueError(f"The JSON Schema is wrong: {why}. Fix: correct it.") from None
        self._validator = kind(given, registry=referencing.Registry())  # the default one would download each `$ref`

    def _write(self, value: bytes) -> bytes:
        """Here the value is JSON already, and so is the result of the reader."""
        for error in self._validator.iter_errors(from_json(value)):
            rule = f"{error.validator}: {json.dumps(error.validator_value)[:200]}"
            raise ValueError(f"{error.json_path} does not match the JSON Schema, which says {rule}")
        return value

    def _reader(self, written: Written) -> Reader:
        return bytes
