"""What the three formats have in common."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

from redbroker.schemas.registry import WriterSchema, import_client_library

Reader = Callable[[bytes], Any]
"""Decodes what follows the magic byte and the id."""


class Schema(ABC):
    """The schema of the keys or of the values of a topic. It encodes plain values: dicts, lists, numbers and so on."""

    _format: ClassVar[str]
    """Its name in the registry."""
    _has_choices = False
    """Whether `_write` needs the names of classes."""

    def __init__(self, text: str | None, subject: str | None, register: bool) -> None:
        if subject is not None and not (isinstance(subject, str) and subject):
            raise ValueError(f"subject = {subject!r} is wrong. Fix: pass a name, such as 'orders-value'.")
        self._package = import_client_library()
        self._text = text
        self._subject = subject
        self._register = register

    def _fetch_prefix(self, client: Any, subject: str) -> bytes:
        """Register the schema, or look it up. Return the magic byte and id that come before each encoded value."""
        return self._fetch_id_prefix(client, subject, self._package.Schema(self._text, self._format))

    def _fetch_id_prefix(self, client: Any, subject: str, schema: Any) -> bytes:
        """Register a schema under a subject, or only look it up, and return the magic byte 0 with its id. It blocks."""
        if self._register:
            schema_id = client.register_schema(subject, schema)
        else:
            schema_id = client.lookup_schema(subject, schema).schema_id
        return b"\0" + int(schema_id).to_bytes(4)

    @abstractmethod
    def _write(self, value: Any) -> bytes:
        """Encode a value. Raises if it does not match. The error does not contain the value, which may be secret."""

    @abstractmethod
    def _build_reader(self, written: WriterSchema, with_names: bool = False) -> Reader:
        """Return the function that decodes the records of another schema, or of this one. Raises if it is unreadable.

        with_names   where records can be of several types, each has its name: see `named.py`
        """

    def _build_readers(self, written: WriterSchema, with_names: bool) -> list[Reader]:
        """Return the usual decoder for a schema, and then any that give other forms of the value for a class."""
        return [self._build_reader(written, with_names)]

    def _build_name_reader(self, written: WriterSchema) -> Reader:
        """Return the function that finds the name of a value's record or message. JSON has none, and stays as it is."""
        return bytes

    def _list_type_names(self) -> list[str] | None:
        """Return the names of the records or messages that it reads. None if it reads all."""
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
            text = schema.read_text("utf-8")
        elif isinstance(schema, str):
            text = schema
        else:
            text = json.dumps(schema)
        json.loads(text)  # only to check it
    except (TypeError, ValueError, RecursionError) as error:
        raise ValueError(
            f"The schema is not JSON: {error}. Fix: pass {class_name}(…) the text, a dict, or the Path of a file."
        ) from None
    return text.strip()
