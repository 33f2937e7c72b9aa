"""JSON Schema."""

import json
from pathlib import Path
from typing import Any

from pydantic_core import from_json

from redbroker.features.schemas.libraries import explain_missing_extra
from redbroker.features.schemas.registry import WriterSchema
from redbroker.features.schemas.schema import Reader, Schema, load_json_text

__all__ = ["JsonSchema"]


class JsonSchema(Schema):
    """A JSON Schema, for `app.topic(…, value_schema=JsonSchema(Order.model_json_schema()))`.

    The arguments are those of `Avro`. See docs/guides/schemas.md.

    A `$ref` must point into this schema. When a record is read, only the class checks it, and sets the defaults.
    """

    _format = "JSON"

    def __init__(
        self, schema: str | dict[str, Any] | Path | None = None, *, subject: str | None = None, register: bool = True
    ) -> None:
        super().__init__(load_json_text(schema, "JsonSchema"), subject, register)
        with explain_missing_extra():
            from redbroker.features.schemas.json_validation import build_validator
        self._validator = build_validator(json.loads(self._text or "{}"))

    def _write(self, value: bytes) -> bytes:
        """Check a value that is JSON already, and return it unchanged. Raises ValueError for its first mismatch."""
        for error in self._validator.iter_errors(from_json(value, allow_inf_nan=False)):
            rule = f"{error.validator}: {json.dumps(error.validator_value)[:200]}"
            raise ValueError(f"{error.json_path} does not match the JSON Schema, which says {rule}")
        return value

    def _build_reader(self, written: WriterSchema, with_names: bool = False) -> Reader:
        """Return a decoder that leaves the JSON as it is, because the app's class parses and checks it."""
        return bytes
