"""Sends the batches of one partition: in order, each stored once, however often it is sent.

    add ─► open batch ─► Log.submit_batch ─► result ─► deliveries of its records
              │ full, or none in flight          │ retriable error
              └───────────── queue ◄─────────────┘ back off, then send all incomplete batches again, in order

* If no batch is in flight, a batch is sent at the end of the event loop iteration, or after `linger_ms`. Otherwise it
  grows until the batch before it is stored, or until it is full. Records that come one by one are sent at once.
* The partitions of a topic take turns if one master has a full `Window` of them in flight. All else in this process
  waits while these are compressed and sent.
* If a batch fails, nothing is sent until every batch in flight has its result.
* A batch keeps its producer epoch and sequence when it is sent again, so the log recognises it. The log remembers a
  producer's last five batches. So a batch is sent only if it is fewer than `max_in_flight` batches behind the oldest
  incomplete one.
* The first batch is sent alone. The log accepts any first sequence of a new producer: if the second batch arrived
  first, the first one would be out of order in every later try.
* While Redis fills up (`pressure.py`), the queue pauses after each result, as a throttled Kafka client does. Once Redis
  is full, batches are rejected and sent again until `delivery_timeout_ms`. Meanwhile the buffer fills up, and callers
  wait.
* A broker rejects a whole batch that is too large, or has one invalid record. Such a batch is halved, and the halves
  are sent with the same sequences (KIP-126). So a record fails only if it is rejected alone.
* A record with a predecessor fails if that one does. Until then, the gap in the sequences keeps it out of the log.
* The log may lack the batch before the oldest incomplete one: it has failed here, or a failover lost it. Then the log
  has none of the incomplete batches either. They get new sequences from 0 in the next epoch. The epoch also fences a
  late copy of an old batch.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from redbroker.base.background import TaskSet
from redbroker.base.backoff import Backoff
from redbroker.base.errors import RECORD_ERRORS, REFUSALS, ErrorCode, KafkaError, NotStoredError
from redbroker.base.progress import STALLED_S, DueStep
from redbroker.base.troubles import Line, Owner, TroubleKey, Troubles
from redbroker.client.clock import Clock
from redbroker.client.producer.batch import NO_SEQUENCE, SEQUENCE_MASK, Batch
from redbroker.client.producer.buffer_pool import BufferPool
from redbroker.client.producer.config import ProducerConfig
from redbroker.client.producer.delivery import BatchResult, Delivery, UnreadErrors
from redbroker.client.types import EncodedHeaders
from redbroker.engine import Engine
from redbroker.engine.idleness import Idleness
from redbroker.engine.log.compression import AutoCompression
from redbroker.engine.log.log import AppendCallback, Appended
from redbroker.wire.records import HEADER_BYTES

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(__name__)

SEND_FAILED = "An attempt to send %d records to %s has failed. They may be missing unless they are sent again: %s"
LISTED_S = 240.0
"""A failed send stays on the list of problems only so long, because its caller may have sent it again."""
NO_PRODUCER = -1
UNKNOWN_OFFSET = -1
EPOCH_MAX = 32_767
GATHER_S = 0.01
"""The longest time for which `ProducerState.gather` holds back the open batches of a topic."""
GATHER_PAUSE_S = 0.002
"""It stops earlier if no record has come for so long. That is enough for a quick handler in a thread."""
WINDOW_BYTES_MIN = 4 << 20
WINDOWS_PER_BUFFER = 8
"""A window is `buffer_bytes` divided by this, so that a producer far from its server can have a larger one."""

TOPIC_CHANGED = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID})
"""Errors after which the topic is looked up again."""

TOO_LARGE = frozenset({ErrorCode.MESSAGE_TOO_LARGE, ErrorCode.RECORD_LIST_TOO_LARGE})

SEQUENCE_GAP = frozenset({ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, ErrorCode.INVALID_PRODUCER_EPOCH})
"""Errors that prove that a batch is not stored, and never will be with its present sequence."""


class Window:
    """Limits the uncompressed bytes of one topic that are in flight to one Redis master.

    `free` is how many more bytes may be sent. `waiting` has the partition queues that wait for that, oldest first.
    """

    def __init__(self, buffer_bytes: int) -> None:
        self.free = max(WINDOW_BYTES_MIN, buffer_bytes // WINDOWS_PER_BUFFER)
        self.waiting: dict[PartitionQueue, None] = {}  # a set that keeps its order

    def release(self, nbytes: int) -> None:
        """Free the bytes of a batch that has its response, and let the queues send that have waited longest."""
        self.free += nbytes
        while self.waiting and self.free > 0:
            queue = next(iter(self.waiting))
            del self.waiting[queue]
            queue.send_due()


@dataclass(slots=True)
class Gathering:
    """Holds back the open batches of a topic. The first check after the monotonic time `until_s` ends it."""

    until_s: float
    next_check: asyncio.Handle
    has_grown: bool = True  # since the last check
    has_paused: bool = False  # whether the last check has found no new record


class ProducerState:
    """What the partition queues of one producer share.

    `incomplete` maps each batch that is neither stored nor failed to its queue; `sent` and `failed` count records by
    topic; timestamps are compared with `clock`.
    """

    transactional = False
    delayed_queue_class: type[PartitionQueue] | None = None
    """If set, this subclass of `DelayedQueue` gets the delayed events."""

    def __init__(self, engine: ClientEngine, config: ProducerConfig, pool: BufferPool, clock: Clock) -> None:
        self.engine = engine
        self.idleness = engine.storage.idleness if isinstance(engine, Engine) else Idleness()
        self.config = config
        self.pool = pool
        self.clock = clock
        self.find_or_create_topic: Callable[[str], Awaitable[Topic | None]] | None = None
        """If set, it replaces the engine's `auto_create`. An app sets it to create its topics as it declares them."""
        self.is_sent_again: Callable[[EncodedHeaders], bool] = lambda headers: False
        """Returns by its headers whether a record is safe elsewhere, as in an outbox. Its failure is not logged."""
        self.dropped = Counter[str]()
        """By topic, the failed records for which no caller has waited."""
        self.unread_errors = UnreadErrors()
        self.troubles = Troubles()
        """A producer replaces it with that of its connection. A failed transaction drops nothing, so it does not."""
        self.gathering: dict[str, Gathering] = {}  # by topic
        self.idempotent = config.enable_idempotence and config.acks != 0
        self.partitioner = None if isinstance(config.partitioner, str) else config.partitioner  # None: murmur2
        self.incomplete: dict[Batch, PartitionQueue] = {}
        self.predecessors: dict[Delivery, Delivery] = {}
        """For records that must not be stored without an earlier one of their partition: that one. Oldest first."""
        self.sent: Counter[str] = Counter()
        self.failed: Counter[str] = Counter()
        self.windows: WeakValueDictionary[tuple[str, object], Window] = WeakValueDictionary()
        self.retries = TaskSet()
        self.flushes = 0  # callers for which batches are sent at once, full or not
        self.opened_count = 0  # batches, since none was incomplete
        self.is_quiet = False
        """Whether the last record was the only one, from its send to its result."""

    def create_queue(self, topic: Topic, partition: int) -> PartitionQueue:
        """Create the queue of one partition."""
        return PartitionQueue(self, topic, partition)

    def note_failed_record(self, error: KafkaError) -> None:
        """Do nothing. It is called when a record has failed for good, so that a transaction can fail with it."""

    def report_missing(
        self, topic: str, partition: int | None, error: KafkaError, *, missing_count: int, unwatched_count: int
    ) -> None:
        """Log failed records. If no caller waits for some of them, also put them on the list of problems.

        `missing_count` leaves out the records that are sent again anyway, as from an outbox.
        """
        target = topic if partition is None else f"{topic}:{partition}"
        line = Line(log, logging.ERROR, SEND_FAILED, missing_count, target, error, exc_info=error)
        if not unwatched_count:
            line.write()
            return
        self.dropped[topic] += min(unwatched_count, missing_count)
        self.troubles.note(
            TroubleKey(Owner(topic=topic), "failed sends"),
            "skipped",
            line,
            reason=f"records for {topic} were not stored: {error}",
            remedy="Remove that cause. Send them again, unless the program does that after such an error.",
            count=self.dropped[topic],
            remind_s=0,
            ends_in_s=LISTED_S,
        )

    @contextlib.contextmanager
    def flushing(self) -> Iterator[None]:
        """Send every batch at once, full or not, until the block ends."""
        self.flushes += 1
        try:
            for queue in set(self.incomplete.values()):
                queue.send_due()
            yield
        finally:
            self.flushes -= 1

    def send_if_alone(self) -> None:
        """Send the record that was just added now, if it will probably stay alone, because the last one did.

        If others follow after all, they go at the end of this iteration of the event loop, as they would have.
        """
        if self.is_quiet and len(self.incomplete) == 1:
            self.is_quiet = False
            [(batch, queue)] = self.incomplete.items()
            batch.is_early = True
            queue.send_due()

    def gather(self, topic: str) -> None:
        """Hold back the open batches of a topic, because the caller expects to send more records at once.

        The batches are held as long as this is called again in each `GATHER_PAUSE_S`, for about `GATHER_S` at most, or
        until `stop_gathering`. So a burst of records goes out in few large batches.
        """
        if gathering := self.gathering.get(topic):
            gathering.has_grown = True
        else:
            next_check = asyncio.get_running_loop().call_soon(self._check_gathering, topic)
            self.gathering[topic] = Gathering(time.monotonic() + GATHER_S, next_check)

    def stop_gathering(self, topic: str) -> None:
        """Send the batches that `gather` holds back for a topic, if there are any."""
        if gathering := self.gathering.pop(topic, None):
            gathering.next_check.cancel()
            for queue in dict.fromkeys(self.incomplete.values()):
                queue.send_due()

    def _check_gathering(self, topic: str) -> None:
        """Send the batches that `gather` holds back, if its time is over or no record has come for `GATHER_PAUSE_S`.

        Otherwise check again: in the next iteration of the event loop while records come, and else after that pause.
        """
        gathering = self.gathering[topic]
        loop = asyncio.get_running_loop()
        if time.monotonic() >= gathering.until_s or (gathering.has_paused and not gathering.has_grown):
            self.stop_gathering(topic)
        elif gathering.has_grown:  # with a timer here, too, async handlers were measured to be a tenth slower
            gathering.next_check = loop.call_soon(self._check_gathering, topic)
        else:
            gathering.next_check = loop.call_later(GATHER_PAUSE_S, self._check_gathering, topic)
        gathering.has_paused = not gathering.has_grown
        gathering.has_grown = False

    def withdraw_if_refused(self, delivery: Delivery, limit_ms: int) -> None:
        """Fail a record, and raise its `DeliveryError`, if it is certainly not stored and its server refuses writes.

        A full server does that, for example. `limit_ms` is only for the message.
        """
        result, index = delivery
        own_result, _ = result.locate(index)
        batch = next((batch for batch in self.incomplete if batch.result is own_result), None)
        if batch is not None:
            self.incomplete[batch].withdraw_if_refused(batch, delivery, limit_ms)

    def close(self, error: KafkaError) -> None:
        """Stop retrying, and fail every incomplete batch."""
        self.retries.cancel()
        for queue in set(self.incomplete.values()):
            queue.fail_all(error)


class PartitionQueue:
    """The incomplete batches of one partition. Belongs to one event loop.

    `open` is the batch that accepts records. `sticky_bytes` were sent since the partitioner chose this partition for
    records without a key.
    """

    _batch_class: type[Batch] = Batch

    def __init__(self, state: ProducerState, topic: Topic, partition: int) -> None:
        self.partition = partition
        self.open: Batch | None = None
        self.sticky_bytes = 0
        self._state = state
        self._config = state.config
        self._pool = state.pool
        self._loop = asyncio.get_running_loop()
        self._compression = AutoCompression()
        self._queue: deque[Batch] = deque()  # incomplete batches, oldest first; the last one may be open
        self._in_flight = 0
        self._window = Window(0)  # chosen before a batch is sent
        self._producer_id = None if state.idempotent else NO_PRODUCER  # None: the next batch needs a new one
        self._epoch = 0 if state.idempotent else -1
        self._sequence = 0
        self._next_batch_number = 0
        self._epoch_accepted = not state.idempotent  # the log has stored a batch of this producer id and epoch
        self._restart_sequence = False  # the next attempt needs a new epoch
        self._may_have_sequence_gap = False  # a batch has failed, so the log may not expect the next sequence
        self._failure: KafkaError | None = None  # why batches are sent again
        self._last_error: KafkaError | None = None  # since the last batch was stored
        self._stored_count = 0  # of batches
        self._newest_stored_number = -1
        self._newest_stored_end = 0  # the offset after that batch
        self._backoff = Backoff(self._config.retry_backoff_ms / 1000, self._config.retry_backoff_max_ms / 1000)
        self._throttled = False
        self._has_expiry_timer = False
        self.update(topic)

    def describe_due_step(self) -> DueStep:
        """Return the step that is due while this queue has an incomplete batch."""
        limit_s = STALLED_S + self._config.linger_ms / 1000
        return DueStep("send", f"{self.topic.name}:{self.partition}", self._stored_count, self._last_error, limit_s)

    def update(self, topic: Topic) -> None:
        """Use the topic's present configs."""
        self.topic = topic
        self._batch_bytes_max = min(self._config.batch_bytes, topic.max_message_bytes - HEADER_BYTES)

    @property
    def queued_bytes(self) -> int:
        """Bytes of the records that are neither stored nor failed."""
        return sum(batch.nbytes for batch in self._queue)

    # --- filling -----------------------------------------------------------------------------------------------

    def add(
        self, timestamp_ms: int, key: bytes | None, value: bytes | None, headers: EncodedHeaders, nbytes: int
    ) -> Delivery:
        """Add a record to the open batch, or to a new one if it does not fit, and return its `Delivery`.

        `nbytes` is the largest size that the record can have in a batch.
        """
        batch = self.open
        if batch is None:
            batch = self._open_batch()
        elif batch.nbytes + nbytes > self._batch_bytes_max:
            self.close_if_full(nbytes)
            batch = self._open_batch()
        return batch.add(timestamp_ms, key, value, headers, nbytes)

    def close_if_full(self, nbytes: int) -> bool:
        """Close the open batch if it has no space for `nbytes`. Returns whether it did."""
        batch = self.open
        if batch is None or batch.nbytes + nbytes <= self._batch_bytes_max:
            return False
        self._close(batch)
        self._loop.call_soon(self.send_due)
        return True

    def reserve(self) -> None:
        """Reserve buffer space for the rest of the open batch, so that `send_nowait` can quickly add bare values.

        Nothing is reserved while the batch has only one record: often no second one follows, and then a reservation
        costs more than it saves. A compacted topic gets none, because it needs keys.
        """
        batch = self.open
        if batch is not None and len(batch.values) > 1 and batch.has_only_values and not self.topic.compacted:
            self._pool.reserve(batch, self._batch_bytes_max - batch.nbytes)

    def _open_batch(self) -> Batch:
        """Open a new batch at the end of the queue, and schedule when it is sent and when it expires."""
        state = self._state
        config = self._config
        loop = self._loop
        timeout_s = config.delivery_timeout_ms / 1000
        result = BatchResult(loop, self.topic.name, self.partition)
        batch = self._batch_class(result, self._next_batch_number, deadline=time.monotonic() + timeout_s)
        self.open = batch
        self._next_batch_number += 1
        self._queue.append(batch)
        state.incomplete[batch] = self
        state.opened_count += 1
        if not self._has_expiry_timer:
            self._has_expiry_timer = True
            loop.call_later(timeout_s, self._check_deadlines)
        if not config.linger_ms or state.flushes:  # during a flush, no batch lingers
            loop.call_soon(self.send_due)
        if config.linger_ms:
            loop.call_later(config.linger_ms / 1000, self._end_linger, batch)
        return batch

    def _end_linger(self, batch: Batch) -> None:
        if batch is self.open:
            self.send_due(lingered=True)

    def _close(self, batch: Batch) -> None:
        """Let the open batch accept no more records, and give back buffer space that it has reserved and not used."""
        self.open = None
        if self._pool.reservation.batch is batch:
            self._pool.end_reservation()
        self.sticky_bytes += batch.nbytes

    # --- sending -----------------------------------------------------------------------------------------------

    def send_due(self, lingered: bool = False) -> None:
        """Send the waiting batches in order, as far as `max_in_flight` and the window allow.

        The window limits the bytes of this topic that are in flight to one master. The open batch, which still accepts
        records, is sent during a flush, or when nothing is in flight and it has waited for `linger_ms`. With
        `lingered`, that wait counts as over. Nothing is sent while the queue is throttled or recovers from a failure,
        or while a process that was idle reads the state of the servers again.
        """
        if self._failure is not None or self._throttled or not self._queue:
            return
        catching_up = self._state.idleness.wake_soon()
        if catching_up is not None:
            catching_up.add_done_callback(lambda _: self.send_due(lingered))
            return
        # A failed batch may have left a gap in the sequences. If no waiting batch has a sequence yet, restart them.
        if self._may_have_sequence_gap and not self._in_flight and all(batch.sequence < 0 for batch in self._queue):
            self._begin_epoch()
        state = self._state
        config = self._config
        if self._producer_id is None:
            self._producer_id = state.engine.producer_ids.take(self.topic, self.partition)  # None: it needs a request
        if self._producer_id is None:
            self._failure = self._make_timeout_error()  # holds back all batches until the id has arrived
            state.retries.start(self._renew_id())
            return
        # The first batch of an epoch is sent alone, because the log would accept a later one that arrived before it.
        in_flight_max = config.max_in_flight if self._epoch_accepted else 1
        in_flight_before = self._in_flight
        for batch in tuple(self._queue):
            if batch.in_flight:
                continue
            # The log recognises duplicates only among a producer's last five batches, so stay close to the oldest one.
            is_too_far_ahead = batch.number >= self._queue[0].number + in_flight_max
            if self._in_flight >= in_flight_max or is_too_far_ahead:
                return
            if batch is self.open:
                if not self._is_open_batch_due(batch, lingered):
                    return
                self._close(batch)
            # The partition may have another master by now, and so another window. The producer's only batch competes
            # with none, so it skips the look-up if an earlier batch has made one.
            if not self._in_flight and (len(state.incomplete) > 1 or not self._stored_count):
                self._window = self._find_window()
            # A full window stops only the first batch of this call. Later ones go to Redis in the same request.
            if self._window.free <= 0 and self._in_flight == in_flight_before:
                self._window.waiting[self] = None
                return
            self._send(batch)

    def _is_open_batch_due(self, batch: Batch, lingered: bool) -> bool:
        """Return whether the open batch is sent now, instead of waiting for more records."""
        if self._state.flushes:
            return True
        # It grows until the batches before it have their results, but does not wait for one that has left early.
        if self._in_flight and (self._in_flight > 1 or not self._queue[0].is_early):
            return False
        if lingered:  # its wait for `linger_ms` is over
            return True
        if self.topic.name in self._state.gathering:  # the sender expects to add more records at once
            return False
        return not self._config.linger_ms or time.monotonic() >= self._compute_linger_end_s(batch)

    def _find_window(self) -> Window:
        """Return the `Window` that limits this topic's bytes in flight to the partition's present master.

        It is created if there is none.
        """
        state = self._state
        key = (self.topic.name, state.engine.log.get_master(self.topic, self.partition))
        window = state.windows.get(key)
        if window is None:
            window = Window(self._config.buffer_bytes)
            state.windows[key] = window
        return window

    async def _renew_id(self) -> None:
        """Get a new producer id, then resume sending.

        After an error, back off first; one that is not retriable fails all batches.
        """
        try:
            await self._state.engine.producer_ids.renew(self.topic, self.partition)
        except KafkaError as error:
            self._last_error = error
            if not error.retriable:
                self.fail_all(error)
            await self._backoff.sleep()
        self._resume()

    def _make_timeout_error(self) -> KafkaError:
        return KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"{self._state.engine.server} has not replied yet.")

    def _compute_linger_end_s(self, batch: Batch) -> float:
        """Return the monotonic time at which a batch has waited for `linger_ms`.

        A batch does not store when it was opened. That time is its deadline minus `delivery_timeout_ms`.
        """
        return batch.deadline - (self._config.delivery_timeout_ms - self._config.linger_ms) / 1000

    def _send(self, batch: Batch) -> None:
        """Encode a batch if that is still needed, and submit it to the log. With acks=0, it is complete at once."""
        config = self._config
        if not batch.encoded:
            try:
                self._encode(batch)
            except Exception as cause:  # an error of the codec must fail this batch only
                error = KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR, f"The batch could not be encoded: {cause!r}.")
                self._fail(batch, error)
                return
        batch.in_flight = True
        batch.sent_as_oldest = batch is self._queue[0]
        self._in_flight += 1
        self._window.free -= batch.nbytes
        self._append(batch, partial(self._handle_result, batch))
        if config.acks == 0:
            self._complete(batch, UNKNOWN_OFFSET)

    def _append(self, batch: Batch, done: AppendCallback) -> None:
        """Submit an encoded batch to the log. `done` gets its result later."""
        config = self._config
        log = self._state.engine.log
        log.submit_batch(self.topic, self.partition, batch.encoded, config.acks, config.request_timeout_ms, done)

    def _encode(self, batch: Batch) -> None:
        """Encode the batch, with the next sequence if it has none."""
        if self._state.idempotent and batch.sequence < 0:
            batch.sequence = self._sequence
            self._sequence = (self._sequence + len(batch.values)) & SEQUENCE_MASK
        assert self._producer_id is not None
        batch.encode(
            self.topic,
            codec=self._config.compression,
            compression=self._compression,
            producer_id=self._producer_id,
            epoch=self._epoch,
            transactional=self._state.transactional,
            sets_append_time=not self._state.engine.is_remote,
        )

    # --- results -----------------------------------------------------------------------------------------------

    def _handle_result(self, batch: Batch, result: Appended | KafkaError) -> None:
        """Handle the result of a batch: complete it, or note its error. Then send more batches.

        After an error, the retry begins only when the last batch in flight has its result.
        """
        batch.in_flight = False
        window = self._window
        self._in_flight -= 1
        if batch.result.done:  # it had ended before the reply: by a timeout, or at once with acks=0
            if isinstance(result, KafkaError) and self._config.acks == 0:
                log.error("Records for %s:%d were lost: %s", self.topic.name, self.partition, result, exc_info=result)
        elif isinstance(result, Appended):
            self._epoch_accepted = True
            self._backoff.failures = 0
            self._last_error = None
            self._stored_count += 1
            self._note_stored(batch.number, len(batch.values), result)
            if result.append_ms >= 0:  # the topic has LogAppendTime
                batch.stamp(result.append_ms)
            self._complete(batch, result.base_offset)
        else:
            self._handle_error(batch, result)
        self._throttle_if_needed()
        needs_recovery = self._failure is not None
        window.release(batch.nbytes)
        if not needs_recovery:
            self.send_due()
        elif not self._in_flight:
            self._recover()

    def _note_stored(self, batch_number: int, record_count: int, appended: Appended) -> None:
        """Remember where the log has a batch, so that this process notices if a failover loses it.

        If it begins before `earlier_end`, where an earlier batch of this queue has ended, that one is lost.
        """
        earlier_end = 0
        if batch_number > self._newest_stored_number:  # otherwise its reply is late, and it may have a lower offset
            earlier_end = self._newest_stored_end
            self._newest_stored_number = batch_number
            self._newest_stored_end = appended.base_offset + record_count
        written = self._state.engine.lost_writes.watch(self.topic, self.partition)
        written.note_stored(appended, record_count, earlier_end)

    def _throttle_if_needed(self) -> None:
        """Stop sending for a while if the memory of the partition's Redis master is filling up.

        A Kafka client does the same when a broker throttles it.
        """
        throttle_ms = self._state.engine.log.get_throttle_ms(self.topic, self.partition)
        if throttle_ms and not self._throttled:
            self._throttled = True
            self._loop.call_later(throttle_ms / 1000, self._end_throttle)

    def _end_throttle(self) -> None:
        self._throttled = False
        self.send_due(lingered=True)

    def _handle_error(self, batch: Batch, error: KafkaError) -> None:
        """Note the error of a batch, so that sending stops until the retry. If it can never be stored, fail it.

        If it is too large or has an invalid record, it is halved instead, so that only such a record fails in the end.
        """
        batch.may_be_stored |= not self._rules_out_storing(error)
        if error.code in SEQUENCE_GAP:
            # The log expected another sequence. If an older batch was incomplete, sending that one again may close the
            # gap. Otherwise nothing can close it, so the sequences must restart in a new epoch.
            self._restart_sequence |= batch.sent_as_oldest
            self._backoff.failures = 0  # the log responds again
        elif error.code in RECORD_ERRORS and len(batch) > 1:
            self._split(batch, error)
        elif not error.retriable:
            self._reject(batch, error)
        # The error of the oldest batch is the cause; the batches after it are then out of order.
        if self._failure is None or batch.sent_as_oldest:
            self._failure = error
            self._last_error = error

    def _rules_out_storing(self, error: KafkaError) -> bool:
        """Return whether the attempt that has ended with this error has certainly not stored its batch."""
        if error.code is ErrorCode.NOT_LEADER_OR_FOLLOWER:
            return not self._state.engine.is_remote  # Apache Kafka also sends it after an append
        return error.code in REFUSALS or error.code in SEQUENCE_GAP or error.code in RECORD_ERRORS

    def _split(self, batch: Batch, error: KafkaError) -> None:
        """Replace a rejected batch by its halves. If it was too large, also keep new batches below half of its size."""
        if error.code in TOO_LARGE:
            self._batch_bytes_max = min(self._batch_bytes_max, batch.nbytes // 2)
        for later in self._queue:  # frees a number for the second half
            if later.number > batch.number:
                later.number += 1
        self._next_batch_number += 1
        first, second = batch.split()
        position = self._queue.index(batch)
        self._queue[position] = first
        self._queue.insert(position + 1, second)
        incomplete = self._state.incomplete
        del incomplete[batch]
        incomplete[first] = self
        incomplete[second] = self

    def _reject(self, batch: Batch, error: KafkaError) -> None:
        """Fail a batch that the log will never store."""
        self._fail(batch, error)
        # The first batch of an epoch is sent alone. So the log has none of the others, and they can begin at 0.
        self._restart_sequence |= not self._epoch_accepted

    def _recover(self) -> None:
        """Start sending again after a failure; no batch is in flight."""
        if not self._queue:
            self._resume()
            return
        self._state.retries.start(self._retry())

    async def _retry(self) -> None:
        """Back off, check that the topic still exists, fail expired batches, and send the others again."""
        failure = self._failure
        assert failure is not None
        follows_failed_batch = failure.code in SEQUENCE_GAP and self._may_have_sequence_gap
        # A rejected record, or the gap that a failed batch has left in the sequences, needs no delay: the log works.
        if failure.code not in RECORD_ERRORS and not follows_failed_batch:
            await self._backoff.sleep()
        if failure.code not in TOPIC_CHANGED or await self._refresh_topic():
            self._expire(failure)
        self._resume()

    def _resume(self) -> None:
        """Clear the failure, begin a new epoch if the sequences must restart, and send the batches that are due."""
        self._withdraw_successors()
        if self._restart_sequence:
            self._begin_epoch()
        self._failure = None
        self.send_due()

    def _begin_epoch(self) -> None:
        """Move to the next producer epoch, in which sequences restart at 0.

        The incomplete batches lose their sequences and their encoding, so they get new ones when they are sent. After
        the last possible epoch, a new producer id is needed.
        """
        self._restart_sequence = False
        self._may_have_sequence_gap = False
        self._epoch += 1
        if self._epoch > EPOCH_MAX:
            self._producer_id = None
            self._epoch = 0
        self._sequence = 0
        self._epoch_accepted = False
        for batch in self._queue:
            batch.sequence = NO_SEQUENCE
            batch.encoded = b""

    async def _refresh_topic(self) -> bool:
        """Look the topic up again. If it was deleted, fail all batches and return False. Ignore a failed look-up."""
        topics = self._state.engine.topics
        with contextlib.suppress(KafkaError):
            await topics.refresh()
            topic = topics.get(self.topic.name)
            if topic is None or self.partition >= topic.partitions:
                message = f"{self.topic.name}:{self.partition} was deleted before its records were stored."
                self.fail_all(KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, message))
                return False
            if topic.id != self.topic.id:  # deleted and created again: the new log does not know this producer
                self._epoch_accepted = not self._state.idempotent  # with sequences, the next batch is sent alone
                # A broker would wait for the earlier sequences, which were those of the old topic.
                self._restart_sequence |= self._state.idempotent and self._state.engine.is_remote
            self.update(topic)
        return True

    # --- deadlines ---------------------------------------------------------------------------------------------

    def _check_deadlines(self) -> None:
        """Fail expired batches, also while Redis does not reply. Runs again at the next deadline."""
        self._expire(self._last_error or self._make_timeout_error())
        self._has_expiry_timer = bool(self._queue)
        if self._queue:
            self._loop.call_later(max(0.001, self._queue[0].deadline - time.monotonic()), self._check_deadlines)

    def _expire(self, failure: KafkaError) -> None:
        """Fail the batches whose `delivery_timeout_ms` has ended. The message names `failure` as the last error."""
        now = time.monotonic()
        while self._queue and self._queue[0].deadline <= now:
            self._fail(self._queue[0], _make_expiry_error(self._config.delivery_timeout_ms, failure))

    def withdraw_if_refused(self, batch: Batch, delivery: Delivery, limit_ms: int) -> None:
        """Fail one record of `batch`, and raise its `DeliveryError`, if the server refuses writes, as a full one does.

        Nothing happens if an attempt may have stored it, or still may. The batch is halved until the record is alone,
        so that the others stay queued, in their order.
        """
        refusal = self._last_error
        if refusal is None or refusal.code not in REFUSALS or self._in_flight or batch.may_be_stored:
            return
        batch = self._isolate(batch, delivery, refusal)
        self._count_failed(batch)
        self._drop(batch, _make_expiry_error(limit_ms, refusal))  # no log line, because its sender gets the error
        # After a gap in the sequences, later batches would get errors that leave in doubt whether they are stored.
        if self._may_have_sequence_gap and not any(other.may_be_stored for other in self._queue):
            self._begin_epoch()
        error = batch.result.make_error(0)
        assert error is not None
        raise error from NotStoredError(refusal.code, refusal.message)

    def _withdraw_successors(self) -> None:
        """Fail the records of this queue whose predecessors have failed. No batch is in flight."""
        for delivery, predecessor in self._state.predecessors.items():
            if not predecessor._has_failed():
                continue
            result, index = delivery
            own_result, _ = result.locate(index)
            batch = next((batch for batch in self._queue if batch.result is own_result), None)
            if batch is not None:
                error = KafkaError(ErrorCode.OPERATION_NOT_ATTEMPTED, "An earlier record of its key has failed.")
                batch = self._isolate(batch, delivery, error)
                self._count_failed(batch)
                self._drop(batch, error)  # no log line, because its sender gets the error

    def _isolate(self, batch: Batch, delivery: Delivery, error: KafkaError) -> Batch:
        """Halve a batch until one of its records is alone, and return the batch of that record."""
        if batch is self.open:
            self._close(batch)
        result, index = delivery
        while len(batch) > 1:
            self._split(batch, error)
            own_result, _ = result.locate(index)
            batch = next(half for half in self._queue if half.result is own_result)
        return batch

    # --- completing --------------------------------------------------------------------------------------------

    def _complete(self, batch: Batch, base_offset: int) -> None:
        """Remove a stored batch, count its records, complete its deliveries, and release its buffer space."""
        self._remove(batch)
        self._state.sent[self.topic.name] += len(batch.values)
        batch.result.complete(base_offset)
        self._release(batch)

    def _fail(self, batch: Batch, error: KafkaError) -> None:
        """Fail the batch, and report that, because callers may ignore their deliveries."""
        self._count_failed(batch)
        missing_count = len(batch) - batch.count_by_headers(self._state.is_sent_again)
        if missing_count:
            unwatched_count = len(batch) - sum(map(batch.result.is_watched, range(len(batch))))
            self._state.report_missing(
                self.topic.name, self.partition, error, missing_count=missing_count, unwatched_count=unwatched_count
            )
        batch.result.track_errors(self._state.unread_errors, error, len(batch))
        self._drop(batch, error)

    def _count_failed(self, batch: Batch) -> None:
        self._state.failed[self.topic.name] += len(batch)
        self._may_have_sequence_gap |= batch.sequence >= 0  # if it had a sequence, the log may now see a gap

    def _drop(self, batch: Batch, error: KafkaError) -> None:
        """Remove a batch, fail its deliveries, and release its buffer space, without counting or logging it."""
        self._remove(batch)
        batch.fail(error)
        self._release(batch)

    def fail_all(self, error: KafkaError) -> None:
        """Fail every incomplete batch."""
        for batch in list(self._queue):
            self._fail(batch, error)

    def _remove(self, batch: Batch) -> None:
        if batch is self.open:
            self._close(batch)
        self._queue.remove(batch)

    def _release(self, batch: Batch) -> None:
        state = self._state
        del state.incomplete[batch]
        if not state.incomplete:
            state.is_quiet = state.opened_count == 1 and len(batch.values) == 1
            state.opened_count = 0
        self._pool.release(batch.nbytes)


def _make_expiry_error(limit_ms: int, last_error: KafkaError) -> KafkaError:
    message = f"Not stored within delivery_timeout_ms ({limit_ms}); last error: {last_error}"
    return KafkaError(ErrorCode.REQUEST_TIMED_OUT, message)
