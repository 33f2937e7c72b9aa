"""Shows keys and values that have a schema as JSON, for commands and the console, and encodes such JSON again.

What cannot be shown as JSON stays bytes. So only `encode` raises, and nothing waits for long.
"""

import asyncio
import contextlib
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.background import start_own_task
from redbroker.base.value_limits import check_json
from redbroker.wire.schema_ids import ID_MAGIC, DataWithHeaderId, prepend_header_id, read_id_prefix

if TYPE_CHECKING:
    from redbroker.features.schemas.readers import ReaderCache
    from redbroker.features.schemas.registry import WriterSchema
    from redbroker.features.schemas.schema import Reader, Schema
    from redbroker.settings.config import Settings
    from redbroker.wire.records import Record


BACKOFF_S = 30.0
"""After the registry has failed, no request is sent for this time."""
UNKNOWN_IDS_MAX = 10
"""After so many ids without a usable schema, one `load` ends. Other binary data can begin with a zero, too."""
NAME_CHARS_MAX = 32_000_000
"""The most characters that names of fields and enums may add to a value. One byte can stand for thousands of them."""
FIRST_MESSAGE = b"\0"
"""The path of the first message of a .proto file."""
PARTS = ("key", "value")
FORMAT_NAMES = {"AVRO": "Avro", "PROTOBUF": "Protobuf", "JSON": "JSON Schema"}


class Decoded(NamedTuple):
    """A key or value as JSON. `text` is for people: the JSON, or for a single string, that string without quotes."""

    format: str
    json: bytes
    text: bytes


class SchemaFrame(NamedTuple):
    """What names the schema of an encoded value."""

    id_prefix: bytes
    """The magic byte and the schema id."""
    message_path: bytes = b""
    """For Protobuf: the indexes that select a message of the file."""
    is_in_header: bool = False

    def move_into_value(self) -> SchemaFrame | None:
        """Return this frame for a record without the header. None for a GUID, which only a header can hold."""
        return self._replace(is_in_header=False) if self.id_prefix[0] == ID_MAGIC else None


class SchemaValues:
    """Decodes keys and values with the schema registry of the settings. Without one, it decodes nothing.

    First await `load` for some records. Then the other methods decode them without a request.
    """

    def __init__(self, settings: Settings, now_s: Callable[[], float] = time.monotonic) -> None:
        self._problem = ""  # a sentence about what went wrong in the last loading
        self._now_s = now_s
        self._failed_at_s = -math.inf
        self._loading: asyncio.Task[None] | None = None
        self._readers: ReaderCache | None = None
        if settings.schema_registry_url is not None:
            from redbroker.features.schemas.readers import ReaderCache
            from redbroker.features.schemas.registry import Registry

            registry = Registry(settings.schema_registry_url, settings.schema_registry_timeout_ms / 1000)
            self._registry = registry
            self._readers = ReaderCache(registry, _build_reader, now_s)

    @property
    def is_on(self) -> bool:
        """Whether there is a registry."""
        return self._readers is not None

    @property
    def problem(self) -> str:
        """A sentence about what went wrong in the last loading, or an empty string."""
        return self._problem

    def import_formats(self) -> None:
        """Import the libraries that `load` needs, if there is a registry.

        A command calls this before it connects. Otherwise the first `load` imports them, while timeouts may run.
        """
        if self.is_on:
            _import_formats()

    async def load(self, records: Iterable[Record], within_s: float | None = None) -> str:
        """Request the schemas that these records need and that are not known yet.

        Return a sentence if the registry has failed or has not responded, or else an empty string. After `within_s`
        this returns, but the requests go on, for later calls. Only one call loads at a time: the others wait for it,
        and then load their own schemas. After a failure, nothing is requested for `BACKOFF_S`.
        """
        if self._readers is None:
            return ""
        missing_ids = _count_missing_ids(self._readers, records)
        if not missing_ids:
            return ""
        if self._loading is None:  # this is the first load
            await asyncio.to_thread(_import_formats)
        deadline_s = None if within_s is None else time.monotonic() + within_s
        # Unless the registry has failed recently, wait for the loads of other calls, and then start an own one.
        while self._now_s() - self._failed_at_s > BACKOFF_S:
            loads_own_schemas = False
            if self._loading is None or self._loading.done():
                self._loading = start_own_task(self._load_schemas(self._readers, missing_ids))
                loads_own_schemas = True
            timeout_s = None if deadline_s is None else deadline_s - time.monotonic()
            await asyncio.wait([self._loading], timeout=timeout_s)
            if not self._loading.done():
                return f"The schema registry {self._registry.name} has not responded yet."
            if loads_own_schemas:
                break
        return self._problem

    def decode(self, record: Record, part: str) -> Decoded | None:
        """Decode the `part` "key" or "value" of a record. None if it has no loaded schema, or does not match it."""
        if self._readers is None:
            return None
        data = _get_data_with_id(record, part)
        if not data:
            return None
        try:
            decoded: Decoded = self._readers.read(data)
        except Exception:
            return None
        return decoded

    def decode_record(self, record: Record) -> Record:
        """Return the record with its key and value as people read them, as far as they can be decoded."""
        return record._replace(key=self.decode_or_keep(record, "key"), value=self.decode_or_keep(record, "value"))

    def decode_or_keep(self, record: Record, part: str) -> bytes | None:
        """Return the `part` "key" or "value" as people read it, or its original bytes if it cannot be decoded."""
        decoded = self.decode(record, part)
        return getattr(record, part) if decoded is None else decoded.text

    def find_frame(self, record: Record) -> SchemaFrame | None:
        """Return the frame of a record's value, or None if the value cannot be decoded with a loaded schema."""
        decoded = self.decode(record, "value")
        data = _get_data_with_id(record, "value")
        if decoded is None or data is None:
            return None
        from redbroker.features.schemas.protobuf_files import read_path

        id_prefix = read_id_prefix(data)
        rest = data[len(id_prefix) :]
        path_size = read_path(rest)[1] if decoded.format == FORMAT_NAMES["PROTOBUF"] else 0
        return SchemaFrame(id_prefix, rest[:path_size], is_in_header=isinstance(data, DataWithHeaderId))

    async def fetch_topic_frame(
        self, topic_name: str, like: SchemaFrame | None, within_s: float | None
    ) -> SchemaFrame | None:
        """Return the frame for the newest schema of the subject `TOPIC-value`, or None if that is not available.

        For Protobuf, this selects the same message as `like`, or else the first of the file.
        """
        if self._readers is None or self._now_s() - self._failed_at_s <= BACKOFF_S:
            return None
        from redbroker.features.schemas.registry import RejectedError, UnavailableError

        def fetch_latest() -> Any:
            return self._registry.send_request(lambda client: client.get_latest_version(f"{topic_name}-value"))

        try:
            latest = await asyncio.wait_for(self._registry.run_in_thread(fetch_latest), within_s)
        except RejectedError, TimeoutError:  # the registry rejects an unknown subject
            return None
        except UnavailableError as error:
            self._problem = f"{error}."
            self._failed_at_s = self._now_s()
            return None
        id_prefix = bytes([ID_MAGIC]) + int(latest.schema_id).to_bytes(4)
        if latest.schema.schema_type != "PROTOBUF":
            return SchemaFrame(id_prefix)
        return SchemaFrame(id_prefix, like.message_path if like and like.message_path else FIRST_MESSAGE)

    async def encode(self, frame: SchemaFrame, json: bytes) -> bytes:
        """Encode JSON, as `decode` returns it, to a value with this frame. Raises ValueError if that fails."""
        from redbroker.features.schemas.from_json import encode_json
        from redbroker.features.schemas.readers import parse_id

        try:
            schema = await self._registry.run_in_thread(lambda: self._registry.fetch_schema(parse_id(frame.id_prefix)))
            data = await asyncio.to_thread(encode_json, schema, json, frame.message_path)
        except Exception as error:  # the libraries of the formats raise errors of many classes
            raise ValueError(str(error)) from error
        return data if frame.is_in_header else frame.id_prefix + frame.message_path + data

    async def _load_schemas(self, readers: ReaderCache, missing_ids: Counter[DataWithHeaderId]) -> None:
        """Request these schemas, the most frequent first, until `UNKNOWN_IDS_MAX` of them were unknown or unusable.

        A failure is kept in `_problem`. If the registry is unavailable, the backoff begins.
        """
        from redbroker.features.schemas.registry import UnavailableError, UnreadableError

        self._problem = ""
        unknown_count = 0
        try:
            for schema_id, _ in missing_ids.most_common():
                if unknown_count >= UNKNOWN_IDS_MAX or not readers.needs_loading(schema_id):
                    continue
                try:
                    if not await readers.load(schema_id):
                        unknown_count += 1
                except UnreadableError as error:  # only this schema is not shown
                    self._problem = f"{error}."
                    unknown_count += 1
                    readers.give_up(schema_id, "cannot be used")
        except (UnavailableError, ImportError) as error:
            self._problem = f"{error}."
            self._failed_at_s = self._now_s()


def _count_missing_ids(readers: ReaderCache, records: Iterable[Record]) -> Counter[DataWithHeaderId]:
    """Return each schema id that is not loaded yet, and how many keys and values of these records have it."""
    missing_ids = Counter[DataWithHeaderId]()
    for record in records:
        for part in PARTS:
            data = _get_data_with_id(record, part)
            if data and readers.needs_loading(data):
                missing_ids[DataWithHeaderId(read_id_prefix(data))] += 1
    return missing_ids


def _get_data_with_id(record: Record, part: str) -> bytes | None:
    """Return the `part` "key" or "value" of a record. If its schema id is in a header, that is put in front of it."""
    data = getattr(record, part)
    if data is not None:
        data = bytes(data)
    return prepend_header_id(data, record.headers, part)


def _count_characters(value: object) -> int:
    """Add up the lengths of all strings in nested dicts and lists, including the keys."""
    if isinstance(value, dict):
        return sum(map(_count_characters, value.keys())) + sum(map(_count_characters, value.values()))
    if isinstance(value, list):
        return sum(map(_count_characters, value))
    if isinstance(value, str):
        return len(value)
    return 0


def _import_formats() -> None:
    """Import the libraries of the schema formats, which `_build_reader` needs.

    The imports are slow. They are done in advance, so that they do not use up the timeout for the registry.
    """
    from redbroker.features.schemas import avro, json_schema, protobuf, protobuf_values  # noqa: F401

    for schema_class in (avro.Avro, json_schema.JsonSchema, protobuf.Protobuf):
        with contextlib.suppress(ImportError):  # it is reported if a record needs it
            schema_class()  # imports the library of this format


def _build_reader(schema: WriterSchema) -> Reader:
    """Return a function that converts data, written with this schema of the registry, to a `Decoded`.

    That function raises if the data does not match, or if its JSON would be too large.
    """
    from pydantic_core import from_json, to_json

    from redbroker.features.schemas.avro import Avro
    from redbroker.features.schemas.json_schema import JsonSchema
    from redbroker.features.schemas.protobuf import Protobuf
    from redbroker.features.schemas.protobuf_values import message_to_plain

    schema_classes: dict[str, Callable[[], Schema]] = {"AVRO": Avro, "PROTOBUF": Protobuf, "JSON": JsonSchema}
    format_name = FORMAT_NAMES[schema.format]
    deserialize = schema_classes[schema.format]()._build_reader(schema)

    def decode(data: bytes) -> Decoded:
        if schema.format == "JSON":
            value = from_json(check_json(data), allow_inf_nan=False)
            json = data
        else:
            value = deserialize(data)
            if schema.format == "PROTOBUF":
                value = message_to_plain(value)
            # Names of fields and enums come from the schema, so a few bytes of data can expand to a huge JSON value.
            if _count_characters(value) > NAME_CHARS_MAX + len(data):
                raise ValueError("its names are too long")
            json = to_json(value, bytes_mode="base64", inf_nan_mode="strings")
        text = value.encode() if isinstance(value, str) else json
        return Decoded(format_name, json, text)

    return decode
