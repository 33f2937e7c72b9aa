"""Avro. fastavro writes and reads the bytes, which are those of Confluent's serializers."""

from __future__ import annotations

import json
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any

from redbroker.base.errors import KafkaError
from redbroker.schemas.avro_limits import check_of
from redbroker.schemas.avro_reading import Resolution, name_in
from redbroker.schemas.avro_types import Type, bare, parse
from redbroker.schemas.avro_writing import Writing
from redbroker.schemas.declared import Declared
from redbroker.schemas.named import named
from redbroker.schemas.registry import Written, library
from redbroker.schemas.schema import Reader, Schema, json_text
from redbroker.wire.record_set import read_varint

__all__ = ["Avro"]


class Avro(Schema):
    """An Avro schema, for `app.topic(…, value_schema=Avro(Path("order.avsc")))`. See docs/guides/schemas.md.

    schema    its text, a dict, or the Path of a file. Without one, the app only reads, each record as it was written
    subject   its name in the registry. Default: `TOPIC-value` or `TOPIC-key`
    register  False: only look it up, because something else registers schemas

    - With `subject=":.shop:orders-value"`, an app uses the context `shop`. Commands and the console need it in the URL
      of the registry: `https://HOST/contexts/.shop`.
    - Schema ids in headers are read. Handlers and streams do not get these headers.
    - If only the writer's or only the app's schema has a logical type, it applies, unless the class needs the plain
      value.

    In a union, such as `value=Paid | Refunded`:

    - A record gets the class with its name. Without one, it gets the class that has most of its fields. If two have
      equally many, it cannot be decoded.
    - A dict that was read can be sent again without "-type", but not a copy of it, nor one from a class or from the
      state or internal topics of streams.
    - A tag selects the record, too: {"kind": "order_paid"} is sent as `OrderPaid`, and so with "type", "event_type" and
      "tag". Such a field, a `Literal` field or msgspec's tag also selects the record that has its text as default.
      Otherwise the first record that fits is used, so consumers must look at the tag.
    - Other producers may use a union of references, or a subject for each type. An app with a schema cannot decode a
      type that this lacks. With `Avro()` or `Protobuf()`, any class that fits is used.
    """

    _format = "AVRO"
    _declared = Declared()

    def __init__(
        self,
        schema: str | dict[str, Any] | list[Any] | Path | None = None,
        *,
        subject: str | None = None,
        register: bool = True,
    ) -> None:
        text = json_text(schema, "Avro")
        if text is not None and text[0] == '"':
            text = '{"type":' + text + "}"  # as confluent-kafka registers it
        super().__init__(text, subject, register)
        self._avro = library("fastavro")
        if text is not None:
            try:
                self._avro.parse_schema(json.loads(text))  # the app's own schema must be flawless
                self._type = parse(text)
                self._bare = self._avro.parse_schema(bare(self._type))
                writing = Writing()
                self._prepare = writing.of(self._type)
                self._has_choices = writing.has_choices
            except Exception as error:
                why = f"{type(error).__name__}: {error}"
                raise ValueError(f"The Avro schema is wrong: {why}. Fix: correct it.") from None

    def _write(self, value: Any) -> bytes:
        prepared = self._prepare(value)
        if _is_raw(self._type):
            return bytes(prepared)
        data = BytesIO()
        self._avro.schemaless_writer(data, self._bare, {"value": prepared})
        return data.getvalue()

    def _reader(self, written: Written, with_names: bool = False) -> Reader:
        return self._readers(written, with_names)[0]

    def _readers(self, written: Written, with_names: bool) -> list[Reader]:
        theirs = parse(written.text, written.references.values())
        ours = theirs if self._text is None else self._type
        names = with_names and (self._has_choices or self._text is None)
        converts = [(usual := Resolution(names)).of(theirs, ours, self._declared)]
        converts += [
            Resolution(names, without=each).of(theirs, ours, self._declared) for each in sorted(usual.one_sided)
        ]
        if _is_raw(theirs):
            return converts
        name = theirs.name if with_names and self._text is None and theirs.kind == "record" else None
        return [self._with_bytes(theirs, each, name) for each in converts]

    def _peeker(self, written: Written) -> Reader:
        theirs = parse(written.text, written.references.values())
        names = [name_in(_branches(self._type) if self._text else [], each) for each in _branches(theirs)]

        def peek(data: bytes) -> str:
            if not 0 <= (at := read_varint(data, 0)[0] if theirs.kind == "union" else 0) < len(names):
                raise ValueError("its bytes do not match its Avro schema")
            return names[at]

        return peek

    def _names(self) -> list[str] | None:
        return [each.name for each in _branches(self._type)] if self._text else None

    def _with_bytes(self, theirs: Type, convert: Callable[[Any], Any], name: str | None) -> Reader:
        read = self._avro.schemaless_reader
        schema = self._avro.parse_schema(bare(theirs))
        check = check_of(theirs)

        def reader(data: bytes) -> Any:
            try:
                check(data)
                value = convert(read(BytesIO(data), schema)["value"])
            except (EOFError, LookupError, KafkaError):
                raise ValueError("its bytes do not match its Avro schema") from None
            except OverflowError:
                raise ValueError("it has a date or a time outside of the years 1 to 9999") from None
            return value if name is None else named(value, name)

        return reader


def _branches(one: Type) -> list[Type]:
    return one.parts if one.kind == "union" else [one]


def _is_raw(one: Type) -> bool:
    """With this schema, Confluent's serializers write no length before the value."""
    return one.kind == "bytes" and "logicalType" not in one.given
