"""What the three formats have in common."""

import json
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from redbroker.base.text_files import NotUtf8Error, decode_text
from redbroker.features.schemas.registry import WriterSchema, import_client_library

if TYPE_CHECKING:
    from confluent_kafka.schema_registry import Schema as RegistrySchema
    from confluent_kafka.schema_registry import SchemaRegistryClient

Reader = Callable[[bytes], Any]
"""Decodes what follows the magic byte and the id."""


class Schema(ABC):
    """The schema of the keys or of the values of a topic. It encodes plain values: dicts, lists, numbers and so on."""

    _format: ClassVar[str]
    """Its name in the registry."""
    _has_choices = False
    """Whether the schema has a union in which `_write` needs the name of a value's class to choose the branch."""

    def __init__(self, text: str | None, subject: str | None, register: bool) -> None:
        if subject is not None and not (isinstance(subject, str) and subject):
            raise ValueError(f"subject = {subject!r} is wrong. Fix: pass a name, such as 'orders-value'.")
        import_client_library()
        self._text = text
        self._subject = subject
        self._register = register

    @property
    def _message_name(self) -> str | None:
        """The full name of the Protobuf message, if the schema was declared with one."""
        return None

    def _fetch_prefix(self, client: SchemaRegistryClient, subject: str) -> bytes:
        """Register the schema, or look it up. Return the magic byte and id that come before each encoded value."""
        from confluent_kafka import schema_registry

        return self._fetch_id_prefix(client, subject, schema_registry.Schema(self._text, self._format))

    def _fetch_id_prefix(self, client: SchemaRegistryClient, subject: str, schema: RegistrySchema) -> bytes:
        """Register a schema under a subject, or only look it up, and return the magic byte 0 with its id. It blocks."""
        schema_id: int | None
        if self._register:
            schema_id = client.register_schema(subject, schema)
        else:
            schema_id = client.lookup_schema(subject, schema).schema_id
        if schema_id is None:
            raise TypeError("the response contains no schema id")
        magic_byte = b"\0"
        return magic_byte + int(schema_id).to_bytes(4)

    @abstractmethod
    def _write(self, value: Any) -> bytes:
        """Encode a value. Raises if it does not match. The error does not contain the value, which may be secret."""

    @abstractmethod
    def _build_reader(self, written: WriterSchema, with_names: bool = False) -> Reader:
        """Return the function that decodes values that were written with the schema `written`.

        Raises if that schema cannot be used. With `with_names`, a decoded record carries the name of its type wherever
        several types are possible, so that the app can choose the class with that name.
        """

    def _build_readers(self, written: WriterSchema, with_names: bool) -> list[Reader]:
        """Return the decoders for values of the `written` schema, to be tried until the app's class accepts a result.

        By default there is only one. Avro adds decoders that leave out logical types.
        """
        return [self._build_reader(written, with_names)]

    def _build_name_reader(self, written: WriterSchema) -> Reader:
        """Return the function that finds the name of the Avro record or Protobuf message in an encoded value.

        This default is for JSON, which has no such name: its function returns the encoded value unchanged.
        """
        return bytes

    def _list_type_names(self) -> list[str] | None:
        """Return the names of the Avro records or Protobuf messages that this schema can decode. None means any."""
        return None

    def _build_own_reader(self, with_names: bool) -> Reader:
        """Return the function that decodes what `_write` returns."""
        own_schema = WriterSchema(self._format, self._text or "", references={})
        return self._build_reader(own_schema, with_names)


def load_json_text(schema: object, class_name: str) -> str | None:
    """Return the JSON of a schema that is given as a string, as the Path of a file, or parsed. None stays None.

    Raises ValueError if it is not JSON. `class_name` is for this message.
    """
    if schema is None:
        return None
    try:
        if isinstance(schema, Path):
            text = decode_text(schema.read_bytes())
            text = text.replace("\r\n", "\n").replace("\r", "\n")  # the same schema on each system
        elif isinstance(schema, str):
            text = schema.removeprefix("\ufeff")  # `read_text` keeps the byte order mark
        else:
            text = json.dumps(schema)
        json.loads(text)  # only to check it
    except NotUtf8Error as error:
        raise ValueError(f"The schema in {schema} is {error}.") from None
    except (TypeError, ValueError, RecursionError) as error:
        raise ValueError(
            f"The schema is not JSON: {error}. Fix: pass {class_name}(…) the text, a dict, or the Path of a file."
        ) from None
    return text.strip()
