"""The producer of a relay that keeps its events. It stores them only in the leader epoch that the relay has checked.

A check before each send would not be enough: a send that waits for a Redis that is down arrives in the one that comes
back. So each batch is pinned to the epoch (`engine/log/witnesses.py`). If that is over, its events fail with
FENCED_LEADER_EPOCH, and are not stored. A batch that was stored before the failover is still known as a duplicate.
"""

import asyncio
import contextlib
import secrets
import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol, cast

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.errors import DeliveryError, ProducerRecord
from redbroker.client.producer.batch import NO_SEQUENCE, Batch
from redbroker.client.producer.config import ProducerConfig
from redbroker.client.producer.delayed_queue import DelayedQueue, EventBatch
from redbroker.client.producer.partition_queue import TOPIC_CHANGED, PartitionQueue, ProducerState
from redbroker.client.producer.producer import Producer
from redbroker.engine.log.log import AppendCallback, Appended
from redbroker.engine.log.witnesses import UNKNOWN, Witnesses, pin_batch
from redbroker.features.outbox.receipts import IN_LOG, NO_EPOCH, CheckedTopic, Receipt, Run

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.base.durations import StartTime
    from redbroker.client.types import Sent
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.outbox.events import Stored
    from redbroker.wire.records import Record

RANDOM_BITS = 20
"""Of the id of a writer. The others are the time in ms."""


class Checks(Protocol):
    """What the relay knows of its topics. A closed one must be checked again, but keeps its entry until then."""

    @property
    def checked(self) -> Mapping[str, CheckedTopic]: ...
    def is_closed(self, name: str) -> bool: ...


def is_fenced(error: Exception) -> bool:
    """Return whether an event has only to wait for another check of its topic."""
    return isinstance(error, KafkaError) and error.code is ErrorCode.FENCED_LEADER_EPOCH


class PinnedState(ProducerState):
    """The state of a `RelayProducer`. `event_counts` numbers the delayed events of each partition."""

    checks: Checks
    witnesses: Witnesses
    event_writer: int
    event_counts: Counter[tuple[str, int]]

    def create_queue(self, topic: Topic, partition: int) -> PartitionQueue:
        return PinnedQueue(self, topic, partition)


class PinnedQueue(PartitionQueue):
    """The records of one partition."""

    _state: PinnedState
    _pinned_epoch = NO_EPOCH

    def _append(self, batch: Batch, done: AppendCallback) -> None:
        epoch = self._find_epoch()
        if isinstance(epoch, KafkaError):
            self._loop.call_soon(done, epoch)
            return
        self._pinned_epoch = epoch if self._state.witnesses.is_supported else NO_EPOCH
        if batch.encoded:  # that of delayed events is empty
            batch.encoded = self._pin(batch.encoded)
        super()._append(batch, done)

    def _find_epoch(self) -> int | KafkaError:
        """Return the checked leader epoch, or the error of an attempt without one."""
        checks = self._state.checks
        checked = checks.checked.get(self.topic.name)
        topic = None if checked is None else checked.topic
        if checked is None or topic is None or topic.id != self.topic.id or self.partition >= topic.partitions:
            return _make_fenced_error()
        if self.partition in checked.epochs:
            return checked.epochs[self.partition]
        if checks.is_closed(topic.name):
            return _make_fenced_error()
        return KafkaError(ErrorCode.LEADER_NOT_AVAILABLE, f"{topic.name}:{self.partition} does not respond.")

    def _pin(self, encoded: bytes) -> bytes:
        return encoded if self._pinned_epoch == NO_EPOCH else pin_batch(encoded, self._pinned_epoch)

    def _handle_error(self, batch: Batch, error: KafkaError) -> None:
        if not is_fenced(error):
            super()._handle_error(batch, error)
            return
        self._drop(batch, error)  # it counts as no failure, because the relay sends it again
        self._may_have_sequence_gap = True
        self._restart_sequence |= not self._epoch_accepted
        self._failure = self._failure or error

    def _note_stored(self, batch_number: int, record_count: int, appended: Appended) -> None:
        """Do nothing, so that no error asks the user to repair what the relay repairs."""


class PinnedDelayedQueue(PinnedQueue, DelayedQueue):
    """The delayed events of one partition. The offset of a delivery is the number of the event."""

    def __init__(self, state: PinnedState, topic: Topic, partition: int) -> None:
        super().__init__(state, topic, partition)
        self._sender = state.event_writer

    def _encode(self, batch: Batch) -> None:
        if batch.sequence == NO_SEQUENCE:
            place = (self.topic.name, self.partition)  # the writer outlasts this queue, and must repeat no number
            batch.sequence = self._state.event_counts[place] + 1
            self._state.event_counts[place] += len(batch)

    def _encode_event(self, record: Record) -> bytes:
        return self._pin(super()._encode_event(record))

    async def _try_store(self, batch: EventBatch) -> Appended | KafkaError:
        result = await super()._try_store(batch)
        return result if isinstance(result, KafkaError) else result._replace(base_offset=batch.sequence)


class RelayProducer(Producer):
    """Stores the events of a relay, and makes their receipts. The app's own producer counts and reports them."""

    _state: PinnedState

    def __init__(self, sender: Sender, checks: Checks, witnesses: Witnesses) -> None:
        assert sender.instance is not None
        super().__init__(sender.instance.connection, **sender.config.explicit_settings_for(ProducerConfig))
        self._sender = sender
        self._instance = sender.instance
        self._checks = checks
        self._witnesses = witnesses
        self._event_writer = _make_writer_id()
        self._job_writer = _make_writer_id()
        self._stored_positions = defaultdict[Run, int](int)
        self._witnessed_positions = defaultdict[Run, int](int)
        self._witness_locks = defaultdict[Run, asyncio.Lock](asyncio.Lock)

    async def open(self) -> None:
        """Open the producer on the connection of the app."""
        await self.__aenter__()
        await self._count_in(self._instance.producer)

    async def store(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        headers: Any,
        partition: int | None = None,
        *,
        start: StartTime | None = None,
    ) -> Sent:
        """Send a record or a delayed event, and wait until it is stored. Raises `DeliveryError`."""
        timestamp_ms = self._sender.clock.timestamp_ms() if start is None else None
        try:
            delivery = await self._queue(ProducerRecord(topic, value, key, headers, partition, timestamp_ms), start)
            return await delivery
        except DeliveryError as error:
            is_gone = error.code in TOPIC_CHANGED and self._engine.topics.get(topic) is None
            if is_gone and self._checks.checked[topic].topic is not None:  # it was deleted or lost since the check
                raise _make_fenced_error() from None
            raise

    async def make_receipt(self, topic: str, stored: Stored) -> Receipt:
        """Return the receipt of an event that was just stored. Raises KafkaError if the event must be sent again."""
        checked = self._checks.checked[topic]
        if stored.kind == "job":
            return await self._witness_job(checked, stored.partition)
        if stored.kind == "record":
            run = checked.make_run(stored.partition, IN_LOG)
            return Receipt(run, stored.position) if stored.position >= 0 else _without_epoch(run)
        run = checked.make_run(stored.partition, self._event_writer)
        if self._engine.is_remote:  # a worker of 0.12.0 stores the event without its witness
            with contextlib.suppress(KafkaError):
                if await self._raise_witness(checked, Receipt(run, stored.position)) == UNKNOWN:
                    return _without_epoch(run)
        return Receipt(run, stored.position)

    def _create_state(self) -> ProducerState:
        state = PinnedState(self._engine, self.config, self._pool, self._connection.clock)
        state.delayed_queue_class = PinnedDelayedQueue
        state.checks = self._checks
        state.witnesses = self._witnesses
        state.event_writer = self._event_writer
        state.event_counts = Counter()
        state.find_or_create_topic = self._instance.topics.find_or_create
        state.is_sent_again = lambda headers: True
        return state

    async def _witness_job(self, checked: CheckedTopic, partition: int) -> Receipt:
        """Return the receipt of a job that waits beside the log. Its store was not pinned, but can be repeated."""
        if partition not in checked.epochs:
            raise _make_fenced_error()
        run = checked.make_run(partition, self._job_writer)
        receipt = Receipt(run, self._stored_positions[run] + 1)
        try:
            number = await self._raise_witness(checked, receipt)
        except KafkaError as error:
            raise _make_fenced_error() if error.retriable else error from None
        if number == UNKNOWN:
            return _without_epoch(run)
        if number < receipt.position:  # the epoch is over, and may have taken the job
            raise _make_fenced_error()
        return receipt

    async def _raise_witness(self, checked: CheckedTopic, receipt: Receipt) -> int:
        """Raise the witness of a run to the position of a stored event, and return its number. Callers share a call."""
        run, position = receipt
        if run.epoch == NO_EPOCH:
            return UNKNOWN
        self._stored_positions[run] = max(self._stored_positions[run], position)
        async with self._witness_locks[run]:
            if self._witnessed_positions[run] < position:
                self._witnessed_positions[run] = await self._witnesses.witness_partition(
                    cast("Topic", checked.topic), run.partition, run.epoch, run.writer, self._stored_positions[run]
                )
            return self._witnessed_positions[run]


def _make_writer_id() -> int:
    return int(time.time() * 1000) << RANDOM_BITS | secrets.randbits(RANDOM_BITS)


def _without_epoch(run: Run) -> Receipt:
    return Receipt(run._replace(epoch=NO_EPOCH), position=0)


def _make_fenced_error() -> KafkaError:
    return KafkaError(ErrorCode.FENCED_LEADER_EPOCH, "The relay must first check what Redis has of this topic.")
