"""The schema of the keys or of the values of one topic, and the waits for its registry.

`encode` and `decode` never wait. Before them, callers await `register` and `load`. These retry while the registry is
unavailable, so that is never the failure of a record.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Any

from redbroker.app.sending.handler_call import CURRENT
from redbroker.app.values.class_names import with_names
from redbroker.app.values.own_serializers import in_state
from redbroker.app.values.plain_values import converter_for, in_state_as_json
from redbroker.app.values.schema_waits import waiting
from redbroker.base.backoff import Backoff
from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode
from redbroker.base.timeouts import timeout
from redbroker.client.differences import difference
from redbroker.client.errors import DeliveryError, ProducerRecord, SerializationError
from redbroker.client.serializers import JSON, reason, serializer_for
from redbroker.schemas.avro import Avro
from redbroker.schemas.json_schema import JsonSchema
from redbroker.schemas.named import named
from redbroker.schemas.protobuf import Protobuf, is_message
from redbroker.schemas.protobuf_values import plain_of
from redbroker.schemas.readers import Readers
from redbroker.schemas.registry import Registry, RejectedError, UnavailableError, Written
from redbroker.schemas.schema import Reader, Schema
from redbroker.streams.values.serdes import SchemaSerde, Serde
from redbroker.wire.schema_ids import head_of, with_id

log = logging.getLogger(logger_name(__name__))

PAUSE_S = 0.1
PAUSE_S_MAX = 5.0
LOG_S = 30.0
"""Time between two warnings while the registry is unavailable."""
LAG_S = 10.0
"""A server of a registry may not know a new id for this time."""
REJECTED_S = 5.0
"""After this time, a schema that the registry has rejected is offered again."""
PAUSED: dict[asyncio.Timeout, tuple[float, int]] = {}
"""By time limit of a handler: the time that is left, and how many of its sends wait for a registry."""
READ_AS = (
    "send and declare what the schema is read as: a datetime with the zone and the precision of the timestamp, a date"
    " for a date, a UUID for a uuid, the name for an enum, a list for an array, and one field of a oneof. A float of"
    " Python needs the type double"
)
FORMATS = ("AVRO", "PROTOBUF", "JSON")


class TopicSchema:
    """`part` is `key` or `value`, and `kind` its type.

    serde    how it is encoded in the topic
    stored   the same in the state of streams
    problem  why records wait; empty if none does
    """

    def __init__(self, topic: str, part: str, kind: Any, schema: Schema) -> None:
        if not isinstance(schema, Schema):
            raise TypeError(f"{part}_schema is a {type(schema).__name__}. Fix: Avro(…), Protobuf(…) or JsonSchema(…).")
        if kind is bytes and schema._text not in ('{"type":"bytes"}', '{"type": "bytes"}'):
            raise TypeError(f"{part}_schema needs a type. Fix: add {part}=dict, or a class such as {part}=Order.")
        if isinstance(schema, Protobuf) and is_message(kind):
            schema = schema._for_class()
        if isinstance(schema, Avro) and not is_message(kind):
            schema = copy.copy(schema)  # other topics may use it with other types
            schema._declared = converter_for(kind).declared
        self._topic = topic
        self.part = part
        self._schema = schema
        self.given = schema
        self._subject = schema._subject or f"{topic}-{part}"
        self._write, self._typed, self._with_names, self.stored = _conversions(part, kind, schema)
        self._problems: dict[object, str] = {}  # of the requests that are repeated
        self.serde = SchemaSerde(self._encode, self._decode)
        self.serde.schema = self
        self._head: bytes | None = None
        self._readers: Readers | None = None

    def connect(self, registry: Registry) -> None:
        """The app starts. Forget all ids: the last start may have been a test."""
        self._registry = registry
        self._head = None
        lag_s = LAG_S if registry.mock is None else 0
        self._readers = Readers(registry, self._reader_of, subject=self._subject, lag_s=lag_s)
        # one request at a time
        self._loading = asyncio.Lock()
        self._registering = asyncio.Lock()
        self._versions: dict[str, TopicSchema] = {}  # see `head_for`
        self._begun: asyncio.Task[None] | None = None
        self._failed: dict[bytes, tuple[str, float]] = {}  # why a schema could not be loaded, and when
        self._rejected = ""
        self._rejected_s = -math.inf
        self._problem = ""
        self._logged_s = -math.inf

    @property
    def problem(self) -> str:
        return next(iter(self._problems.values()), "")

    def is_missing(self, records: Iterable[Any]) -> bool:
        """Whether these records need `load`."""
        return any(self._missing(records))

    async def load(self, records: Iterable[Any]) -> None:
        """Wait until the registry has responded about the schemas of these records, and they can be used."""
        for each in self._missing(records):
            with waiting():
                await self._retry(partial(self._load, each))

    async def register(self, within_s: float | None = None) -> None:
        """Wait until the schema has its id. Raises `SerializationError` if the registry rejects it.

        Raises `DeliveryError` after `within_s`. A handler waits without a limit, or its record would fail.
        """
        if self._head is not None or self._readers is None or self._schema._text is None:
            return
        with _without_time_limit() as in_handler, waiting():
            try:
                async with timeout(None if in_handler else within_s), self._registering:
                    if self._head is None and time.monotonic() - self._rejected_s > REJECTED_S:
                        await self._retry(self._register)
            except TimeoutError:
                problem = self._problem or f"The schema registry {self._registry.name} has not responded"
                message = f"{problem}, so the record for {self._topic} was not sent (max_block_ms)."
                raise DeliveryError(ErrorCode.REQUEST_TIMED_OUT, message, ProducerRecord(self._topic)) from None
        if self._head is None:
            raise SerializationError(ErrorCode.INVALID_RECORD, self._rejected, ProducerRecord(self._topic))

    def peek(self, data: bytes) -> Any:
        """After `load`: what shows the type of a value, as `Schema._peeker` returns it."""
        assert self._readers is not None
        return self._readers.read(data, peek=True)

    @property
    def text(self) -> str | None:
        """What `head_for` needs. None for Protobuf, whose bytes mean the same in each version of a schema."""
        return None if isinstance(self._schema, Protobuf) else self._schema._text

    def without_id(self, value: Any) -> bytes | None:
        """Encode a value without the registry. The result of `head_for` belongs before it."""
        return self._encode(value) if value is None or self._schema._text is None else self._write(value)

    async def head_for(self, text: str | None, within_s: float) -> bytes:
        """Register the schema with which any version of the app has encoded a value. Raises as `register` does."""
        found = self
        if text is not None and text != self.text:
            if text not in self._versions:
                other = self._versions[text] = copy.copy(self)
                other._schema = copy.copy(self._schema)
                other._schema._text = text
                other.connect(self._registry)
            found = self._versions[text]
        if found._head is None and (found._begun is None or found._begun.done()):  # it continues after `within_s`
            found._begun = asyncio.create_task(found.register(LOG_S))
            found._begun.add_done_callback(lambda task: task.cancelled() or task.exception())
            await asyncio.sleep(0)
        await found.register(within_s)
        if found._head is None:
            raise ValueError(f"This process only reads {self._topic}. Fix: pass its schema")
        return found._head

    # --- inside --------------------------------------------------------------------------------------------------

    def _missing(self, records: Iterable[Any]) -> Iterator[Any]:
        assert self._readers is not None
        data = (with_id(getattr(each, self.part), each.headers, self.part) for each in records)
        return filter(self._readers.is_missing, data)

    async def _load(self, data: bytes) -> None:
        """A schema that has just failed is not requested for each record. It does not delay other schemas."""
        assert self._readers is not None
        head = head_of(data)
        async with self._loading:
            error, failed_s = self._failed.pop(head, (None, -math.inf))
            if error is not None and time.monotonic() - failed_s < PAUSE_S_MAX / 5:
                self._failed[head] = error, failed_s
                raise UnavailableError(error)
            try:
                if self._readers.is_missing(data):
                    await self._readers.load(data)
            except UnavailableError as failure:
                self._failed[head] = str(failure), time.monotonic()
                raise

    async def _register(self) -> None:
        try:
            self._head = await self._registry.call(
                partial(self._registry.ask, lambda client: self._schema._head(client, self._subject))
            )
        except RejectedError as error:
            verb = "rejects"
            fix = "make it compatible with the earlier versions: new fields need defaults"
            if not self._schema._register:
                verb = "does not have"
                fix = "register it, or remove register=False"
            self._rejected_s = time.monotonic()
            self._rejected = (
                f"The schema registry {self._registry.name} {verb} the {self.part} schema of {self._topic} (subject"
                f" {self._subject}): {error}. Fix: {fix}."
            )

    async def _retry(self, request: Callable[[], Awaitable[object]]) -> None:
        backoff = Backoff(PAUSE_S, PAUSE_S_MAX, jitter=(0.8, 1.2))
        try:
            while True:
                try:
                    await request()
                    break
                except UnavailableError as error:
                    self._problem = self._problems[backoff] = str(error)
                if time.monotonic() - self._logged_s > LOG_S:
                    self._logged_s = time.monotonic()
                    log.warning("%s. Records of %s wait, and the request is repeated.", self._problem, self._topic)
                await backoff.pause()
        finally:
            self._problems.pop(backoff, None)
        if self._problem and not self._problems:
            log.info("The schema registry %s responds again.", self._registry.name)
            self._problem = ""
            self._logged_s = -math.inf

    def _reader_of(self, written: Written) -> Reader:
        def refuse(_: bytes, peek: bool = False) -> None:
            raise ValueError(f"it is {written.format}, and the topic is declared with {self._schema._format}")

        if written.format not in FORMATS:
            raise ValueError(f"it is {written.format}, which is not supported")
        if written.format != self._schema._format:
            return refuse
        return partial(self._read_as, self._schema._readers(written, self._with_names), self._schema._peeker(written))

    def _read_as(self, readers: list[Reader], peeker: Reader, data: bytes, peek: bool = False) -> Any:
        """The first form of a value that the type accepts."""
        if peek:
            return peeker(data)
        plain = readers[0](data)
        try:
            return self._typed(plain)
        except ValueError:
            for read in readers[1:]:
                with contextlib.suppress(ValueError):
                    return self._typed(read(data))
            raise

    def _encode(self, value: Any) -> bytes | None:
        if value is None:
            return None
        if self._schema._text is None:
            raise ValueError(f"{type(self._schema).__name__}() without a schema only reads. Fix: pass the schema")
        if self._head is None:
            raise ValueError("its schema has no id yet. Fix: start the app, and await topic.register_schemas()")
        return self._head + self._write(value)

    def _decode(self, data: bytes | None) -> Any:
        if data is None:
            return None
        if self._readers is None:
            raise ValueError("its schema is not loaded. Fix: start the app, and await topic.load_schemas(records)")
        return self._readers.read(data)


def _conversions(
    part: str, kind: Any, schema: Schema
) -> tuple[Callable[[Any], bytes], Callable[[Any], Any], bool, Serde]:
    """From the type to bytes, from what the schema reads to the type, whether that uses names, and the stored form."""
    if isinstance(schema, JsonSchema):
        as_json = JSON if kind is str else serializer_for(kind)
        return lambda value: schema._write(as_json.encode(value) or b""), as_json.decode, False, serializer_for(kind)
    if is_message(kind):
        if not isinstance(schema, Protobuf) or schema._message is not kind:
            raise TypeError(f"{part}={kind.__name__} has another schema. Fix: {part}_schema=Protobuf({kind.__name__}).")
        same = partial(_instance, kind)

        def write(value: Any) -> bytes | None:
            return None if value is None else schema._write(same(value))

        return _verified(schema, same, same, None), same, False, in_state(Serde(write, kind.FromString))
    converter = converter_for(kind)
    to_plain = converter.plain
    to_type = converter.typed
    has_names = converter.by_name is not None
    by_name = converter.by_name or to_type

    def plain(value: Any) -> Any:
        return with_names(value, to_plain(value)) if schema._has_choices else to_plain(value)

    def typed(read: Any) -> Any:
        if isinstance(schema, Protobuf):
            found = plain_of(read, schema._plain_structs)
            return by_name(named(found, read.DESCRIPTOR.name)) if has_names and schema._text is None else to_type(found)
        return (by_name if schema._has_choices or schema._text is None else to_type)(read)

    def differs(value: Any, read: Any) -> str | None:
        """A dict may stand for a class."""
        problem = difference(value, read, defaults=True)
        return difference(value, to_plain(read), defaults=True) if problem and isinstance(value, dict) else problem

    return _verified(schema, plain, typed, differs, has_names), typed, has_names, in_state_as_json(kind, converter)


def _verified(
    schema: Schema,
    plain: Callable[[Any], Any],
    typed: Callable[[Any], Any],
    differs: Callable[[Any, Any], str | None] | None,
    has_names: bool = False,
) -> Callable[[Any], bytes]:
    """A function that encodes a value. It decodes it, too, and raises unless consumers would get an equal one."""
    read = bytes if schema._text is None else schema._read_back(has_names)

    def write(value: Any) -> bytes:
        data = schema._write(plain(value))
        try:
            found = typed(read(data))
        except Exception as error:
            raise ValueError(f"consumers would not decode it: {reason(error)}. Fix: {READ_AS}") from None
        if differs is not None and (problem := differs(value, found)):
            raise ValueError(f"consumers would not decode an equal value: {problem}. Fix: {READ_AS}")
        return data

    return write


def _instance(kind: type, value: Any) -> Any:
    if not isinstance(value, kind):
        raise TypeError(f"{kind.__name__} is expected, not {type(value).__name__}")
    return value


@contextlib.contextmanager
def _without_time_limit() -> Iterator[bool]:
    """The time in the block does not count for the `timeout_s` of the handler that runs. Yields whether one runs."""
    call = CURRENT.get()
    loop = asyncio.get_running_loop()
    limit = None if call is None else call.limit
    if limit is None or (limit not in PAUSED and (limit.expired() or limit.when() is None)):
        yield call is not None
        return
    left_s, sends = PAUSED.get(limit) or ((limit.when() or 0) - loop.time(), 0)
    PAUSED[limit] = left_s, sends + 1
    with contextlib.suppress(RuntimeError):  # the handler has ended, and a task that it has started sends
        limit.reschedule(None)
    try:
        yield True
    finally:
        _, sends = PAUSED.pop(limit)
        if sends > 1:
            PAUSED[limit] = left_s, sends - 1
        else:
            with contextlib.suppress(RuntimeError):
                limit.reschedule(loop.time() + left_s)
