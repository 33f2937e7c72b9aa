"""Reads the type of a skipped event from its schema, without the classes of the service."""

from typing import TYPE_CHECKING

from redbroker.admin.skipped_events.record_types import UnknownTypeError
from redbroker.features.schemas.readers import ReaderCache
from redbroker.features.schemas.registry import Registry, UnavailableError, UnreadableError

if TYPE_CHECKING:
    from redbroker.features.schemas.registry import WriterSchema
    from redbroker.features.schemas.schema import Reader


class SchemaNames:
    """Reads the names of types with the schemas of one registry."""

    def __init__(self, url: str, timeout_s: float) -> None:
        self._name_readers = ReaderCache(Registry(url, timeout_s), _build_name_reader)

    async def read(self, data: bytes) -> str | None:
        """Return the name of the Avro record or Protobuf message in a value, or None. Raises `UnknownTypeError`."""
        try:
            if self._name_readers.needs_loading(data):
                await self._name_readers.load(data)
        except (UnavailableError, UnreadableError, ImportError) as error:
            raise UnknownTypeError(f"The types of these events are in their schemas: {error}.") from None
        try:
            return str(self._name_readers.read(data))
        except Exception:  # the service could not decode it either
            return None


def _build_name_reader(written: WriterSchema) -> Reader:
    from redbroker.features.schemas.avro import Avro
    from redbroker.features.schemas.protobuf import Protobuf

    schema = Avro() if written.format == "AVRO" else Protobuf()
    return schema._build_name_reader(written)
