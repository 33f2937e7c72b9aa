"""Sends the records of an app. Topics, queues, jobs and contexts keep this object, while its instances come and go."""

import itertools
import logging
import math
from collections import Counter
from collections.abc import Callable, Mapping
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Protocol, cast

from redbroker.app.sending.app_loop import NOT_RUNNING, AppLoop
from redbroker.app.sending.handler_call import CURRENT_CALL, STARTED_THREAD, OutboxSends, StoredSend, can_give_up_send
from redbroker.app.sending.pending_calls import FIX as AWAIT_FIX
from redbroker.app.topics.app_schemas import AppSchemas
from redbroker.base.durations import Duration, StartTime, parse_event_start
from redbroker.base.error_text import format_error
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.folded_log import Reminders
from redbroker.base.late_module import LateModule
from redbroker.base.troubles import LASTING_S, SKIPPED_S, Line, Owner, TroubleKey, Troubles
from redbroker.client.clock import Clock
from redbroker.client.errors import BufferFullError, DeliveryError, ProducerRecord, RecordFields
from redbroker.client.producer.validation import encode_record

if TYPE_CHECKING:
    from redbroker.app.config import AppConfig
    from redbroker.app.noted_failures import NotedFailures
    from redbroker.app.sending import forwarded_ids, queued_result
    from redbroker.app.sending.late_start import LateStart
    from redbroker.app.sending.result_buffer import Results
    from redbroker.app.topics.creation import AppTopics
    from redbroker.app.topics.declared import DeclaredTopic
    from redbroker.app.wiring.connection import Connection
    from redbroker.client.producer.producer import Producer
    from redbroker.client.producer.transactions import EncodedRecord
    from redbroker.client.remote.engine import RemoteEngine
    from redbroker.client.types import EncodedHeaders, Sent
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic
else:
    forwarded_ids = LateModule("redbroker.app.sending.forwarded_ids")
    queued_result = LateModule("redbroker.app.sending.queued_result")

log = logging.getLogger(__name__)

ENCODED_TYPES = (bytes, type(None))
SENDER_NUMBERS = itertools.count()
THREAD_FIX = (
    "Use a ThreadPoolExecutor, or threading.Thread(…, context=contextvars.copy_context()). To send outside of the"
    " transaction on purpose, pass context=contextvars.Context()."
)
THREAD_WRITE_FIX = (
    "Return the result to the handler, and write it there with ctx.db. To write outside of the transaction on purpose,"
    " pass context=contextvars.Context()."
)


class RunningInstance(Protocol):
    """What the sender and the runners use of an `Instance` that has connected."""

    connection: Connection
    producer: Producer
    call_producer: Producer
    topics: AppTopics
    failures: NotedFailures | None

    @property
    def is_running(self) -> bool: ...
    @property
    def under_test(self) -> bool: ...
    @property
    def service_name(self) -> str: ...
    def counts(self) -> tuple[dict[str, int], dict[str, int]]: ...
    def add_counts(self, stored: Counter[str], failed: Counter[str]) -> None: ...


class JobQueue(Protocol):
    """The part of `Queue` that a sent job uses."""

    def result_type(self, function: str) -> Any: ...
    def _note_reply_type(self, function: str) -> None: ...
    def _decode_arguments(self, function: str, value: bytes) -> dict[str, Any] | None: ...


class Sender:
    """Encodes and sends the records of an app. Its methods run in the app's event loop, which `calls` gives access to.

    app           the `RedBroker`, which topics and contexts show to users
    to_bytes      encodes key and value as the app declares them for a topic
    add_headers   returns the headers of a record with those that the running handler or job passes on
    """

    def __init__(
        self,
        app: Any,
        config: AppConfig,
        calls: AppLoop,
        topics: Mapping[str, DeclaredTopic],
        queues: Mapping[str, JobQueue],
        to_bytes: Callable[[str, Any, Any], tuple[bytes | None, bytes | None]],
        add_headers: Callable[[Any], Any],
    ) -> None:
        self.app = app
        self._number = next(SENDER_NUMBERS)  # a handler may send the same record through two apps
        self.config = config
        self.calls = calls
        self.topics = topics
        self.queues = queues
        self.to_bytes = to_bytes
        self.add_headers = add_headers
        self._has_own_limit = config.has_own_limit
        self.schemas = AppSchemas(config.max_block_ms / 1000)
        self.clock = Clock()
        self.reminders = Reminders(log)
        """Limits the warnings of all sent jobs of the app."""
        self._unreported_troubles = Troubles()
        self.instance: RunningInstance | None = None
        """None while the app cannot send."""
        self.late_start: LateStart | None = None
        """Is set while the app runs, but has not connected and prepared its topics."""
        self.waiting_job_counts = Counter[str]()
        """The delayed and unique jobs, and the requests, that were sent, by topic. They do not pass the producer."""
        self.relayed_ids: set[bytes] = set()
        """The `outbox-id` of each event that the relay is sending. If that fails, the event stays in the outbox."""
        calls.pending.report_failure = self._report_unawaited_failure

    @property
    def is_running(self) -> bool:
        """Whether the app has started, and has not begun to stop."""
        if self.late_start is not None:
            return self.late_start.is_released.is_set()
        return self.instance is not None and self.instance.is_running

    @property
    def engine(self) -> ClientEngine:
        """The engine of the running app; another one after a restart.

        Raises RuntimeError if the app does not run, and a retriable KafkaError if it runs but has not connected yet.
        """
        if self.instance is None:
            raise RuntimeError(NOT_RUNNING) if self.late_start is None else self.late_start.build_error()
        return self.instance.connection.engine

    @property
    def troubles(self) -> Troubles:
        """Where to note work that fails or waits. Until the app has connected, that is only logged."""
        return self._unreported_troubles if self.instance is None else self.instance.connection._troubles

    @property
    def results(self) -> Results | None:
        """The collector for the sends of the `exactly_once` handler that is running, or None to send directly.

        It is None outside of such a handler, and if the handler's transaction cannot include records of this app.
        """
        call = CURRENT_CALL.get()
        if call is None or call.results is None or self.instance is None:
            return None
        # The handler may belong to another app. Its transaction can have our records only in the same cluster.
        handler_engine = call.results.engine
        engine = self.engine
        if handler_engine is engine:
            return call.results
        if not self.instance.under_test and handler_engine.cluster_id == engine.cluster_id:
            return call.results
        return None

    @property
    def outbox_sends(self) -> OutboxSends | None:
        """The collector for the sends of this app's handler with `inbox=` that is running, if there is one."""
        call = CURRENT_CALL.get()
        if call is None or call.outbox_sends is None or call.outbox_sends.sender is not self:
            return None
        return call.outbox_sends

    @property
    def refusal_limit_s(self) -> float:
        """For how long a send of the running function waits while Redis refuses it.

        Such sends usually have no limit, because a record that has timed out may still be stored. A refused one is not.
        And if Redis is full, only the end of the function may be able to free it.
        """
        if self._has_own_limit and can_give_up_send():
            return self.config.delivery_timeout_ms / 1000
        return math.inf

    async def send(
        self,
        topic: str,
        value: Any,
        *,
        key: Any = None,
        headers: Any = (),
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> Sent:
        """Encode a record of a handler with the types of its topic, and `store` it.

        It waits for Redis and a schema registry without a time limit, or the handler's record would fail.
        """
        start = parse_event_start(delay, at)
        if topic in self.schemas:
            await self.schemas.register(topic, without_time_limit=True)
        key_bytes, value_bytes = self.to_bytes(topic, key, value)
        return await self.store(topic, value_bytes, key_bytes, headers, start=start, is_of_call=True)

    async def store(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        headers: Any,
        partition: int | None = None,
        timestamp_ms: int | None = None,
        *,
        start: StartTime | None = None,
        is_of_call: bool = False,
        compares: Literal["all", "all but partition", "nothing"] = "all",
    ) -> Sent:
        """Send a record of bytes and wait until it is stored, or add it to the transaction of the handler that runs.

        With a `start`, it is a delayed event, which has no `timestamp_ms`.

        `is_of_call` says that it is sent for a handler or job. Then, and as `waits_without_limit` says, it waits for
        Redis without a time limit, apart from `refusal_limit_s`.

        If an earlier attempt of the running handler has stored an equal record, this only returns its position.
        `compares` says what must be equal for that. With "nothing", the record is always sent.

        If a topic of the app was deleted, it is created again. Raises `DeliveryError` if the record cannot be stored,
        and RuntimeError if the app does not run.
        """
        call = CURRENT_CALL.get()
        is_in_handler = call is not None
        if is_in_handler or is_of_call:
            headers = self.add_headers(headers)
        outbox_sends = self.outbox_sends if is_in_handler else None
        if outbox_sends is not None:
            return await outbox_sends.add_record(
                topic, value, key, headers, start, partition=partition, timestamp_ms=timestamp_ms
            )
        if not is_in_handler:
            self.note_thread_send()
        elif headers:
            forwarded_ids.warn_of_forwarded_id(self.app, topic, headers)
        results = self.results if is_in_handler else None
        if results is not None:
            encoded = await self.encode_bytes(
                topic, value, key, headers, partition=partition, timestamp_ms=timestamp_ms, start=start
            )
            return await results.add(encoded)
        stored = None
        if call is not None and call.noted_sends is not None and compares != "nothing":
            if headers or type(value) not in ENCODED_TYPES or type(key) not in ENCODED_TYPES:  # they could change
                key, value, headers, _ = encode_record(topic, key, value, headers, encode_key=None, encode_value=None)
            options = (topic, partition if compares == "all" else None, timestamp_ms, start)
            stored = self.claim(options, key, value, headers or ())
            if stored.outcome is not None and (earlier := await stored.find_position()) is not None:
                return earlier
        if self.late_start is not None:
            await self._hold_until_started(ProducerRecord(topic, value, key, headers, partition, timestamp_ms))
        if timestamp_ms is None and start is None:
            timestamp_ms = self.clock.timestamp_ms()
        record = topic, value, key, headers, partition, timestamp_ms
        try:
            return await self._deliver(record, start, stored, is_of_call)
        except DeliveryError as error:
            if error.code is not ErrorCode.UNKNOWN_TOPIC_OR_PARTITION or self.engine.topics.get(topic) is not None:
                raise
        # The send has failed because the topic was deleted. Create it again, and send once more.
        return await self._deliver(record, start, stored, is_of_call)

    def note_thread_send(self) -> None:
        """Note a send if its thread was started by a call, but does not belong to it: see `thread_pools.py`."""
        started = STARTED_THREAD.get()
        if started is not None and CURRENT_CALL.get() is None:
            started.reports.add(self.report_thread_send)

    def report_thread_send(self, thread_name: str) -> None:
        """Report that a thread of the current call has sent, if the call's transaction could have had that send."""
        if self.results is None and self.outbox_sends is None:
            return
        reason = (
            "a threading.Thread of a handler sends outside of its transaction (exactly_once=True or inbox=), so each"
            " attempt sends again"
        )
        self._report_thread(thread_name, "send of a thread", reason, THREAD_FIX)

    def report_thread_write(self, thread_name: str) -> None:
        """Report that a thread of a call with `inbox=` has written to its database, beside its transaction."""
        reason = (
            "a threading.Thread of a handler writes outside of its transaction (inbox=), so each attempt writes again"
        )
        self._report_thread(thread_name, "write of a thread", reason, THREAD_WRITE_FIX)

    def _report_thread(self, thread_name: str, cause: str, reason: str, fix: str) -> None:
        error = RuntimeError(f"{thread_name}: {reason}. Fix: {fix}")
        self.troubles.note(
            TroubleKey(Owner(), cause),
            "failing",
            Line(log, logging.ERROR, "%s", error),
            reason=reason,
            remedy=fix,
            waited_s=LASTING_S,  # it is listed at once
            ends_in_s=SKIPPED_S,
        )
        self._fail_test(error)

    def _report_unawaited_failure(self, name: str, error: Exception) -> None:
        """Report the error of a call that no caller waits for: see `pending_calls.py`."""
        reason = f"{name} was not awaited, and has failed: {format_error(error)}"
        self.troubles.note(
            TroubleKey(Owner(), "unawaited call"),
            "skipped",
            Line(log, logging.ERROR, "%s\nFix: %s", reason, AWAIT_FIX, exc_info=error),
            reason=reason,
            remedy=AWAIT_FIX,
            remind_s=0,
            ends_in_s=SKIPPED_S,
        )
        slip = RuntimeError(f"{reason}\nFix: {AWAIT_FIX}")
        slip.__cause__ = error
        self._fail_test(slip)

    def _fail_test(self, error: Exception) -> None:
        if self.instance is not None and self.instance.failures is not None:
            self.instance.failures.slips.append(error)

    def claim(
        self, options: tuple[Any, ...], key: bytes | None, value: bytes | None, headers: EncodedHeaders
    ) -> StoredSend:
        """Note a send of the running handler, which must have `noted_sends`: see `CallSends.claim`."""
        call = CURRENT_CALL.get()
        assert call is not None and call.noted_sends is not None
        return call.noted_sends.claim((self._number, options), key, value, headers, is_late=call.has_ended)

    async def queue_result(
        self, topic: str, value: Any, key: Any, after: queued_result.QueuedResult | None
    ) -> queued_result.QueuedResult | None:
        """Give the producer what a handler has returned, without waiting until it is stored. Raises as `send` does.

        With `after`, it goes to the partition of that result, and is stored only if that one is. Return None, and send
        nothing, if that one has failed, or if the result would have to wait for space or for its topic.
        """
        if topic in self.schemas:
            await self.schemas.register(topic, without_time_limit=True)
        instance = self.instance
        if instance is None or self.late_start is not None or instance.connection.engine.topics.get(topic) is None:
            return None
        partition = None
        if after is not None:
            if after.delivery._has_failed():
                return None
            partition = after.delivery[0].partition
        key_bytes, value_bytes = self.to_bytes(topic, key, value)
        producer = instance.call_producer
        try:
            delivery = producer.send_nowait(
                topic,
                value_bytes,
                key=key_bytes,
                headers=self.add_headers(()),
                partition=partition,
                timestamp_ms=self.clock.timestamp_ms(),
            )
        except BufferFullError:
            return None
        if after is not None:
            producer._state.predecessors[delivery] = after.delivery
        return queued_result.QueuedResult(delivery, producer._state)

    def stop_gathering(self, topic: str | None) -> None:
        """Send the results that are held back for a topic, because no record follows them after all."""
        if topic is not None and self.instance is not None:
            self.instance.call_producer._state.stop_gathering(topic)

    async def _deliver(
        self, record: RecordFields, start: StartTime | None, stored: StoredSend | None, is_of_call: bool
    ) -> Sent:
        """Send a record or a delayed event, and wait until it is stored or `refusal_limit_s` ends the wait.

        The outcome is noted in `stored`.
        """
        topic = record[0]
        producer = await self._prepare_producer(topic, is_of_call)
        producer._state.stop_gathering(topic)  # this caller waits, and may be the handler that was to send more
        # A handler or job has a producer without time limits. But the user's limit holds while Redis refuses a send.
        has_limit = self.refusal_limit_s != math.inf and self.calls.has_no_limit()
        delivery = producer._try_to_accept(record, start) or await producer._accept_when_free(record, start)
        if stored is not None:
            stored.outcome = delivery  # from now on, it is stored also if this task is cancelled
        try:
            if has_limit:
                sent = await producer._wait_unless_refused(delivery, self.config.delivery_timeout_ms, can_give_up_send)
            else:
                sent = await delivery
        except DeliveryError:
            if stored is not None:
                stored.outcome = None
            raise
        if stored is not None:
            stored.outcome = sent
        return sent

    async def encode(
        self, topic: str, value: Any, *, key: Any = None, headers: Any = (), start: StartTime | None = None
    ) -> EncodedRecord:
        """Encode a record with the types of its topic, to store it later. Raises `DeliveryError` if it is rejected."""
        if topic in self.schemas:
            await self.schemas.register(topic, without_time_limit=True)
        key_bytes, value_bytes = self.to_bytes(topic, key, value)
        if headers:
            forwarded_ids.warn_of_forwarded_id(self.app, topic, headers)
        return await self.encode_bytes(topic, value_bytes, key_bytes, self.add_headers(headers), start=start)

    async def encode_bytes(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None = None,
        headers: Any = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
        *,
        start: StartTime | None = None,
    ) -> EncodedRecord:
        """Check and return a record of bytes, to store it later. Raises `DeliveryError` if the topic rejects it."""
        if self.late_start is not None:  # the app has started without Redis, and has not connected yet
            await self._hold_until_started(ProducerRecord(topic, value, key, headers, partition, timestamp_ms))
        producer = await self._prepare_producer(topic)
        if start is not None:
            self.check_can_delay(ProducerRecord(topic, value, key, headers, partition))
        elif timestamp_ms is None:
            timestamp_ms = self.clock.timestamp_ms()
        return await producer.sessions.check(topic, value, key, headers, partition, timestamp_ms, start)

    def check_can_delay(self, record: ProducerRecord) -> None:
        """Raise `DeliveryError` if the app is connected to Apache Kafka, which has no delayed events.

        Call it for an event that a transaction or the outbox stores later, when its sender would not get the error.
        """
        if self.instance is None or not self.engine.is_remote:
            return
        reason = cast("RemoteEngine", self.engine).delayed_events.find_missing_support(record.topic)
        if reason is not None:
            raise DeliveryError(ErrorCode.UNSUPPORTED_VERSION, reason, record)

    async def ensure_topic(self, name: str) -> Topic:
        """Return a topic of this app. If it was deleted, or Redis has lost its data, create it as declared.

        Raises `KafkaError` if it still does not exist.
        """
        await self._prepare_producer(name)
        topic = self.engine.topics.get(name)
        if topic is None:
            message = f"The topic {name} was deleted. Fix: restart the app, which creates it."
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, message)
        return topic

    def is_relayed(self, headers: EncodedHeaders) -> bool:
        """Return whether the record with these headers is an event that the relay sends from the outbox."""
        return any(value in self.relayed_ids and name == forwarded_ids.HEADER for name, value in headers)

    async def wait_for_start(self, timeout_s: float | None = None) -> None:
        """Wait if the app has started without Redis: see `LateStart.wait_for_call`. Any event loop can await this.

        `timeout_s` is the limit of the call in any other outage. The default is that of a send. Raises KafkaError.
        """
        late_start = self.late_start
        if late_start is None:
            return
        setting = ""
        if timeout_s is None:
            timeout_s = math.inf if self.calls.has_no_limit() else self.config.delivery_timeout_ms / 1000
            setting = "delivery_timeout_ms"
        await self.calls.run_async(partial(late_start.wait_for_call, timeout_s, setting))

    async def _hold_until_started(self, record: ProducerRecord) -> None:
        """Call `wait_for_start` before a record is sent. Raises `DeliveryError`."""
        try:
            await self.wait_for_start()
        except KafkaError as error:
            raise DeliveryError(error.code, error.message, record) from None

    async def _prepare_producer(self, topic: str, is_of_call: bool = False) -> Producer:
        """Return the caller's producer, after creating `topic` again if it is one of the app and was deleted.

        Raises RuntimeError if the app does not run.
        """
        instance = self.instance
        if instance is None:
            raise RuntimeError(NOT_RUNNING)
        if instance.connection.engine.topics.get(topic) is None:
            await instance.topics.create_again(topic)
        return instance.call_producer if is_of_call or self.calls.has_no_limit() else instance.producer
