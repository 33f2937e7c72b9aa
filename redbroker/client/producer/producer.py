"""The producer: sends records and returns where they are stored.

    async with Producer("redis://localhost:6379") as producer:
        sent = await producer.send("orders", b"value", key=b"key")      # Sent(topic, partition, offset, timestamp_ms)

There is no worker and no thread between the producer and Redis. The call raises errors that are known at once, for
example if the record is too large. A later error is a `DeliveryError` that carries the record.
"""

import asyncio
import contextlib
import functools
import inspect
import logging
import os
import socket
import sys
from collections.abc import Callable, Mapping
from datetime import datetime
from time import time_ns
from types import TracebackType
from typing import Any, ClassVar, NoReturn, Self, Unpack, cast
from uuid import uuid4

from redbroker.base.client_names import find_module_name, name_kafka_client
from redbroker.base.durations import Duration, StartTime, parse_event_start, parse_wait_s
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.progress import DueStep
from redbroker.base.python_internals import find_result_use
from redbroker.base.secret import hide_locals
from redbroker.base.types import TopicPartition
from redbroker.client.connection import Connection, configure_client
from redbroker.client.errors import BufferFullError, DeliveryError, ProducerRecord, RecordFields
from redbroker.client.keywords import ProducerSettings
from redbroker.client.producer.buffer_pool import BufferPool
from redbroker.client.producer.config import ProducerConfig
from redbroker.client.producer.delivery import Delivery, UnreadErrors
from redbroker.client.producer.partition_queue import ProducerState
from redbroker.client.producer.topic_queues import KnownTopics
from redbroker.client.producer.transactions import EncodedRecord, Transaction, TransactionalSessions
from redbroker.client.producer.validation import RECORD_OVERHEAD_BYTES, encode_record, measure_headers
from redbroker.client.tracing import GetContext, load_for_sending, make_trace_headers, merge_headers
from redbroker.client.types import EncodedHeaders, Headers, Sent
from redbroker.engine.reports.service_reporter import Counters, ServiceReporter
from redbroker.engine.reports.service_reports import Flow

__all__ = ["Producer", "ProducerConfig"]

log = logging.getLogger(__name__)

CLOSE_MARGIN_S = 5.0
STEPS_TO_READ = 4
"""Iterations of the event loop until a task or callback that waits for a record, also by `gather`, has its error."""
REFUSAL_CHECK_S = 0.25


def _sends_if_thrown_away[F: Callable[..., Any]](send: F) -> F:
    """Decorate `Producer.send`, so that a call whose `await` is forgotten works as `send_nowait`."""

    @functools.wraps(send)
    def call(producer: Producer, /, *args: Any, **kwargs: Any) -> Any:
        if find_result_use() == "thrown_away":
            return producer.send_nowait(*args, **kwargs)
        return send(producer, *args, **kwargs)

    return cast(F, inspect.markcoroutinefunction(call))


class Producer:
    """Sends records. Users get its subclass `redbroker.Producer`, whose docstring explains it."""

    _connection_class: ClassVar[type[Connection] | None] = None
    """What it creates if it gets no `Connection` to share. Without one, it can only share."""

    @hide_locals
    def __init__(
        self,
        storage: str | Connection | None = None,
        config: Mapping[str, Any] | None = None,
        **settings: Unpack[ProducerSettings],
    ) -> None:
        self.config, self._connection, self._shared = configure_client(
            ProducerConfig, self._connection_class, storage, config, settings
        )
        self._stack: contextlib.AsyncExitStack | None = None
        self._closed = True
        self._pool = BufferPool(self.config.buffer_bytes)
        self._reservation = self._pool.reservation
        self._rejected_bytes = 0  # size of the record that last raised BufferFullError
        self._blocked_sends = 0  # calls of `send` that wait for buffer space
        self._tracing: GetContext | None = None
        self._transactional_id = self.config.transactional_id or f"{self.config.client_id}-{uuid4()}"
        self._encoders = (self.config.key_serializer, self.config.value_serializer)
        self._has_serializers = self._encoders != (None, None)
        # The fast path of `send_nowait` calls neither a serializer nor a partitioner of the user.
        self._may_reserve = not self._has_serializers and isinstance(self.config.partitioner, str)

    # --- opening and closing -----------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        if self._stack is not None:
            raise RuntimeError("This producer is open already.")
        async with contextlib.AsyncExitStack() as stack:
            if self._shared:  # the caller has passed the connection, and opens and closes it
                await self._connection._wait_until_shareable()
            else:
                await stack.enter_async_context(self._connection)
            await self._connection._refuse_lossy_storage()
            engine = self._connection.engine
            if self.config.preload_topics and not engine.topics.is_listed:
                await engine.topics.catch_up(())
            self._engine = engine
            self._stack = stack.pop_all()
        self._state = self._create_state()
        self._state.troubles = self._connection._troubles
        self._state.idleness.allow()  # the process may stop polling Redis while it sends nothing
        self._topics = KnownTopics(self._state)
        self._sessions = TransactionalSessions(
            self._state,
            self._transactional_id,
            self._encode,
            self._send_encoded,
            lasting=self.config.transactional_id is not None,
        )
        self._unwatch = engine.topics.watch(self._mark_topics_outdated)
        self._send_lock = asyncio.Lock()  # held by the first call of `send` that waits for buffer space
        self._tracing = load_for_sending()
        self._reporter = ServiceReporter(engine.store_service_report, self._read_counters, self._connection._troubles)
        # Only the SDK reports its sends for the console's map of services, and not in tests of an app.
        if self._connection.api == "sdk" and self._connection._is_on_map:
            self._reporter.start()
        self._closed = False
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is None:
            await self.close()
            return
        await self._close()
        unread_error = await self._take_unread_error()
        if unread_error is not None:  # raising it would hide the exception of the block
            log.error("The producer is closed, and a send has failed: %s", unread_error, exc_info=unread_error)

    async def close(self, timeout_s: Duration | None = None) -> None:
        """Reject new records, deliver the accepted ones, and close the connection if it is the producer's own.

        A record that is not stored within `timeout_s` fails with REQUEST_TIMED_OUT. The default is
        `delivery_timeout_ms` and 5 s. If `close` is cancelled, all of them fail at once.

        Like `flush`, it then raises the error of a failed record that you have not read. So does the end of the
        `async with` block, unless that has raised itself.
        """
        if self._stack is not None:
            await self._close(timeout_s)
            await self._raise_unread_error()

    async def _close(self, timeout_s: Duration | None = None) -> None:
        """Close the producer as `close` does, but raise no error of a record."""
        if timeout_s is None:
            timeout_s = self.config.delivery_timeout_ms / 1000 + CLOSE_MARGIN_S
        timeout_s = parse_wait_s("timeout_s", timeout_s)
        stack = self._stack
        self._stack = None
        if stack is None:
            return
        try:
            with contextlib.suppress(TimeoutError, KafkaError):
                async with asyncio.timeout(timeout_s):
                    await self._sessions.close()
                    await self._wait_for_blocked_sends()
                    self._reject_new_records()
                    await self._flush()
        finally:
            self._reject_new_records()
            self._unwatch()
            error = KafkaError(ErrorCode.REQUEST_TIMED_OUT, "The producer was closed before the record was stored.")
            for topics in (self._topics, *self._sessions.topics):
                topics.fail_unstored_records(error)
            async with stack:
                await self._reporter.stop()

    # --- sending -----------------------------------------------------------------------------------------------

    @_sends_if_thrown_away
    async def send(
        self,
        topic: str,
        value: Any = None,
        *,
        key: Any = None,
        headers: Headers = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> Sent:
        """Send one record, wait until it is stored as `acks` requires, and return its partition and offset as a `Sent`.

        Keys and values are bytes or str, unless you set serializers. Without a `partition`, records with the same key
        go to the same one.

        With `delay` (such as "15m") or `at` (a datetime with a time zone), the record is stored now, and appended to
        its partition at that time, exactly once. Its `Sent` has the offset -1, and that time as its timestamp.

        Raises `SerializationError` if the record cannot be encoded, and `DeliveryError` (`.record`) if it could not be
        stored. While `buffer_bytes` are used up, calls wait in order; after `max_block_ms` they raise
        `BufferFullError`. If `send` is cancelled, an accepted record is still stored, once.

            sent = await producer.send("orders", b"1 x tea", key=b"table-4", headers=[("trace", b"7f")])
        """
        start = None if delay is None and at is None else parse_event_start(delay, at, timestamp_ms)
        record = topic, value, key, headers, partition, timestamp_ms
        delivery = self._try_to_accept(record, start) or await self._accept_when_free(record, start)
        return await delivery

    def send_nowait(
        self,
        topic: str,
        value: Any = None,
        *,
        key: Any = None,
        headers: Headers = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> Delivery:
        """Queue one record, and return its `Delivery` at once. Awaiting it gives the `Sent`, or raises `DeliveryError`.

        Records of one partition are stored in the order of the calls. If the call itself raises, nothing is sent:
        `BufferFullError` (wait with `await producer.ready()`), `SerializationError`, and DeliveryError with
        MESSAGE_TOO_LARGE, INVALID_RECORD (no key on a compacted topic), INVALID_TIMESTAMP or
        UNKNOWN_TOPIC_OR_PARTITION. While the topic is still looked up, the `Delivery` has these errors instead. That
        is so for a new topic, and with `preload_topics=False` for the first records of each topic.

            deliveries = [producer.send_nowait("orders", line) for line in lines]
            await producer.flush()
        """
        trace_headers = () if self._tracing is None else make_trace_headers(self._tracing)
        reserved = self._reservation
        # The fast path of bulk loads: a record with only a value goes straight into the reserved space of a batch.
        # It runs for each record, so it makes as few calls as possible.
        if (
            reserved.topic == topic
            and type(value) is bytes
            and key is None
            and partition is None
            and timestamp_ms is None
            and not headers
            and not trace_headers
            and (free_bytes := reserved.free_bytes - RECORD_OVERHEAD_BYTES - len(value)) >= 0
        ):
            now_ns = time_ns()
            if now_ns >= reserved.timestamp_until_ns:
                reserved.set_timestamp(now_ns)
            reserved.free_bytes = free_bytes
            reserved.append(value)
            return reserved.next_delivery()
        return self._send_nowait(topic, value, key, headers, partition, timestamp_ms, trace_headers, self._may_reserve)

    def _send_nowait(
        self,
        topic: str,
        value: Any,
        key: Any,
        headers: Any,
        partition: int | None,
        timestamp_ms: int | None,
        trace_headers: EncodedHeaders,
        may_reserve: bool = False,
        in_transaction: tuple[KnownTopics, int] | None = None,
        start: StartTime | None = None,
    ) -> Delivery:
        """Encode a record, take buffer space for it, and add it to its partition's queue. Return its `Delivery`.

        If its topic is not known yet, the record is held until a look-up has found it. For a record of a transaction,
        `in_transaction` is the pair (that transaction's topic queues, the record's size in bytes). Such a record is
        encoded already. With a `start`, the record is a delayed event.
        """
        topics = self._topics
        if in_transaction is not None:
            topics, nbytes = in_transaction
        elif (
            self._has_serializers
            or headers
            or trace_headers
            or type(value) is not bytes
            or (key is not None and type(key) is not bytes)
        ):
            key, value, headers, nbytes = encode_record(topic, key, value, headers, *self._encoders)
            if trace_headers:
                headers = merge_headers(headers, trace_headers)
                nbytes += measure_headers(trace_headers)
        else:  # key and value are bytes already, and there are no headers
            headers = ()
            nbytes = RECORD_OVERHEAD_BYTES + len(value) + (0 if key is None else len(key))
        if self._closed or not self._pool.take(nbytes):
            self._raise_rejection(topic, key, value, headers, nbytes)
        if topics.outdated:
            topics.refresh()
        try:
            queues = topics.by_name.get(topic) or topics.get(topic)
            if queues is None:
                record = ProducerRecord(topic, value, key, headers, partition, timestamp_ms)
                return topics.add_pending(record, nbytes, start)
            delivery = queues.add(key, value, headers, partition, timestamp_ms, nbytes, start)
        except BaseException:
            self._pool.release(nbytes)
            raise
        if may_reserve and key is None and partition is None:
            queues.reserve()  # so the next such records take the fast path of `send_nowait`
        return delivery

    # --- transactions ------------------------------------------------------------------------------------------

    def transaction(self) -> Transaction:
        """Return a transaction for `async with`: consumers see all its records at its end, or none if it raises.

            async with producer.transaction() as t:
                t.send("orders", b"1 x tea")
                t.send("invoices", b"3.50")

        The end of the block raises `Aborted` if nothing was stored and the block can be repeated, and `Fenced` if
        another producer has the same `transactional_id`. One transaction is open at a time: other tasks wait for it.
        What else the block does, such as a request to another service, is not undone by an abort.
        """
        return Transaction(self.sessions.get(), self.sessions.encode)

    @property
    def sessions(self) -> TransactionalSessions:
        """This producer's sessions, one for each transactional id. Raises RuntimeError if the producer is closed."""
        if self._closed:
            raise _make_not_open_error()
        return self._sessions

    def _encode(
        self,
        topic: str,
        value: Any,
        key: Any,
        headers: Headers,
        partition: int | None,
        timestamp_ms: int | None,
        start: StartTime | None = None,
    ) -> EncodedRecord:
        """Encode a record for a transaction, with the headers of the current trace. Raises SerializationError."""
        key, value, encoded_headers, nbytes = encode_record(topic, key, value, headers, *self._encoders)
        trace_headers = () if self._tracing is None else make_trace_headers(self._tracing)
        if trace_headers:
            encoded_headers = merge_headers(encoded_headers, trace_headers)
            nbytes += measure_headers(trace_headers)
        # No keywords: they are slower, and this runs for each record.
        return EncodedRecord(topic, value, key, encoded_headers, partition, timestamp_ms, nbytes, start)

    def _send_encoded(self, topics: KnownTopics, record: EncodedRecord) -> Delivery:
        """Queue an encoded record in `topics`, the topic queues of its transaction, and return its `Delivery`."""
        topic, value, key, headers, partition, timestamp_ms, nbytes, start = record
        return self._send_nowait(
            topic,
            value,
            key,
            headers,
            partition,
            timestamp_ms,
            trace_headers=(),
            in_transaction=(topics, nbytes),
            start=start,
        )

    async def ready(self) -> None:
        """Wait until the buffer has space for a record as large as the one that last raised `BufferFullError`.

        Meanwhile, batches are sent without waiting for `linger_ms`.

            try:
                producer.send_nowait("orders", line)
            except BufferFullError:
                await producer.ready()
                producer.send_nowait("orders", line)
        """
        self._pool.end_reservation()
        with self._state.flushing():
            needed_bytes = max(self._rejected_bytes, 1)
            await self._pool.wait(min(self._pool.size, needed_bytes))

    async def flush(self, timeout_s: Duration | None = None) -> None:
        """Send all batches now, and wait until every accepted record is stored or has failed.

        If records have failed since the last `flush`, it raises the first `DeliveryError` that you have not read, with
        `await`, `result()` or `exception()`. Each delivery still has its own outcome. Raises `KafkaError` with
        REQUEST_TIMED_OUT after `timeout_s`; by default, `delivery_timeout_ms` limits the wait.
        """
        await self._flush(timeout_s)
        await self._raise_unread_error()

    async def _flush(self, timeout_s: Duration | None = None) -> None:
        """Wait as `flush` does, but raise no error of a record."""
        timeout_s = None if timeout_s is None else parse_wait_s("timeout_s", timeout_s)
        state = self._state
        with state.flushing():
            try:
                async with asyncio.timeout(timeout_s):
                    await self._wait_for_blocked_sends()
                    await self._topics.flush()
            except TimeoutError:
                count = sum(map(len, state.incomplete))
                message = f"{count} records are not stored after {timeout_s} s; the producer still tries to send them."
                raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, message) from None

    async def partitions_for(self, topic: str) -> list[TopicPartition]:
        """Return the partitions of a topic. A missing topic is created if `auto_create_topics` allows it.

        Otherwise, it raises `KafkaError` with UNKNOWN_TOPIC_OR_PARTITION.

            [TopicPartition("orders", 0), TopicPartition("orders", 1)] == await producer.partitions_for("orders")
        """
        if self._closed:
            raise _make_not_open_error()
        topic_metadata = await self._topics.find(topic)
        return [TopicPartition(topic, index) for index in range(topic_metadata.partitions)]

    def counts(self) -> tuple[dict[str, int], dict[str, int]]:
        """Return the numbers of stored and of failed records, each by topic, since the producer was opened.

        stored, failed = producer.counts()
        """
        return dict(self._state.sent), dict(self._state.failed)

    # --- inside ------------------------------------------------------------------------------------------------

    def _create_state(self) -> ProducerState:
        """Return what the queues of this producer share. A subclass can choose other queues with it."""
        return ProducerState(self._engine, self.config, self._pool, self._connection.clock)

    async def _raise_unread_error(self) -> None:
        unread_error = await self._take_unread_error()
        if unread_error is not None:
            raise unread_error

    async def _take_unread_error(self) -> BaseException | None:
        """Return the first error of a record that no caller has read, or None. From now on, all count as read."""
        state = self._state
        if not state.unread_errors.count:
            return None
        for _ in range(STEPS_TO_READ):
            await asyncio.sleep(0)
        unread_errors = state.unread_errors
        state.unread_errors = UnreadErrors()
        return unread_errors.make_error()

    async def _count_in(self, other: Producer) -> None:
        """Let another open producer count and report the records of this one."""
        self._state.sent = other._state.sent
        self._state.failed = other._state.failed
        await self._reporter.stop()

    def _count_writes(self) -> dict[Flow, int]:
        """Return the stored records of each topic. One that has only rejected records has 0."""
        return {Flow(topic): self._state.sent[topic] for topic in {*self._state.sent, *self._state.failed}}

    def _read_counters(self) -> Counters | None:
        """Return what this producer reports for the console's map of services; None without sends or lasting problems.

        An app replaces that with its own counters.
        """
        records = self._count_writes()
        if not records and not self._connection._troubles.list_lasting():
            return None
        program = find_module_name(vars(sys.modules["__main__"]))
        service = self._connection._service_name or name_kafka_client(self.config.client_id, fallback=program)
        return Counters(service, "sdk", process=f"{socket.gethostname()}:{os.getpid()}", records=records)

    def _list_due_steps(self) -> list[DueStep]:
        """Return a step for each partition with records that are not stored yet, outside of transactions."""
        queues = dict.fromkeys(self._state.incomplete.values())
        return [queue.describe_due_step() for queue in queues]

    def _mark_topics_outdated(self) -> None:
        """Make the next send reload the partitions and configs of the topics.

        The fast path of `send_nowait` does not check for changed topics. Ending the reservation of buffer space turns
        that path off.
        """
        for topics in (self._topics, *self._sessions.topics):
            topics.outdated = True
        self._pool.end_reservation()

    def _reject_new_records(self) -> None:
        self._closed = True
        self._pool.end_reservation()

    def _try_to_accept(self, record: RecordFields, start: StartTime | None) -> Delivery | None:
        """Queue a record or a delayed event whose caller will wait for it. It raises as `send_nowait` does.

        Return None if it must wait for buffer space, or for a look-up of its partition: see `_accept_when_free`.
        """
        if self._blocked_sends:  # it must not overtake them
            return None
        topic, _, _, _, partition, _ = record
        if partition is not None and not self._closed and self._topics.lacks_partition(topic, partition):
            return None
        try:
            delivery = self._accept(record, start)
        except BufferFullError:
            return None
        self._state.send_if_alone()
        return delivery

    def _accept(self, record: RecordFields, start: StartTime | None) -> Delivery:
        """Queue a record or a delayed event, with the headers of the current trace. It raises as `send_nowait` does."""
        topic, value, key, headers, partition, timestamp_ms = record
        trace_headers = () if self._tracing is None else make_trace_headers(self._tracing)
        return self._send_nowait(topic, value, key, headers, partition, timestamp_ms, trace_headers, start=start)

    async def _accept_when_free(self, record: RecordFields, start: StartTime | None) -> Delivery:
        """Accept a record once the buffer has space for it, and its partition is looked up. Calls are served in order.

        Raises BufferFullError after `max_block_ms`.
        """
        topic, _, _, _, partition, _ = record
        self._blocked_sends += 1
        timeout_ms = self.config.max_block_ms
        try:
            async with asyncio.timeout(timeout_ms / 1000), self._send_lock:
                await self._topics.refresh_if_partition_unknown(topic, partition)
                while True:
                    try:
                        return self._accept(record, start)
                    except BufferFullError:
                        await self.ready()
        except TimeoutError:
            if self._topics.lacks_partition(topic, partition):
                return self._accept(record, start)  # it raises that the partition is unknown
            raise BufferFullError(
                f"buffer_bytes ({self._pool.size}) were in use for max_block_ms ({timeout_ms}): the record is not sent."
                " Fix: send it later, or raise buffer_bytes"
            ) from None
        finally:
            self._blocked_sends -= 1

    async def _queue(self, record: RecordFields, start: StartTime | None) -> Delivery:
        """Accept a record or a delayed event as `send` does, and return its `Delivery` without waiting for it."""
        return self._try_to_accept(record, start) or await self._accept_when_free(record, start)

    async def _wait_unless_refused(self, delivery: Delivery, limit_ms: int, can_give_up: Callable[[], bool]) -> Sent:
        """Wait until a record is stored. After `limit_ms`, give up if the server refuses writes.

        A full server does that, for example. The record fails only once it is certainly not stored, and only while
        `can_give_up` returns True. The `DeliveryError` has a `NotStoredError` as its cause.
        """
        wait_s = limit_ms / 1000
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    return await delivery
            if not can_give_up():
                return await delivery
            self._state.withdraw_if_refused(delivery, limit_ms)  # raises if it does
            wait_s = REFUSAL_CHECK_S

    async def _wait_for_blocked_sends(self) -> None:
        """Wait until all earlier calls of `send` that wait for buffer space have queued their records or failed."""
        if self._blocked_sends:
            async with self._send_lock:  # they queue for this lock, so this gets it after all of them
                pass

    def _raise_rejection(self, topic: str, key: Any, value: Any, headers: Any, nbytes: int) -> NoReturn:
        """Raise why a record is not accepted: the producer is closed, or the buffer is too small, or it is full."""
        size = self._pool.size
        if self._closed:
            raise _make_not_open_error()
        if nbytes > size:
            raise DeliveryError(
                ErrorCode.MESSAGE_TOO_LARGE,
                f"A record of {nbytes} bytes exceeds buffer_bytes, {size}. Fix: create the producer or app with"
                f" buffer_bytes={1 << nbytes.bit_length()}",
                ProducerRecord(topic, value, key, headers),
            )
        self._rejected_bytes = nbytes
        raise BufferFullError(f"buffer_bytes ({size}) are in use; await producer.ready() before the next record.")


def _make_not_open_error() -> RuntimeError:
    return RuntimeError("This producer is not open: use it inside `async with`.")
