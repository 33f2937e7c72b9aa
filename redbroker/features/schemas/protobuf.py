"""Protobuf. The registry has the whole .proto file, so each record also says which of its messages it is."""

import copy
import functools
from typing import TYPE_CHECKING, Any

from redbroker.features.schemas.libraries import explain_missing_extra
from redbroker.features.schemas.protobuf_files import (
    build_pool,
    decode_file,
    encode_file,
    encode_path,
    parse_outline,
    read_path,
    resolve_path,
)
from redbroker.features.schemas.protobuf_limits import UNSET_IN_CLASS, build_limit_check
from redbroker.features.schemas.protobuf_values import build_message
from redbroker.features.schemas.registry import WriterSchema, extract_context
from redbroker.features.schemas.schema import Reader, Schema

if TYPE_CHECKING:
    from confluent_kafka.schema_registry import Schema as RegistrySchema
    from confluent_kafka.schema_registry import SchemaRegistryClient
    from google.protobuf.descriptor import FileDescriptor
    from google.protobuf.descriptor_pb2 import FileDescriptorProto

__all__ = ["Protobuf", "is_message"]

BUILT_IN = ("confluent/", "google/protobuf/", "google/type/")
"""Files that each registry knows."""

MESSAGES_MAX = 256
"""How many decoders are cached for the messages of one schema."""


class Protobuf(Schema):
    """A Protobuf schema, for `app.topic(…, value=OrderMessage, value_schema=Protobuf(OrderMessage))`.

    message        a class that protoc has generated
    plain_structs  `Struct`, `ListValue` and `Value` are values of JSON, instead of dicts of their fields

    Everything else is as for `Avro`. See docs/guides/schemas.md.

    Files that the message imports are registered, too. Karapace and Apicurio cannot return every schema with
    `format=serialized`. Then apps need the class, and the console and commands show bytes.
    """

    _format = "PROTOBUF"
    _unset_weight = 1.0
    """What a field that is not set counts for the limit of a value."""

    def __init__(
        self, message: Any = None, *, subject: str | None = None, register: bool = True, plain_structs: bool = False
    ) -> None:
        with explain_missing_extra():
            import confluent_kafka.schema_registry.protobuf  # noqa: F401 - it also loads the files that are built in
        if message is not None and not is_message(message):
            raise TypeError(f"{message!r} is no Protobuf message. Fix: pass a class that protoc has generated.")
        self._message = message
        self._plain_structs = bool(plain_structs)
        encoded_file = None if message is None else encode_file(self._message.DESCRIPTOR.file)
        super().__init__(encoded_file, subject, register)

    @property
    def _message_name(self) -> str | None:
        return None if self._message is None else str(self._message.DESCRIPTOR.full_name)

    def _copy_for_message_class(self) -> Protobuf:
        """Return a copy of this schema for a topic whose values stay Protobuf messages, and are not converted to dicts.

        A field that is not set needs far less memory in a message than in a dict. So in the copy, such fields count
        less towards the limit on the number of items in a value.
        """
        schema = copy.copy(self)
        schema._unset_weight = UNSET_IN_CLASS
        return schema

    def _fetch_prefix(self, client: SchemaRegistryClient, subject: str) -> bytes:
        """Register the message's .proto file, or look it up, and return the bytes that come before each encoded value.

        These are the magic byte, the schema id, and the indexes that say which message of the file the value is.
        """
        descriptor = self._message.DESCRIPTOR
        schema = self._build_registry_schema(client, descriptor.file, extract_context(subject))
        return self._fetch_id_prefix(client, subject, schema) + encode_path(descriptor)

    def _build_registry_schema(
        self, client: SchemaRegistryClient, file: FileDescriptor, context: str
    ) -> RegistrySchema:
        """Return the registry's schema for a file, after registering or looking up the files that it imports.

        The subject of an imported file is its name, in the registry's `context`.
        """
        from confluent_kafka import schema_registry

        references = []
        for dependency in file.dependencies:
            if dependency.name.startswith(BUILT_IN):
                continue
            schema = self._build_registry_schema(client, dependency, context)
            subject = context + dependency.name
            self._fetch_id_prefix(client, subject, schema)  # called only to register the imported file
            version = client.lookup_schema(subject, schema).version
            references.append(schema_registry.SchemaReference(dependency.name, subject, version))
        return schema_registry.Schema(encode_file(file), self._format, references)

    def _write(self, value: Any) -> bytes:
        """Encode a message, or a plain value with its fields."""
        message = build_message(self._message.DESCRIPTOR, value, self._plain_structs)
        data: bytes = message.SerializeToString(deterministic=True)  # equal keys need equal bytes
        return data

    def _build_own_reader(self, with_names: bool) -> Reader:
        """Return the function that decodes what `_write` returns, to a message of the app's class."""
        return _build_decoder(self._message, self._unset_weight)

    def _build_name_reader(self, written: WriterSchema) -> Reader:
        """Return a function that finds the name of a value's message from its bytes, without decoding the message."""
        file = self._parse_file(written)

        def read_name(data: bytes) -> str:
            path, _ = read_path(data)
            nested_names = resolve_path(file, path)  # the outermost message first
            return nested_names[-1]

        return read_name

    def _list_type_names(self) -> list[str] | None:
        """Return a list with the name of the app's message, or None if the app has no class and reads all messages."""
        return None if self._message is None else [self._message.DESCRIPTOR.name]

    def _parse_file(self, written: WriterSchema) -> FileDescriptorProto:
        """Return the descriptor of the writer's .proto file.

        Some registries cannot return the compiled descriptor, but only the file's source. Then the result has only the
        names of the messages. That is enough if the app has a message class to decode with. Otherwise this raises
        ValueError.
        """
        try:
            return decode_file(written.text, name="written.proto")
        except ValueError:
            if self._message is None:
                raise ValueError(
                    "the registry does not return it with format=serialized. Fix: pass the class to Protobuf(…)"
                ) from None
            return parse_outline(written.text)

    def _build_reader(self, written: WriterSchema, with_names: bool = False) -> Reader:
        """Return a function that decodes values of the `written` schema to messages.

        If the app has passed a message class, values are decoded to that class, and a value of a message type with
        another name raises ValueError. Otherwise the classes are generated from the `written` schema.
        """
        from google.protobuf.message_factory import GetMessageClass

        file = self._parse_file(written)
        pool = None
        if self._message is None:
            imported_files = {name: decode_file(content, name) for name, content in written.references.items()}
            pool = build_pool(file, imported_files)

        @functools.lru_cache(MESSAGES_MAX)
        def get_decoder(path: tuple[int, ...]) -> Reader:
            """Return the decoder for the message type that `path` selects in the file, by an index for each level."""
            names = resolve_path(file, path)
            if pool is not None:  # the app has no class
                full_name = ".".join(part for part in (file.package, *names) if part)
                descriptor = pool.FindMessageTypeByName(full_name)
                message_class = GetMessageClass(descriptor)
                return _build_decoder(message_class)
            if names[-1] != self._message.DESCRIPTOR.name:
                raise ValueError(f"it is the message {names[-1]}, not {self._message.DESCRIPTOR.name}")
            return _build_decoder(self._message, self._unset_weight)

        def read(data: bytes) -> Any:
            path, message_start = read_path(data)
            decode = get_decoder(path)
            return decode(data[message_start:])

        return read


def is_message(cls: Any) -> bool:
    """Return whether this is the class of a Protobuf message."""
    return isinstance(cls, type) and hasattr(cls, "DESCRIPTOR") and hasattr(cls, "SerializeToString")


def _build_decoder(message_class: Any, unset_weight: float = 1) -> Reader:
    """Return a function that decodes a message of this class, unless it has too many items (ValueError).

    `unset_weight` is how much a field that is not set counts for this limit.
    """
    check_limits = build_limit_check(message_class.DESCRIPTOR, unset_weight)
    return lambda data: message_class.FromString(check_limits(data))
