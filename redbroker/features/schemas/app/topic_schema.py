"""The schema of the keys or of the values of one topic, and the waits for its registry.

`encode` and `decode` never wait. Before them, callers await `register` and `load`. These retry while the registry is
unavailable, so that is never the failure of a record.
"""

import asyncio
import contextlib
import copy
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Any

from redbroker.app.sending.handler_call import CURRENT_CALL, pause_time_limit
from redbroker.app.values.missing_tags import build_tag_check
from redbroker.app.values.schema_waits import waiting_for_registry
from redbroker.base.background import start_own_task
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode
from redbroker.base.troubles import Line, Owner, TroubleKey, Troubles
from redbroker.client.errors import DeliveryError, ProducerRecord, SerializationError
from redbroker.client.serializers import hide_input
from redbroker.client.values.serdes import SchemaSerde
from redbroker.features.schemas.app.plain_values import converter_for
from redbroker.features.schemas.app.schema_conversions import build_conversions
from redbroker.features.schemas.avro import Avro
from redbroker.features.schemas.protobuf import Protobuf, is_message
from redbroker.features.schemas.readers import ReaderCache
from redbroker.features.schemas.registry import Registry, RejectedError, UnavailableError, WriterSchema
from redbroker.features.schemas.schema import Reader, Schema
from redbroker.wire.schema_ids import prepend_header_id, read_id_prefix

log = logging.getLogger(__name__)

BACKOFF_S = 0.1
BACKOFF_S_MAX = 5.0
LOG_S = 30.0
REGISTRY_FIX = "Check the schema registry. The records continue when it responds."
"""Time between two warnings while the registry is unavailable."""
LAG_S = 10.0
"""A server of a registry may not know a new id for this time."""
REJECTED_S = 5.0
"""After this time, a schema that the registry has rejected is offered again."""
FORMATS = ("AVRO", "PROTOBUF", "JSON")


class TopicSchema:
    """Encodes and decodes the keys or the values of one topic with a schema, and asks the registry for what it needs.

    `part` is `key` or `value`. Encoded data begins with the id of its schema in the registry: the id prefix.

    serde        how it is encoded in the topic
    state_serde  how it is encoded in the state of streams
    """

    def __init__(self, topic: str, part: str, data_type: Any, schema: Schema) -> None:
        if not isinstance(schema, Schema):
            raise TypeError(f"{part}_schema is a {type(schema).__name__}. Fix: Avro(…), Protobuf(…) or JsonSchema(…).")
        if data_type is bytes and schema._text not in ('{"type":"bytes"}', '{"type": "bytes"}'):
            raise TypeError(f"{part}_schema needs a type. Fix: add {part}=dict, or a class such as {part}=Order.")
        if isinstance(schema, Protobuf) and is_message(data_type):
            schema = schema._copy_for_message_class()
        if isinstance(schema, Avro) and not is_message(data_type):
            schema = schema._copy_for_part(part)  # other topics may use it with other types
            schema._declared = converter_for(data_type).declared
            type_name = data_type.__name__ if isinstance(data_type, type) else repr(data_type)
            schema._declared_by = f"{part}={type_name} of the topic {topic}"
        self._topic = topic
        self.part = part
        self._schema = schema
        self.definition = schema
        self._subject = schema._subject or f"{topic}-{part}"
        conversions = build_conversions(part, data_type, schema)
        self._write = conversions.write
        self._to_type = conversions.to_type
        self._uses_names = conversions.uses_names
        self.state_serde = conversions.state_serde
        self._tag_check = build_tag_check(data_type) if part == "value" and schema._format == "JSON" else None
        self._problems: dict[object, str] = {}  # the last error of each request that is being retried
        self.serde = SchemaSerde(self._encode, self._decode)
        self.serde.schema = self
        self._id_prefix: bytes | None = None
        self._readers: ReaderCache | None = None

    def connect(self, registry: Registry, troubles: Troubles | None = None) -> None:
        """Use this registry from now on, and forget all ids and failures: the app's last start may have been a test."""
        self._registry = registry
        self._troubles = troubles or Troubles()
        self._id_prefix = None
        lag_s = LAG_S if registry.mock is None else 0
        self._readers = ReaderCache(registry, self._make_reader, subject=self._subject, lag_s=lag_s)
        self._load_lock = asyncio.Lock()  # one request at a time
        self._register_lock = asyncio.Lock()  # one request at a time
        self._versions: dict[str, TopicSchema] = {}  # the schemas of other versions of the app, by their source
        self._registration: asyncio.Task[None] | None = None
        self._load_failures: dict[bytes, tuple[str, float]] = {}  # why a schema could not be loaded, and when
        self._rejection = ""
        self._rejected_s = -math.inf
        self._last_problem = ""

    @property
    def problem(self) -> str:
        """Why records wait for the registry now; empty if none does."""
        return next(iter(self._problems.values()), "")

    def needs_load(self, records: Iterable[Any]) -> bool:
        """Return whether one of these records has a schema that `load` must request before it can be decoded."""
        return any(self._iter_data_without_schema(records))

    async def load(self, records: Iterable[Any]) -> None:
        """Load the missing schemas of these records. While the registry is unavailable, retry without a time limit."""
        for data in self._iter_data_without_schema(records):
            with waiting_for_registry():
                await self._retry_while_unavailable(partial(self._load, data))

    async def register(self, within_s: float | None = None) -> None:
        """Register the schema, unless it has its id already. Raises `SerializationError` if the registry rejects it.

        Raises `DeliveryError` if the registry does not respond within `within_s`. Within a handler, it waits without a
        limit instead, so that an outage does not fail the handler's record.
        """
        # There is nothing to do if it is registered, if the app has not started, or if this process only reads.
        if self._id_prefix is not None or self._readers is None or self._schema._text is None:
            return
        in_handler = CURRENT_CALL.get() is not None
        with pause_time_limit(), waiting_for_registry():
            try:
                async with asyncio.timeout(None if in_handler else within_s), self._register_lock:
                    if self._id_prefix is None and time.monotonic() - self._rejected_s > REJECTED_S:
                        await self._retry_while_unavailable(self._register)
            except TimeoutError:
                problem = self._last_problem or f"The schema registry {self._registry.name} has not responded"
                message = f"{problem}, so the record for {self._topic} was not sent (max_block_ms)."
                raise DeliveryError(ErrorCode.REQUEST_TIMED_OUT, message, ProducerRecord(self._topic)) from None
        if self._id_prefix is None:
            raise SerializationError(ErrorCode.INVALID_RECORD, self._rejection, ProducerRecord(self._topic))

    def peek(self, data: bytes) -> Any:
        """Return what shows the type of an encoded value, without converting it to the topic's type. Call `load` first.

        For Avro and Protobuf, that is the name of its record or message. For JSON Schema, it is the JSON itself.
        """
        assert self._readers is not None
        return self._readers.read(data, peek=True)

    @property
    def source(self) -> str | None:
        """The source of the schema, for `load_id_prefix`. None for Protobuf, whose bytes fit each version."""
        return None if isinstance(self._schema, Protobuf) else self._schema._text

    def encode_without_id(self, value: Any) -> bytes | None:
        """Encode a value without the registry. The result of `load_id_prefix` must be put before it when it is sent."""
        if value is None or self._schema._text is None:
            return self._encode(value)  # it returns None, or raises because this process only reads
        return self._write(value)

    async def load_id_prefix(self, source: str | None, within_s: float) -> bytes:
        """Register the schema with this `source`, and return the id prefix for values that were encoded with it.

        Another version of the app may have encoded them; None means this version's schema. Raises `SerializationError`
        if the registry rejects it, and ValueError if this process has no schema to write with. After `within_s`, it
        raises `DeliveryError`, and the registration continues in the background.
        """
        version = self._version_for(source)
        is_registering = version._registration is not None and not version._registration.done()
        if version._id_prefix is None and not is_registering:
            # Register in a task of its own, which continues if the wait below times out.
            version._registration = start_own_task(version.register(LOG_S))
            version._registration.add_done_callback(_ignore_exception)
            await asyncio.sleep(0)  # lets that task take the lock first
        await version.register(within_s)
        if version._id_prefix is None:
            raise ValueError(f"This process only reads {self._topic}. Fix: pass its schema")
        return version._id_prefix

    # --- inside --------------------------------------------------------------------------------------------------

    def _version_for(self, source: str | None) -> TopicSchema:
        """Return this object if `source` is None or its own. Otherwise return a cached copy with that source."""
        if source is None or source == self.source:
            return self
        if source not in self._versions:
            version = copy.copy(self)
            self._versions[source] = version
            version._schema = copy.copy(self._schema)
            version._schema._text = source
            version.connect(self._registry, self._troubles)
        return self._versions[source]

    def _iter_data_without_schema(self, records: Iterable[Any]) -> Iterator[Any]:
        """Yield the encoded key or value of each record whose schema is not loaded yet.

        Each record is checked only when it is reached. So if the caller loads a schema, later records with it are
        skipped.
        """
        assert self._readers is not None
        all_data = (prepend_header_id(getattr(record, self.part), record.headers, self.part) for record in records)
        return filter(self._readers.needs_loading, all_data)

    async def _load(self, data: bytes) -> None:
        """Request the schema whose id is in `data`, once. Raises `UnavailableError` if that fails.

        If this schema has just failed, raise that error again without a request. So it is not requested for each
        record, and does not delay other schemas.
        """
        assert self._readers is not None
        id_prefix = read_id_prefix(data)
        async with self._load_lock:
            error, failed_s = self._load_failures.pop(id_prefix, (None, -math.inf))
            if error is not None and time.monotonic() - failed_s < BACKOFF_S_MAX / 5:
                self._load_failures[id_prefix] = error, failed_s
                raise UnavailableError(error)
            try:
                if self._readers.needs_loading(data):
                    await self._readers.load(data)
            except UnavailableError as failure:
                self._load_failures[id_prefix] = str(failure), time.monotonic()
                raise

    async def _register(self) -> None:
        """Ask the registry for the schema's id, once. Set `_id_prefix`, or `_rejection` if the registry refuses."""
        fetch_prefix = partial(
            self._registry.send_request, lambda client: self._schema._fetch_prefix(client, self._subject)
        )
        try:
            self._id_prefix = await self._registry.run_in_thread(fetch_prefix)
        except RejectedError as error:
            verb = "rejects"
            fix = "make it compatible with the earlier versions: new fields need defaults"
            if not self._schema._register:
                verb = "does not have"
                fix = "register it, or remove register=False"
            self._rejected_s = time.monotonic()
            self._rejection = (
                f"The schema registry {self._registry.name} {verb} the {self.part} schema of {self._topic} (subject"
                f" {self._subject}): {error}. Fix: {fix}."
            )

    async def _retry_while_unavailable(self, request: Callable[[], Awaitable[object]]) -> None:
        """Repeat a request with backoff while it raises `UnavailableError`. Log that, and show it in `problem`."""
        backoff = Backoff(BACKOFF_S, BACKOFF_S_MAX, jitter=(0.8, 1.2))
        troubles = self._troubles
        key = TroubleKey(Owner(topic=self._topic), "schema registry", self.part)
        end_line = None
        try:
            while True:
                try:
                    await request()
                    break
                except UnavailableError as error:
                    reason = str(error)
                self._last_problem = reason
                self._problems[backoff] = reason  # `backoff` identifies this request
                message = "%s. Records of %s wait, and the request is repeated."
                line = Line(log, logging.WARNING, message, reason, self._topic)
                troubles.note(key, "stopped", line, reason=reason, remedy=REGISTRY_FIX, count=0, remind_s=LOG_S)
                await backoff.sleep()
            end_line = Line(log, logging.INFO, "The schema registry %s responds again.", self._registry.name)
        finally:
            self._problems.pop(backoff, None)
            if not self._problems:
                troubles.end(key, end_line)
        if not self._problems:
            self._last_problem = ""

    def _make_reader(self, written: WriterSchema) -> Reader:
        """Return the function that decodes data that was written with this schema of the registry.

        If the schema has another format than the topic declares, that function raises ValueError.
        """

        def refuse(_: bytes, peek: bool = False) -> None:
            raise ValueError(f"it is {written.format}, and the topic is declared with {self._schema._format}")

        if written.format not in FORMATS:
            raise ValueError(f"it is {written.format}, which is not supported")
        if written.format != self._schema._format:
            return refuse
        readers = self._schema._build_readers(written, self._uses_names)
        return partial(self._read_as, readers, self._schema._build_name_reader(written))

    def _read_as(self, readers: list[Reader], peeker: Reader, data: bytes, peek: bool = False) -> Any:
        """Decode `data` with each reader in turn, and return the first result that the topic's type accepts.

        If it accepts none, raise the error of the first. With `peek`, return only what shows the type of the value.
        """
        if peek:
            return peeker(data)
        plain = readers[0](data)
        try:
            return self._to_type(plain)
        except ValueError as error:
            for read in readers[1:]:
                with contextlib.suppress(ValueError):
                    return self._to_type(read(data))
            raise hide_input(error) from None

    def _encode(self, value: Any) -> bytes | None:
        if value is None:
            return None
        if self._schema._text is None:
            raise ValueError(f"{type(self._schema).__name__}() without a schema only reads. Fix: pass the schema")
        if self._id_prefix is None:
            raise ValueError("its schema has no id yet. Fix: start the app, and await topic.register_schemas()")
        return self._id_prefix + self._write(value)

    def _decode(self, data: bytes | None) -> Any:
        if data is None:
            return None
        if self._readers is None:
            raise ValueError("its schema is not loaded. Fix: start the app, and await topic.load_schemas(records)")
        value = self._readers.read(data)
        if self._tag_check is not None:
            self._tag_check.check(lambda: self.peek(data))
        return value


def _ignore_exception(task: asyncio.Task[None]) -> None:
    """Retrieve the exception of a task, so that asyncio does not log it."""
    if not task.cancelled():
        task.exception()
