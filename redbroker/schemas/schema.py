"""What the three formats have in common."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

from redbroker.schemas.registry import Written, client_library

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
        self._package = client_library()
        self._text = text
        self._subject = subject
        self._register = register

    def _head(self, client: Any, subject: str) -> bytes:
        """Register the schema, or look it up. Returns the bytes before each encoded value."""
        return self._id(client, subject, self._package.Schema(self._text, self._format))

    def _id(self, client: Any, subject: str, schema: Any) -> bytes:
        if self._register:
            return b"\0" + int(client.register_schema(subject, schema)).to_bytes(4)
        return b"\0" + int(client.lookup_schema(subject, schema).schema_id).to_bytes(4)

    @abstractmethod
    def _write(self, value: Any) -> bytes:
        """Encode a value. Raises if it does not match. The error does not contain the value, which may be secret."""

    @abstractmethod
    def _reader(self, written: Written, with_names: bool = False) -> Reader:
        """Return the function that decodes the records of another schema, or of this one. Raises if it is unreadable.

        with_names   where records can be of several types, each has its name: see `named.py`
        """

    def _readers(self, written: Written, with_names: bool) -> list[Reader]:
        """`_reader`, and those for other forms of the same value, which a class may need."""
        return [self._reader(written, with_names)]

    def _peeker(self, written: Written) -> Reader:
        """Return the function that finds the name of a value's record or message. JSON has none, and stays as it is."""
        return bytes

    def _names(self) -> list[str] | None:
        """The names of the records or messages that it reads. None if it reads all."""
        return None

    def _read_back(self, with_names: bool) -> Reader:
        """Return the function that decodes what `_write` returns."""
        return self._reader(Written(self._format, self._text or "", {}), with_names)


def json_text(schema: object, name: str) -> str | None:
    """The text of a schema that is written in JSON, and is given as text, as a path or parsed."""
    if schema is None:
        return None
    try:
        text = schema.read_text("utf-8") if isinstance(schema, Path) else schema
        text = text if isinstance(text, str) else json.dumps(text)
        json.loads(text)
    except (TypeError, ValueError, RecursionError) as error:
        raise ValueError(
            f"The schema is not JSON: {error}. Fix: pass {name}(…) the text, a dict, or the Path of a file."
        ) from None
    return text.strip()
