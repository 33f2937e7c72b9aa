"""Avro. fastavro writes and reads the bytes, which are those of Confluent's serializers."""

import copy
import json
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any

from redbroker.base.errors import KafkaError
from redbroker.features.schemas.avro_deep import DeepReader
from redbroker.features.schemas.avro_limits import build_limit_check
from redbroker.features.schemas.avro_reading import Resolution, resolve_name
from redbroker.features.schemas.avro_types import Type, parse, reduce_schema
from redbroker.features.schemas.avro_units import warn_of_no_unit
from redbroker.features.schemas.avro_writing import PreparerBuilder
from redbroker.features.schemas.declared import Declared
from redbroker.features.schemas.libraries import explain_missing_extra
from redbroker.features.schemas.named import attach_name
from redbroker.features.schemas.registry import WriterSchema
from redbroker.features.schemas.schema import Reader, Schema, load_json_text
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
    - A value that fits several records equally well is refused. To choose, use a class with the name of the record,
      or add this name to a dict as "-type".
    - A dict that was read is sent again as the same record. A copy of it needs "-type", and so does a dict from a class
      or from the state or internal topics of streams.
    - A tag selects the record, too: {"kind": "order_paid"} is sent as `OrderPaid`, and so with "type", "event_type" and
      "tag". Such a field, a `Literal` field or msgspec's tag also selects the record that has its value as default.
      Otherwise the first record that fits is used, so consumers must look at the tag.
    - Other producers may use a union of references, or a subject for each type. An app with a schema cannot decode a
      type that this lacks. With `Avro()` or `Protobuf()`, any class that fits is used.
    """

    _format = "AVRO"
    _declared = Declared()
    _declared_by = ""  # for warnings, such as `value=Order of the topic orders`

    def __init__(
        self,
        schema: str | dict[str, Any] | list[Any] | Path | None = None,
        *,
        subject: str | None = None,
        register: bool = True,
    ) -> None:
        schema_json = load_json_text(schema, "Avro")
        if schema_json is not None and schema_json[0] == '"':  # only the name of a type, such as "string"
            schema_json = '{"type":' + schema_json + "}"  # as confluent-kafka registers it
        super().__init__(schema_json, subject, register)
        with explain_missing_extra():
            import fastavro
        if schema_json is not None:
            try:
                fastavro.parse_schema(json.loads(schema_json))  # the app's own schema must be flawless
                self._type = parse(schema_json)
                self._reduced_schema = fastavro.parse_schema(reduce_schema(self._type))
                builder = PreparerBuilder()
                self._prepare = builder.build(self._type)
                self._has_choices = builder.has_choices
            except Exception as error:
                reason = f"{type(error).__name__}: {error}"
                raise ValueError(f"The Avro schema is wrong: {reason}. Fix: correct it.") from None

    def _copy_for_part(self, part: str) -> Avro:
        """Return a copy of this schema for the keys or the values of one topic. `part` is `key` or `value`."""
        schema = copy.copy(self)
        if part == "key" and self._text is not None:
            schema._prepare = PreparerBuilder(for_keys=True).build(self._type)
        return schema

    def _write(self, value: Any) -> bytes:
        """Encode a plain value with the app's schema. Raises ValueError if it does not match."""
        import fastavro

        prepared = self._prepare(value)
        if _is_raw_bytes(self._type):
            return bytes(prepared)
        data = BytesIO()
        # The schema from `reduce_schema` wraps the app's type in a record with the one field "value".
        fastavro.schemaless_writer(data, self._reduced_schema, {"value": prepared})
        return data.getvalue()

    def _build_reader(self, written: WriterSchema, with_names: bool = False) -> Reader:
        """Return the function that decodes values of the `written` schema, and applies all logical types."""
        return self._build_readers(written, with_names)[0]

    def _build_readers(self, written: WriterSchema, with_names: bool) -> list[Reader]:
        """Return functions that decode values of the `written` schema to the app's schema, if it has one.

        The caller tries them in order, until the app's class accepts a result. The first applies all logical types, so
        it returns a date instead of an int, for example. But if only one of the two schemas has a logical type, the
        class may expect the plain int. So for each schema that has such types, a further function ignores them.

        With `with_names`, decoded records and enums carry the name of their type where it is needed to choose a class.
        """
        writer_type = parse(written.text, written.references.values())
        has_schema = self._text is not None
        reader_type = self._type if has_schema else writer_type
        attach_names = with_names and (self._has_choices or not has_schema)
        resolution = Resolution(attach_names)
        converters = [resolution.build_converter(writer_type, reader_type, self._declared)]
        for label in sorted(resolution.without_unit):
            warn_of_no_unit(self._declared_by, label)
        for side in sorted(resolution.one_sided):
            plainer_resolution = Resolution(attach_names, ignored_side=side)
            converters.append(plainer_resolution.build_converter(writer_type, reader_type, self._declared))
        if _is_raw_bytes(writer_type):  # the data are the value itself, without any Avro encoding
            return converters
        record_name = None
        if with_names and not has_schema and writer_type.kind == "record":
            record_name = writer_type.name
        return [self._build_decoder(writer_type, convert, record_name) for convert in converters]

    def _build_name_reader(self, written: WriterSchema) -> Reader:
        """Return a function that finds the name of a value's type from its bytes, without decoding the value.

        If the writer's type matches a type in the app's schema, perhaps by an alias, the name in the app's schema is
        used.
        """
        writer_type = parse(written.text, written.references.values())
        reader_branches = self._type.branches if self._text else []
        names = [resolve_name(reader_branches, branch) for branch in writer_type.branches]

        def read_name(data: bytes) -> str:
            index = 0
            if writer_type.kind == "union":
                index, _ = read_varint(data, 0)  # a union's value begins with the index of its branch
            if not 0 <= index < len(names):
                raise ValueError("its bytes do not match its Avro schema")
            return names[index]

        return read_name

    def _list_type_names(self) -> list[str] | None:
        """Return the name of the app's type, or those of the branches of its union. None if it has no schema."""
        return [branch.name for branch in self._type.branches] if self._text else None

    def _build_decoder(self, writer_type: Type, convert: Callable[[Any], Any], record_name: str | None) -> Reader:
        """Return a function that checks the limits of a value, decodes it with fastavro, and applies `convert`.

        With a `record_name`, the result carries this name. Bytes that do not match raise ValueError.
        """
        import fastavro

        read: Callable[..., Any] = fastavro.schemaless_reader
        schema = fastavro.parse_schema(reduce_schema(writer_type))
        check_limits = build_limit_check(writer_type)

        def decode(data: bytes) -> Any:
            try:
                check_limits(data)
                try:
                    raw = read(BytesIO(data), schema)["value"]  # `reduce_schema` wraps the type in a record
                except RecursionError:
                    raw = DeepReader(data, read).read(writer_type)
                value = convert(raw)
            except EOFError, LookupError, KafkaError:
                raise ValueError("its bytes do not match its Avro schema") from None
            except OverflowError:
                raise ValueError("it has a date or a time outside of the years 1 to 9999") from None
            return value if record_name is None else attach_name(value, record_name)

        return decode


def _is_raw_bytes(root: Type) -> bool:
    """Return whether the whole schema is just `bytes`. Confluent's serializers then write no length before a value."""
    return root.kind == "bytes" and "logicalType" not in root.definition
