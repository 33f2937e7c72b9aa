"""The schema of the keys or of the values of one topic, and the waits for its registry.

`encode` and `decode` never wait. Before them, callers await `register` and `load`. These retry while the registry is
unavailable, so that is never the failure of a record.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Any

from redbroker.backoff import Backoff
from redbroker.client.app.handler_call import CURRENT
from redbroker.client.app.own_serializers import in_state
from redbroker.client.app.plain_values import Converter, converter_for, in_state_as_json
from redbroker.client.errors import DeliveryError, ProducerRecord, SerializationError
from redbroker.client.serializers import JSON, reason, serializer_for
from redbroker.errors import ErrorCode
from redbroker.schemas.json_schema import JsonSchema
from redbroker.schemas.protobuf import Protobuf, is_message, plain_of
from redbroker.schemas.readers import Readers
from redbroker.schemas.registry import Registry, RejectedError, UnavailableError, Written
from redbroker.schemas.schema import Reader, Schema
from redbroker.streams.serdes import SchemaSerde, Serde
from redbroker.timeouts import timeout

__all__ = ["TopicSchema"]

log = logging.getLogger(__name__)

PAUSE_S, PAUSE_S_MAX = 0.1, 5.0
LOG_S = 30.0
"""Time between two warnings while the registry is unavailable."""
REJECTED_S = 5.0
"""After this time, a schema that the registry has rejected is offered again."""
PAUSED: dict[asyncio.Timeout, tuple[float, int]] = {}
"""By time limit of a handler: the time that is left, and how many of its sends wait for a registry."""
READ_AS = (
    "send and declare what the schema is read as: datetime for a timestamp, date for a date, UUID for a uuid, and the"
    " name for an enum"
)


class TopicSchema:
    """`part` is `key` or `value`, and `kind` its type.

    serde    how it is encoded in the topic
    stored   the same in the state of streams
    """

    def __init__(self, topic: str, part: str, kind: Any, schema: Schema) -> None:
        if not isinstance(schema, Schema):
            raise TypeError(f"{part}_schema is a {type(schema).__name__}. Fix: Avro(…), Protobuf(…) or JsonSchema(…).")
        if kind is bytes and schema._text not in ('{"type":"bytes"}', '{"type": "bytes"}'):
            raise TypeError(f"{part}_schema needs a type. Fix: add {part}=dict, or a class such as {part}=Order.")
        self._topic, self.part, self._schema = topic, part, schema
        self._subject = schema._subject or f"{topic}-{part}"
        self._plain, self._typed, self.stored = _conversions(part, kind, schema)
        self._read_back = None if is_message(kind) else schema._read_back
        self.serde = SchemaSerde(self._encode, self._decode)
        self.serde.schema = self
        self._head: bytes | None = None
        self._readers: Readers | None = None

    def connect(self, registry: Registry) -> None:
        """The app starts. Forget all ids: the last start may have been a test."""
        self._registry, self._readers, self._head = registry, Readers(registry, self._reader_of), None
        self._loading, self._registering = asyncio.Lock(), asyncio.Lock()  # one request at a time
        self._rejected, self._rejected_s = "", -math.inf
        self._problem, self._logged_s = "", -math.inf

    async def load(self, data: Iterable[Any]) -> None:
        """Wait until the registry has responded about the schemas of these keys or values."""
        assert self._readers is not None
        for each in filter(self._readers.is_missing, data):
            async with self._loading:
                if self._readers.is_missing(each):
                    await self._retry(partial(self._readers.load, each))

    async def register(self, within_s: float | None = None) -> None:
        """Wait until the schema has its id. Raises `SerializationError` if the registry rejects it.

        Raises `DeliveryError` after `within_s`. A handler waits without a limit, or its record would fail.
        """
        if self._head is not None or self._readers is None or self._schema._text is None:
            return
        with _without_time_limit() as in_handler:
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

    # --- inside --------------------------------------------------------------------------------------------------

    async def _register(self) -> None:
        def head() -> bytes:
            with self._registry.client() as client:
                return self._schema._head(client, self._subject)

        try:
            self._head = await self._registry.call(head)
        except RejectedError as error:
            verb, fix = "rejects", "make it compatible with the earlier versions: new fields need defaults"
            if not self._schema._register:
                verb, fix = "does not have", "register it, or remove register=False"
            self._rejected_s = time.monotonic()
            self._rejected = (
                f"The schema registry {self._registry.name} {verb} the {self.part} schema of {self._topic} (subject"
                f" {self._subject}): {error}. Fix: {fix}."
            )

    async def _retry(self, request: Callable[[], Awaitable[object]]) -> None:
        backoff = Backoff(PAUSE_S, PAUSE_S_MAX, jitter=(0.8, 1.2))
        while True:
            try:
                await request()
                break
            except UnavailableError as error:
                self._problem = str(error)
            if time.monotonic() - self._logged_s > LOG_S:
                self._logged_s = time.monotonic()
                log.warning("%s. Records of %s wait, and the request is repeated.", self._problem, self._topic)
            await backoff.pause()
        if self._problem:
            log.info("The schema registry %s responds again.", self._registry.name)
            self._problem, self._logged_s = "", -math.inf

    def _reader_of(self, written: Written) -> Reader:
        if written.format != self._schema._format:
            raise ValueError(f"it is {written.format}, and the topic is declared with {self._schema._format}")
        return self._schema._reader(written)

    def _encode(self, value: Any) -> bytes | None:
        if value is None:
            return None
        if self._schema._text is None:
            raise ValueError(f"{type(self._schema).__name__}() without a schema only reads. Fix: pass the schema")
        if self._head is None:
            raise ValueError("its schema has no id yet. Fix: start the app, and await topic.register_schemas()")
        data = self._schema._write(self._plain(value))
        if self._read_back is not None:
            try:
                self._typed(self._read_back(data))
            except Exception as error:
                raise ValueError(f"consumers would not decode it: {reason(error)}. Fix: {READ_AS}") from None
        return self._head + data

    def _decode(self, data: bytes | None) -> Any:
        if data is None:
            return None
        if self._readers is None:
            raise ValueError("its schema is not loaded. Fix: start the app, and await topic.load_schemas(records)")
        return self._typed(self._readers.read(data))


def _conversions(part: str, kind: Any, schema: Schema) -> tuple[Callable[[Any], Any], Callable[[Any], Any], Serde]:
    """From the type to what the schema encodes, back again, and how streams store the type."""
    if isinstance(schema, JsonSchema):
        return *(JSON if kind is str else serializer_for(kind)), serializer_for(kind)
    if is_message(kind):
        if not isinstance(schema, Protobuf) or schema._message is not kind:
            raise TypeError(f"{part}={kind.__name__} has another schema. Fix: {part}_schema=Protobuf({kind.__name__}).")
        same = partial(_instance, kind)

        def write(value: Any) -> bytes | None:
            return None if value is None else schema._write(same(value))

        return same, same, in_state(Serde(write, kind.FromString))
    converter = converter_for(kind)
    stored = in_state_as_json(kind, converter)
    if isinstance(schema, Protobuf):
        return partial(_checked, converter), lambda message: converter.typed(plain_of(message)), stored
    return partial(_checked, converter), converter.typed, stored


def _instance(kind: type, value: Any) -> Any:
    if not isinstance(value, kind):
        raise TypeError(f"{kind.__name__} is expected, not {type(value).__name__}")
    return value


def _checked(converter: Converter, value: Any) -> Any:
    """The plain value. Raises if consumers could not convert it back: a dataclass does not check its fields."""
    plain = converter.plain(value)
    try:
        converter.typed(plain)
    except Exception as error:
        raise ValueError(f"consumers would not decode it: {reason(error)}") from None
    return plain


@contextlib.contextmanager
def _without_time_limit() -> Iterator[bool]:
    """The time in the block does not count for the `timeout_s` of the handler that runs. Yields whether one runs."""
    call, loop = CURRENT.get(), asyncio.get_running_loop()
    limit = None if call is None else call.limit
    if limit is None or (limit not in PAUSED and (limit.expired() or limit.when() is None)):
        yield call is not None
        return
    left_s, waiting = PAUSED.get(limit) or ((limit.when() or 0) - loop.time(), 0)
    PAUSED[limit] = left_s, waiting + 1
    with contextlib.suppress(RuntimeError):  # the handler has ended, and a task that it has started sends
        limit.reschedule(None)
    try:
        yield True
    finally:
        _, waiting = PAUSED.pop(limit)
        if waiting > 1:
            PAUSED[limit] = left_s, waiting - 1
        else:
            with contextlib.suppress(RuntimeError):
                limit.reschedule(loop.time() + left_s)
