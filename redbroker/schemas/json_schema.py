"""JSON Schema."""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Callable, Iterator
from fractions import Fraction
from pathlib import Path
from typing import Any

from pydantic_core import SchemaError, SchemaValidator, core_schema, from_json

from redbroker.schemas.registry import Written, library
from redbroker.schemas.schema import Reader, Schema, json_text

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
        super().__init__(json_text(schema, "JsonSchema"), subject, register)
        validators = library("jsonschema.validators")
        referencing = library("referencing")
        given = json.loads(self._text or "{}")
        try:
            kind = validators.validator_for(given)
            formats = library("jsonschema").FormatChecker(())
            formats.checks("regex", re.error)(lambda text: not isinstance(text, str) or _search(text))
            kind.check_schema(given, format_checker=formats)
        except Exception as error:
            why = getattr(error, "message", error)
            raise ValueError(f"The JSON Schema is wrong: {why}. Fix: correct it.") from None
        if isinstance(given, dict):
            given.pop("$schema", None)  # at a `$ref` to it, the library would forget the keywords
        kind = validators.extend(kind, _keywords(kind.VALIDATORS))
        self._validator = kind(given, registry=referencing.Registry())  # the default one would download each `$ref`

    def _write(self, value: bytes) -> bytes:
        """Here the value is JSON already, and so is the result of the reader."""
        for error in self._validator.iter_errors(from_json(value, allow_inf_nan=False)):
            rule = f"{error.validator}: {json.dumps(error.validator_value)[:200]}"
            raise ValueError(f"{error.json_path} does not match the JSON Schema, which says {rule}")
        return value

    def _reader(self, written: Written, with_names: bool = False) -> Reader:
        return bytes


def _keywords(usual: dict[str, Any]) -> dict[str, Any]:
    """Checks that agree with pydantic and Java. The library divides floats, and does not know `\\p{L}`."""
    error = library("jsonschema").ValidationError

    def multiple(validator: Any, step: Any, value: Any, _: Any) -> Iterator[Any]:
        if validator.is_type(value, "number") and Fraction(repr(value)) % Fraction(repr(step)):
            yield error("")

    def pattern(validator: Any, text: str, value: Any, _: Any) -> Iterator[Any]:
        if isinstance(value, str) and not _search(text)(value):
            yield error("")

    def by_pattern(validator: Any, schemas: dict[str, Any], value: Any, _: Any) -> Iterator[Any]:
        for text, schema in schemas.items() if isinstance(value, dict) else ():
            for key in filter(_search(text), value):
                yield from validator.descend(value[key], schema, path=key, schema_path=text)

    def additional(validator: Any, rule: Any, value: Any, schema: dict[str, Any]) -> Any:
        if isinstance(value, dict):
            patterns = list(map(_search, schema.get("patternProperties", ())))
            value = {key: each for key, each in value.items() if not any(search(key) for search in patterns)}
        return usual["additionalProperties"](validator, rule, value, {"properties": schema.get("properties", {})})

    return {
        "multipleOf": multiple,
        "pattern": pattern,
        "patternProperties": by_pattern,
        "additionalProperties": additional,
    }


@functools.lru_cache(1_024)
def _search(pattern: str) -> Callable[[str], object]:
    """Pydantic's engine takes linear time. Only Python's has lookarounds."""
    try:
        return SchemaValidator(core_schema.str_schema(pattern=pattern)).isinstance_python
    except SchemaError:
        return re.compile(pattern).search
