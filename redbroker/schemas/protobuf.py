"""Protobuf. The registry has the whole .proto file, so each record also says which of its messages it is."""

from __future__ import annotations

import base64
import copy
import functools
import re
from typing import Any

from redbroker.schemas.protobuf_limits import UNSET_IN_CLASS, check_of
from redbroker.schemas.protobuf_values import message_of
from redbroker.schemas.registry import Written, context_of, library
from redbroker.schemas.schema import Reader, Schema
from redbroker.wire.record_set import read_varint

__all__ = ["Protobuf", "is_message"]

BUILT_IN = ("confluent/", "google/protobuf/", "google/type/")
"""Files that each registry knows."""
DEPTH_MAX = 100
MESSAGES_MAX = 256
BLOCKS = re.compile(
    r"""//.*|/\*(?s:.*?)(?:\*/|\Z)|"(?:[^"\\]|\\.)*"?|'(?:[^'\\]|\\.)*'?|\bmessage\s+(\w+)\s*\{|([{}])"""
)
"""In a .proto file: comments, texts, the start of a message, and other braces."""


class Protobuf(Schema):
    """A Protobuf schema, for `app.topic(…, value=OrderMessage, value_schema=Protobuf(OrderMessage))`.

    message        a class that protoc has generated
    plain_structs  `Struct`, `ListValue` and `Value` are values of JSON, instead of dicts of their fields

    Everything else is as for `Avro`. See docs/guides/schemas.md.

    Files that the message imports are registered, too. Karapace and Apicurio cannot return every schema with
    `format=serialized`. Then apps need the class, and the console and commands show bytes.
    """

    _format = "PROTOBUF"
    _unset = 1.0
    """What a field that is not set counts for the limit of a value."""

    def __init__(
        self, message: Any = None, *, subject: str | None = None, register: bool = True, plain_structs: bool = False
    ) -> None:
        library("confluent_kafka.schema_registry.protobuf")  # it also loads the files that are built in
        if message is not None and not is_message(message):
            raise TypeError(f"{message!r} is no Protobuf message. Fix: pass a class that protoc has generated.")
        self._message = message
        self._plain_structs = bool(plain_structs)
        super().__init__(None if message is None else _text_of(self._message.DESCRIPTOR.file), subject, register)

    def _for_class(self) -> Protobuf:
        """The same for a topic whose values stay messages."""
        found = copy.copy(self)
        found._unset = UNSET_IN_CLASS
        return found

    def _head(self, client: Any, subject: str) -> bytes:
        descriptor = self._message.DESCRIPTOR
        return self._id(client, subject, self._schema_of(client, descriptor.file, context_of(subject))) + _place_of(
            descriptor
        )

    def _schema_of(self, client: Any, file: Any, context: str) -> Any:
        """The schema of a file. Each file that it imports is a subject with the name of that file."""
        references = []
        for each in file.dependencies:
            if not each.name.startswith(BUILT_IN):
                schema = self._schema_of(client, each, context)
                subject = context + each.name
                self._id(client, subject, schema)
                version = client.lookup_schema(subject, schema).version
                references.append(self._package.SchemaReference(each.name, subject, version))
        return self._package.Schema(_text_of(file), self._format, references)

    def _write(self, value: Any) -> bytes:
        message = message_of(self._message.DESCRIPTOR, value, self._plain_structs)
        data: bytes = message.SerializeToString(deterministic=True)  # equal keys need equal bytes
        return data

    def _read_back(self, with_names: bool) -> Reader:
        return _parser(self._message, self._unset)

    def _peeker(self, written: Written) -> Reader:
        file = self._file(written)
        return lambda data: _names_at(file, _read_place(data)[0])[-1]

    def _names(self) -> list[str] | None:
        return None if self._message is None else [self._message.DESCRIPTOR.name]

    def _file(self, written: Written) -> Any:
        try:
            return _file_of(written.text, "written.proto")
        except ValueError:
            if self._message is None:
                raise ValueError(
                    "the registry does not return it with format=serialized. Fix: pass the class to Protobuf(…)"
                ) from None
            return _outline_of(written.text)

    def _reader(self, written: Written, with_names: bool = False) -> Reader:
        """The reader returns messages."""
        file = self._file(written)
        imported = {name: _file_of(text, name) for name, text in written.references.items() if self._message is None}
        pool = _pool_of(file, imported) if self._message is None else None

        @functools.lru_cache(MESSAGES_MAX)
        def parser_at(place: tuple[int, ...]) -> Reader:
            names = _names_at(file, place)
            if pool is not None:
                found = pool.FindMessageTypeByName(".".join(filter(None, (file.package, *names))))
                return _parser(library("google.protobuf.message_factory").GetMessageClass(found))
            if names[-1] != self._message.DESCRIPTOR.name:
                raise ValueError(f"it is the message {names[-1]}, not {self._message.DESCRIPTOR.name}")
            return _parser(self._message, self._unset)

        def reader(data: bytes) -> Any:
            place, start = _read_place(data)
            return parser_at(place)(data[start:])

        return reader


def is_message(kind: Any) -> bool:
    """Whether this is the class of a Protobuf message."""
    return isinstance(kind, type) and hasattr(kind, "DESCRIPTOR") and hasattr(kind, "SerializeToString")


def _names_at(file: Any, place: tuple[int, ...]) -> list[str]:
    """The names of the messages around a message, and its own."""
    names = []
    messages = file.message_type
    for index in place:
        if not 0 <= index < len(messages):
            raise ValueError("it names a message that its Protobuf schema does not have")
        names.append(messages[index].name)
        messages = messages[index].nested_type
    return names


def _parser(kind: Any, unset: float = 1) -> Reader:
    check = check_of(kind.DESCRIPTOR, unset)
    return lambda data: kind.FromString(check(data))


def _outline_of(text: str) -> Any:
    """A file that has only the names of the messages in the text of a .proto file."""
    file = _file_of("", "")
    around = [file.message_type]
    for name, brace in BLOCKS.findall(text):
        if brace == "}":
            around.pop()
        elif name or brace:
            around.append(around[-1].add(name=name).nested_type if name else None)
    return file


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
    pool = pools.DescriptorPool()
    added = set()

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
    file = _file_of(_text_of(descriptor.file), "")
    indexes = []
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
