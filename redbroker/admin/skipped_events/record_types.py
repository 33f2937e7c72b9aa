"""Finds the type of a stored record as the service has found it, without the service's classes."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from redbroker.base.errors import UsageError
from redbroker.client.serializers import JSON
from redbroker.engine.rules.skipped_events import BY_OFFSET, BY_SCHEMA, KEY_SEPARATOR, NO_VALUE, shorten_type_name
from redbroker.wire.schema_ids import prepend_header_id, read_id_prefix

if TYPE_CHECKING:
    from redbroker.admin.extensions import AdminExtensions, TypeNameReader
    from redbroker.engine.rules.skipped_events import SkippedRange
    from redbroker.settings.config import Settings
    from redbroker.wire.records import Record


class UnknownTypeError(UsageError):
    """The type of a record is in its schema, and that cannot be loaded."""


class RecordTypes:
    """Finds out whether records are among the skipped ones."""

    def __init__(self, settings: Settings, extensions: AdminExtensions) -> None:
        self._settings = settings
        self._extensions = extensions
        self._schema_names: TypeNameReader | None = None

    async def find_range(self, ranges: Iterable[SkippedRange], record: Record) -> SkippedRange | None:
        """Return the range of skipped events that a record belongs to, or None. Raises `UnknownTypeError`.

        `ranges` are those of its partition. Each stands for the records of one type between two offsets, and `found_by`
        says how to read that type from a record. With `BY_OFFSET`, all records between the offsets belong to it.
        """
        type_names: dict[str, str | None] = {}
        for skipped in ranges:
            if not skipped.start <= record.offset < skipped.end:
                continue
            if skipped.found_by == BY_OFFSET:
                return skipped
            if skipped.found_by not in type_names:
                type_names[skipped.found_by] = await self.read_name(record, skipped.found_by)
            if type_names[skipped.found_by] == skipped.type:
                return skipped
        return None

    async def read_name(self, record: Record, found_by: str) -> str | None:
        """Return the stored name of a record's type, or None if it names none.

        `found_by` is `BY_SCHEMA`, or the names of the JSON fields that can have the type. A tombstone has the type
        `NO_VALUE`.
        """
        if record.value is None:
            return NO_VALUE
        # The id of a schema is before the value, or in a header. From here on, it is always before the value.
        data = prepend_header_id(bytes(record.value), record.headers, "value") or b""
        if found_by == BY_SCHEMA:
            name = await self._read_schema_name(data)
        else:
            name = _read_tag(data.removeprefix(read_id_prefix(data)), found_by.split(KEY_SEPARATOR))
        return None if name is None else shorten_type_name(name)

    async def _read_schema_name(self, data: bytes) -> str | None:
        """Return the name of the Avro record or Protobuf message in a value, or None if it has none."""
        url = self._settings.schema_registry_url
        if url is None:
            raise UnknownTypeError("The types of these events are in their schemas. Fix: set schema_registry_url.")
        if self._schema_names is None:
            timeout_s = self._settings.schema_registry_timeout_ms / 1000
            self._schema_names = self._extensions.open_schema_registry(url, timeout_s)
        return await self._schema_names.read(data)


def _read_tag(data: bytes, keys: Iterable[str]) -> str | None:
    """Return the value of the first of these fields that a JSON object has, or None."""
    try:
        fields = JSON.decode(data)
    except ValueError:
        return None
    if not isinstance(fields, dict):
        return None
    return next((str(fields[key]) for key in keys if key in fields), None)
