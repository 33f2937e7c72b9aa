"""Shows keys and values that have a schema as JSON, for commands and the console.

If that is not possible, they stay bytes. So nothing here raises, and nothing waits for long.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.value_limits import check_json
from redbroker.wire.schema_ids import FromHeader, head_of, with_id

if TYPE_CHECKING:
    from redbroker.schemas.readers import Readers
    from redbroker.schemas.registry import Written
    from redbroker.schemas.schema import Reader, Schema
    from redbroker.settings.config import Settings
    from redbroker.wire.records import Record


PAUSE_S = 30.0
"""After the registry has failed, no request is sent for this time."""
UNKNOWN_MAX = 10
"""Unknown ids at which one `load` ends. Other binary data can begin with a zero, too."""
NAME_CHARS_MAX = 32_000_000
"""The names of fields and enums in one value. They are in the schema, so one byte can stand for thousands."""
PARTS = ("key", "value")
NAMES = {"AVRO": "Avro", "PROTOBUF": "Protobuf", "JSON": "JSON Schema"}


class Decoded(NamedTuple):
    """A key or value as JSON. `text` is the same, but a single string has no quotes."""

    format: str
    json: bytes
    text: bytes


class SchemaValues:
    """Decodes with the registry of the settings. Without one, it decodes nothing."""

    def __init__(self, settings: Settings, now_s: Callable[[], float] = time.monotonic) -> None:
        self._problem = ""
        self._now_s = now_s
        self._failed_s = -math.inf
        self._loading: asyncio.Task[None] | None = None
        self._readers: Readers | None = None
        if settings.schema_registry_url is not None:
            from redbroker.schemas import readers, registry

            found = registry.Registry(settings.schema_registry_url, settings.schema_registry_timeout_ms / 1000)
            self._name = found.name
            self._readers = readers.Readers(found, _reader_of, now_s)

    @property
    def is_on(self) -> bool:
        """Whether there is a registry."""
        return self._readers is not None

    async def load(self, records: Iterable[Record], within_s: float | None = None) -> str:
        """Request the schemas of some records. Returns a sentence if the registry has not responded, or else "".

        After `within_s`, the requests go on for later calls.
        """
        if self._readers is None:
            return ""
        missing = Counter(
            FromHeader(head_of(data))
            for each in records
            for part in PARTS
            if (data := _part_of(each, part)) and self._readers.is_missing(data)
        )
        if missing and self._loading is None:
            await asyncio.to_thread(_import_formats)
        end_s = math.inf if within_s is None else time.monotonic() + within_s
        while missing and self._now_s() - self._failed_s > PAUSE_S:
            if is_own := self._loading is None or self._loading.done():
                self._loading = asyncio.create_task(self._load(self._readers, missing))
            assert self._loading is not None
            await asyncio.wait([self._loading], timeout=None if within_s is None else end_s - time.monotonic())
            if not self._loading.done():
                return f"The schema registry {self._name} has not responded yet."
            if is_own:
                break
        return self._problem if missing else ""

    def decoded(self, record: Record, part: str) -> Decoded | None:
        """The key or the value after `load`; None if it has no schema, or does not match it."""
        if self._readers is None or not (data := _part_of(record, part)):
            return None
        try:
            found: Decoded = self._readers.read(data)
        except Exception:
            return None
        return found

    def shown(self, record: Record) -> Record:
        """The record with the text of its key and value, as far as they can be decoded."""
        return record._replace(key=self.text(record, "key"), value=self.text(record, "value"))

    def text(self, record: Record, part: str) -> bytes | None:
        """The decoded key or value, or else the same bytes."""
        return getattr(record, part) if (found := self.decoded(record, part)) is None else found.text

    async def _load(self, readers: Readers, missing: Counter[FromHeader]) -> None:
        from redbroker.schemas.registry import UnavailableError, UnreadableError

        self._problem = ""
        unknown = 0
        try:
            for head, _ in missing.most_common():
                if unknown < UNKNOWN_MAX and readers.is_missing(head):
                    try:
                        unknown += not await readers.load(head)
                    except UnreadableError as error:  # only this schema is not shown
                        self._problem = f"{error}."
                        unknown = unknown + 1
                        readers.give_up(head, "cannot be used")
        except (UnavailableError, ImportError) as error:
            self._problem, self._failed_s = f"{error}.", self._now_s()


def _part_of(record: Record, part: str) -> bytes | None:
    """The key or the value, beginning with its id if it has one."""
    data = getattr(record, part)
    return with_id(data if data is None else bytes(data), record.headers, part)


def _chars(value: object) -> int:
    """The length of all keys and texts in a plain value."""
    if isinstance(value, dict):
        return sum(map(_chars, value)) + sum(map(_chars, value.values()))
    return sum(map(_chars, value)) if isinstance(value, list) else len(value) if isinstance(value, str) else 0


def _import_formats() -> None:
    """Import what `_reader_of` needs. That must not count as time in which the registry has not responded."""
    from redbroker.schemas import avro, json_schema, protobuf, protobuf_values  # noqa: F401

    for kind in (avro.Avro, json_schema.JsonSchema, protobuf.Protobuf):
        with contextlib.suppress(ImportError):  # it is reported if a record needs it
            kind()


def _reader_of(written: Written) -> Reader:
    from pydantic_core import from_json, to_json

    from redbroker.schemas.avro import Avro
    from redbroker.schemas.json_schema import JsonSchema
    from redbroker.schemas.protobuf import Protobuf
    from redbroker.schemas.protobuf_values import plain_of

    formats: dict[str, Callable[[], Schema]] = {"AVRO": Avro, "PROTOBUF": Protobuf, "JSON": JsonSchema}
    name = NAMES[written.format]
    read = formats[written.format]()._reader(written)

    def reader(data: bytes) -> Decoded:
        if written.format == "JSON":
            value = from_json(check_json(data), allow_inf_nan=False)
            text = data
        else:
            value = plain_of(read(data)) if written.format == "PROTOBUF" else read(data)
            if _chars(value) > NAME_CHARS_MAX + len(data):
                raise ValueError("its names are too long")
            text = to_json(value, bytes_mode="base64", inf_nan_mode="strings")
        return Decoded(name, text, value.encode() if isinstance(value, str) else text)

    return reader
