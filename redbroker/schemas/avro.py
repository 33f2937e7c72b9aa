"""Avro. It calls fastavro as the serializers of confluent-kafka do, but prepares each schema only once."""

from __future__ import annotations

import json
from io import BytesIO
from pathlib import Path
from typing import Any

from redbroker.schemas.avro_empty_items import check_empty_items, has_empty_items
from redbroker.schemas.registry import Written, library
from redbroker.schemas.schema import Reader, Schema, json_text

__all__ = ["Avro"]

BYTES = ("bytes", {"type": "bytes"})
"""With these schemas, Confluent's serializers write no length before the value."""


class Avro(Schema):
    """An Avro schema, for `app.topic(…, value_schema=Avro(Path("order.avsc")))`. See docs/schemas.md.

    schema    its text, a dict, or the Path of a file. Without one, the app only reads, each record as it was written
    subject   its name in the registry. Default: `TOPIC-value` or `TOPIC-key`
    register  False: only look it up, because something else registers schemas
    """

    _format = "AVRO"

    def __init__(
        self, schema: str | dict[str, Any] | list[Any] | Path | None = None, *, subject: str | None = None,
        register: bool = True,
    ) -> None:  # fmt: skip
        text = json_text(schema, "Avro")
        if text is not None and text[0] == '"':
            text = '{"type":' + text + "}"  # as confluent-kafka registers it
        super().__init__(text, subject, register)
        self._avro, self._validation = library("fastavro"), library("fastavro.validation")
        self._given = None if text is None else json.loads(text)
        named: dict[str, Any] = {}
        try:
            self._parsed = None if text is None else self._avro.parse_schema(self._given, named)
            if text is not None and ('"logicalType"' in text or has_empty_items(self._parsed, named)):
                self._read_back = self._reader(Written(self._format, text, {}))
        except Exception as error:
            raise ValueError(f"The Avro schema is wrong: {type(error).__name__}: {error}. Fix: correct it.") from None

    def _write(self, value: Any) -> bytes:
        try:  # the writer alone would accept 2**40 as an int, and any value as a boolean
            self._validation.validate(value, self._parsed)
        except self._validation.ValidationError as error:
            first = error.errors[0]
            expected = first.schema["type"] if isinstance(first.schema, dict) else first.schema
            raise ValueError(
                f"{first.field or 'it'} does not match the Avro schema: {expected} is expected, and this"
                f" {type(first.datum).__name__} is none"
            ) from None
        if self._given in BYTES:
            return bytes(value)
        data = BytesIO()
        self._avro.schemaless_writer(data, self._parsed, value, strict_allow_default=True)
        return data.getvalue()

    def _reader(self, written: Written) -> Reader:
        given = json.loads(written.text)
        if given in BYTES:
            return bytes
        named: dict[str, Any] = {}
        references = [self._avro.parse_schema(json.loads(text), named) for text in written.references.values()]
        theirs = self._avro.parse_schema(given, named)
        ours = None if given == self._given else self._parsed
        read, resolution_error = self._avro.schemaless_reader, self._avro.read.SchemaResolutionError
        if _is_recursive([theirs, *references]):  # with a record that is nested deeply, the C code ends the process
            read = library("fastavro._read_py").schemaless_reader
        needs_check = has_empty_items([theirs, *references], named)

        def reader(data: bytes) -> Any:
            try:
                if needs_check:
                    check_empty_items(data, theirs, named)
                return read(BytesIO(data), theirs, ours)
            except resolution_error as error:
                raise ValueError(f"its schema is incompatible with that of the app: {error}") from None
            except (EOFError, IndexError):
                raise ValueError("its bytes do not match its Avro schema") from None

        return reader


def _is_recursive(schema: Any, around: tuple[str, ...] = ()) -> bool:
    """Whether a parsed schema has a record that can contain itself. `around`: the records that it is in."""
    if isinstance(schema, str):
        return schema in around
    if isinstance(schema, list):
        return any(_is_recursive(each, around) for each in schema)
    if "fields" in schema:
        return _is_recursive([each["type"] for each in schema["fields"]], (*around, schema["name"]))
    return _is_recursive([schema[each] for each in ("type", "items", "values") if each in schema], around)
