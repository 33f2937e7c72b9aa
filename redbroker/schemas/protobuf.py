"""Protobuf. The registry has the whole .proto file, so each record also says which of its messages it is."""

from __future__ import annotations

import base64
import functools
from datetime import UTC
from typing import Any

from redbroker.schemas.registry import UnavailableError, Written, library
from redbroker.schemas.schema import Reader, Schema
from redbroker.wire.record_set import read_varint

__all__ = ["Protobuf", "is_message", "plain_of"]

BUILT_IN = ("confluent/", "google/protobuf/", "google/type/")
"""Files that each registry knows."""
DEPTH_MAX = 100
MESSAGES_MAX = 256


class Protobuf(Schema):
    """A Protobuf schema, for `app.topic(…, value=OrderMessage, value_schema=Protobuf(OrderMessage))`.

    `message` is a class that protoc has generated. Everything else is as for `Avro`. See docs/schemas.md.
    """

    _format = "PROTOBUF"

    def __init__(self, message: Any = None, *, subject: str | None = None, register: bool = True) -> None:
        library("confluent_kafka.schema_registry.protobuf")  # it also loads the files that are built in
        if message is not None and not is_message(message):
            raise TypeError(f"{message!r} is no Protobuf message. Fix: pass a class that protoc has generated.")
        self._message = message
        if message is not None:
            self._read_back = self._message.FromString
        super().__init__(None if message is None else _text_of(self._message.DESCRIPTOR.file), subject, register)

    def _head(self, client: Any, subject: str) -> bytes:
        descriptor = self._message.DESCRIPTOR
        return self._id(client, subject, self._schema_of(client, descriptor.file)) + _place_of(descriptor)

    def _schema_of(self, client: Any, file: Any) -> Any:
        """The schema of a file. Each file that it imports is a subject with the name of that file."""
        references = []
        for each in file.dependencies:
            if not each.name.startswith(BUILT_IN):
                schema = self._schema_of(client, each)
                self._id(client, each.name, schema)
                version = client.lookup_schema(each.name, schema).version
                references.append(self._package.SchemaReference(each.name, each.name, version))
        return self._package.Schema(_text_of(file), self._format, references)

    def _write(self, value: Any) -> bytes:
        message = value if isinstance(value, self._message) else self._message(**value)
        data: bytes = message.SerializeToString(deterministic=True)  # equal keys need equal bytes
        return data

    def _reader(self, written: Written) -> Reader:
        """The reader returns messages."""
        try:
            file = _file_of(written.text, "written.proto")
            imported = {name: _file_of(text, name) for name, text in written.references.items()}
        except Exception:
            if self._message is None:
                raise UnavailableError(
                    "it does not return a Protobuf schema with format=serialized. Fix: pass the class to Protobuf(…)"
                ) from None
            file = None  # the class is enough
        pool = _pool_of(file, imported) if self._message is None else None

        @functools.lru_cache(MESSAGES_MAX)
        def class_at(place: tuple[int, ...]) -> Any:
            if file is None:
                return self._message
            names, messages = [], file.message_type
            for index in place:
                if not 0 <= index < len(messages):
                    raise ValueError("it names a message that its Protobuf schema does not have")
                names.append(messages[index].name)
                messages = messages[index].nested_type
            if pool is not None:
                found = pool.FindMessageTypeByName(".".join(filter(None, (file.package, *names))))
                return library("google.protobuf.message_factory").GetMessageClass(found)
            if names[-1] != self._message.DESCRIPTOR.name:
                raise ValueError(f"it is the message {names[-1]}, not {self._message.DESCRIPTOR.name}")
            return self._message

        def reader(data: bytes) -> Any:
            place, start = _read_place(data)
            return class_at(place).FromString(data[start:])

        return reader


def is_message(kind: Any) -> bool:
    """Whether this is the class of a Protobuf message."""
    return isinstance(kind, type) and hasattr(kind, "DESCRIPTOR") and hasattr(kind, "SerializeToString")


def plain_of(message: Any) -> Any:
    """A message as a dict. Optional fields that are not set are None, enums are names, and timestamps datetimes."""
    if message.DESCRIPTOR.full_name == "google.protobuf.Timestamp":
        return message.ToDatetime(UTC)
    if message.DESCRIPTOR.full_name == "google.protobuf.Duration":
        return message.ToTimedelta()
    plain: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.has_presence:
            plain[field.name] = _plain(field, value) if message.HasField(field.name) else None
        elif isinstance(value, str | bytes | int | float):
            plain[field.name] = _plain(field, value)
        elif field.message_type is not None and field.message_type.GetOptions().map_entry:
            plain[field.name] = {key: _plain(field.message_type.fields_by_name["value"], value[key]) for key in value}
        else:
            plain[field.name] = [_plain(field, each) for each in value]
    return plain


def _plain(field: Any, value: Any) -> Any:
    if field.enum_type is not None and value in field.enum_type.values_by_number:
        return field.enum_type.values_by_number[value].name
    return value if field.message_type is None else plain_of(value)


def _text_of(file: Any) -> str:
    return base64.b64encode(file.serialized_pb).decode()


def _file_of(text: str, name: str) -> Any:
    kind = library("google.protobuf.descriptor_pb2").FileDescriptorProto
    file = kind.FromString(base64.b64decode(text, validate=True))
    file.name = name
    return file


def _pool_of(file: Any, imported: dict[str, Any]) -> Any:
    """The descriptors of a file and of all that it imports."""
    pools = library("google.protobuf.descriptor_pool")
    pool, added = pools.DescriptorPool(), set()

    def add(one: Any) -> None:
        added.add(one.name)
        for name in one.dependency:
            if name not in added:
                add(imported.get(name) or _file_of(_text_of(pools.Default().FindFileByName(name)), name))
        pool.Add(one)

    add(file)
    return pool


def _place_of(descriptor: Any) -> bytes:
    """Where a message is in its file: the number of indexes, and the indexes. The first message is a single 0."""
    file, indexes = _file_of(_text_of(descriptor.file), ""), []
    messages = file.message_type
    for name in descriptor.full_name.removeprefix(file.package).lstrip(".").split("."):
        indexes.append([each.name for each in messages].index(name))
        messages = messages[indexes[-1]].nested_type
    data = bytearray()
    for number in [0] if indexes == [0] else [len(indexes), *indexes]:
        rest = number << 1
        while rest > 0x7F:
            data.append(rest & 0x7F | 0x80)
            rest >>= 7
        data.append(rest)
    return bytes(data)


def _read_place(data: bytes) -> tuple[tuple[int, ...], int]:
    """Return the indexes, and where the message begins."""
    if data[:1] == b"\0":
        return (0,), 1
    indexes = []
    try:
        count, at = read_varint(data, 0)
        for _ in range(count if count <= DEPTH_MAX else 0):
            index, at = read_varint(data, at)
            indexes.append(index)
    except Exception:
        indexes = []
    if not indexes:
        raise ValueError("it does not say which Protobuf message it is")
    return tuple(indexes), at
