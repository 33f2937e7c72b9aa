"""Stores the delayed events of one partition: in order, each once, however often it is sent.

    add_event ─► open batch ─► DelayedEvents.store ─► deliveries of its events

The queue waits, retries, expires and flushes as that of ordinary records does. Only the call differs:

* One call is under way at a time. Events that arrive meanwhile share the next one.
* The queue has a random id, and numbers its events. A call has the number of its last event, also when it is repeated.
  The partition ignores a call unless its number is higher than the last one of this id.
"""

import secrets
from typing import TYPE_CHECKING, cast

from redbroker.base.background import start_own_task
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.errors import Aborted, ProducerRecord
from redbroker.client.producer.batch import NO_SEQUENCE, Batch
from redbroker.client.producer.partition_queue import NO_PRODUCER, UNKNOWN_OFFSET, PartitionQueue, ProducerState
from redbroker.client.producer.transactional_queue import TransactionState
from redbroker.client.producer.validation import check_record
from redbroker.engine.log.delayed_events import DelayedEvent
from redbroker.engine.log.event_batch import build_event_batch, compute_timestamp_ms
from redbroker.engine.log.log import AppendCallback, Appended, pass_result
from redbroker.wire.records import Record, build_batch

if TYPE_CHECKING:
    from redbroker.base.durations import StartTime
    from redbroker.client.producer.delivery import BatchResult, Delivery
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.rules.producer_epoch import ProducerEpoch

EVENTS_PER_CALL_MAX = 500
"""Redis does nothing else while it stores them."""
SENDER_BITS = 63
STORED = Appended(base_offset=UNKNOWN_OFFSET, log_start_offset=UNKNOWN_OFFSET, leader_epoch=-1, duplicate=False)


class EventBatch(Batch):
    """The events of one call. `starts` has the time of each, and `sequence` is the number of the first one."""

    __slots__ = ("starts",)

    def __init__(self, result: BatchResult, number: int, deadline: float) -> None:
        super().__init__(result, number, deadline)
        self.starts: list[StartTime] = []

    def split(self) -> tuple[EventBatch, EventBatch]:
        first, second = super().split()
        first.starts = self.starts[: len(first)]
        second.starts = self.starts[len(first) :]
        if self.sequence != NO_SEQUENCE:
            second.sequence = self.sequence + len(first)  # unlike Kafka's sequences, these numbers do not wrap around
        return first, second

    def get_record(self, index: int) -> Record:
        """Return the event at `index` as the only record of a batch."""
        return Record(
            offset=0,
            timestamp=self.result.get_timestamp_ms(index),
            key=None if self._keys is None else self._keys[index],
            value=self.values[index],
            headers=self._headers.get(index, ()),
        )


class DelayedQueue(PartitionQueue):
    """The delayed events of one partition that are neither stored nor failed."""

    _batch_class = EventBatch

    def __init__(self, state: ProducerState, topic: Topic, partition: int) -> None:
        super().__init__(state, topic, partition)
        # With acks=0, a sender would not learn that its broker has no delayed events.
        self._config = state.config.model_copy(update={"max_in_flight": 1, "acks": state.config.acks or 1})
        self._producer_id = NO_PRODUCER
        # The partition recognises a repeated call by this random id and the events' numbers, not by a producer id.
        self._sender = secrets.randbits(SENDER_BITS)
        self._sequence = 1

    def add_event(self, record: ProducerRecord, nbytes: int, start: StartTime) -> Delivery:
        """Add an encoded record that is due at `start` to the open batch, and return its `Delivery`.

        Raises DeliveryError if it is invalid. A batch with `EVENTS_PER_CALL_MAX` events is closed and sent.
        """
        now_ms = self._state.clock.now_ms()
        check_record(self.topic, record, nbytes, now_ms)
        delivery = self.add(
            compute_timestamp_ms(start, now_ms), record.key, record.value, tuple(record.headers), nbytes
        )
        batch = self.open
        assert isinstance(batch, EventBatch)
        batch.starts.append(start)
        if len(batch) >= EVENTS_PER_CALL_MAX:
            self._close(batch)
            self._loop.call_soon(self.send_due)
        return delivery

    def _append(self, batch: Batch, done: AppendCallback) -> None:
        assert isinstance(batch, EventBatch)
        pass_result(start_own_task(self._try_store(batch)), done)

    def _encode(self, batch: Batch) -> None:
        """Number the events of a batch, unless an earlier attempt has. They are encoded for each call."""
        if batch.sequence == NO_SEQUENCE:
            batch.sequence = self._sequence
            self._sequence += len(batch)

    async def _try_store(self, batch: EventBatch) -> Appended | KafkaError:
        """Make one attempt to store the events. An error is returned, not raised. `STORED` has no offsets yet."""
        try:
            await self._store(batch)
        except KafkaError as error:
            return error
        except Exception as cause:  # an error of the codec must fail this batch only
            return KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR, f"The delayed events could not be sent: {cause!r}.")
        return STORED

    async def _store(self, batch: EventBatch, transaction: tuple[str, ProducerEpoch] | None = None) -> None:
        """Store the events until they are due, in the `transaction` (its id and epoch) if there is one.

        The partition ignores a repeated call: its `number`, that of the last event, is not new for this `sender`.
        """
        events = []
        for index, start in enumerate(batch.starts):
            encoded = self._encode_event(batch.get_record(index))
            events.append(DelayedEvent(start.due_ms, start.delay_ms, encoded))
        await self._state.engine.delayed_events.store(
            self.topic,
            self.partition,
            events,
            sender=self._sender,
            number=batch.sequence + len(batch) - 1,
            acks=self._config.acks,
            timeout_ms=self._config.request_timeout_ms,
            transaction=transaction,
            is_kept_by_caller=batch.count_by_headers(self._state.is_sent_again) == len(batch),
        )

    def _encode_event(self, record: Record) -> bytes:
        """Return the batch of one event. A worker gets it uncompressed, because it builds the stored batch itself."""
        if self._state.engine.is_remote:
            return build_batch([record])
        return build_event_batch(self.topic, record, self._compression, self._config.compression)

    def _note_stored(self, batch_number: int, record_count: int, appended: Appended) -> None:
        """Do nothing, because the events have no offsets yet."""

    def _begin_epoch(self) -> None:
        """Keep the numbers of the events: a gap in them does no harm."""
        self._restart_sequence = False
        self._may_have_sequence_gap = False


class TransactionalDelayedQueue(DelayedQueue):
    """The delayed events of one partition in the transactions of one transactional id."""

    _state: TransactionState
    _transaction = 0  # `begun_count` of the transaction of the last call

    def send_due(self, lingered: bool = False) -> None:
        if self._transaction != self._state.begun_count:  # a new transaction has begun since the last call
            self._transaction = self._state.begun_count
            self._failure = None  # an abort has cancelled the retry that would have cleared it
        super().send_due(lingered)

    async def _store(self, batch: EventBatch, transaction: tuple[str, ProducerEpoch] | None = None) -> None:
        """Store the events in the open transaction.

        The partition is added to the transaction first. Then an abort changes the producer's epoch, so that a call
        which is still under way cannot add its events to the next transaction. An abort also makes the batch `done`.
        """
        state = self._state
        producer = state.producer
        if not batch.result.done:
            await state.join_once(self.topic, self.partition)
        if batch.result.done:
            raise Aborted("The transaction has ended before its delayed events were sent.")
        await super()._store(batch, (state.name, producer))

    def _begin_epoch(self) -> None:
        """Fail all batches: the partition has rejected the producer's epoch, to which the transaction is bound."""
        self._restart_sequence = False
        assert self._failure is not None
        self.fail_all(self._failure)

    def _fail(self, batch: Batch, error: KafkaError) -> None:
        """Fail a batch, and with it the transaction. It is not logged, because the commit raises the error."""
        self._state.note_failed_record(error)
        self._drop(batch, error)


def create_queue(state: ProducerState, topic: Topic, partition: int) -> DelayedQueue:
    """Create the queue for the delayed events of one partition."""
    if isinstance(state, TransactionState):
        return TransactionalDelayedQueue(state, topic, partition)
    queue_class = cast("type[DelayedQueue]", state.delayed_queue_class or DelayedQueue)
    return queue_class(state, topic, partition)
