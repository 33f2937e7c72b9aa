"""The topics that a producer knows, with one `PartitionQueue` per partition, and the look-up of unknown topics.

first record of a topic ─► look-up in the background ─► its queues ─► this record and those that came meanwhile
"""

import asyncio
import contextlib
from time import time_ns
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.background import TaskSet
from redbroker.base.backoff import Backoff
from redbroker.base.durations import StartTime
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.late_module import IMPORT_LOCK
from redbroker.client.errors import DeliveryError, ProducerRecord
from redbroker.client.producer.delivery import WHOLE_BATCH, BatchResult, Delivery
from redbroker.client.producer.partition_queue import PartitionQueue, ProducerState
from redbroker.client.producer.partitioning import STICK_BYTES, choose_partition_for_key, choose_sticky_queue
from redbroker.client.producer.validation import check_record, is_timestamp
from redbroker.client.types import EncodedHeaders
from redbroker.wire.records import HEADER_BYTES

if TYPE_CHECKING:
    from redbroker.client.producer.delayed_queue import DelayedQueue
    from redbroker.engine.metadata.topic import Topic


RETRY_DELAY_S = 0.1
LOOK_UP_MS_MIN = 1_000
"""A look-up needs round trips to Redis, so it may take this long even if `max_block_ms` is shorter or 0."""


class TopicQueues:
    """A topic and the queues of its partitions.

    `previous` is the producer's previous state of this topic: its queues are kept, unless the topic was created again.
    """

    def __init__(self, state: ProducerState, topic: Topic, previous: TopicQueues | None = None) -> None:
        kept_queues: list[PartitionQueue] = []
        self._delayed_queues: dict[int, DelayedQueue] = {}  # by partition
        if previous is not None and previous.topic.id == topic.id:
            kept_queues = previous._queues[: topic.partitions]
            self._delayed_queues = previous._delayed_queues
        for queue in (*kept_queues, *self._delayed_queues.values()):
            queue.update(topic)
        self.topic: Topic = topic
        new_queues = [state.create_queue(topic, partition) for partition in range(len(kept_queues), topic.partitions)]
        self._queues: list[PartitionQueue] = kept_queues + new_queues
        self._record_bytes_max = topic.max_message_bytes - HEADER_BYTES
        self._state = state
        self._clock = state.clock
        self._partitioner = state.partitioner
        self._sticky = choose_sticky_queue(self._queues, current=0)  # gets the records without a key

    def add(
        self,
        key: bytes | None,
        value: bytes | None,
        headers: EncodedHeaders,
        partition: int | None,
        timestamp_ms: int | None,
        nbytes: int,
        start: StartTime | None,
    ) -> Delivery:
        """Choose a record's partition, add it to that queue, and return its `Delivery`.

        The partition is the requested one, else that of the custom partitioner, else that of the key's hash. Records
        without a key all go to one "sticky" partition, which changes when its batch is full or after `STICK_BYTES`.
        With a `start`, it is a delayed event, and goes to the partition's queue for those. Raises DeliveryError if the
        topic does not accept the record.
        """
        if partition is None and self._partitioner is not None:
            partition = self._partitioner(self.topic.name, key, len(self._queues))
        if partition is not None:
            queue = self._require_queue(partition, key, value, headers)
        elif key is not None:
            queue = self._queues[choose_partition_for_key(key, len(self._queues))]
        else:
            queue = self._sticky
            if queue.close_if_full(nbytes) or queue.sticky_bytes >= STICK_BYTES:
                queue = choose_sticky_queue(self._queues, queue.partition)
                self._sticky = queue
        if start is not None:
            queue.sticky_bytes += nbytes  # so that delayed events without a key change their partition, too
            record = ProducerRecord(self.topic.name, value, key, headers, queue.partition)
            return self._find_delayed_queue(queue.partition).add_event(record, nbytes, start)
        if timestamp_ms is not None or nbytes > self._record_bytes_max or self.topic.compacted:
            record = ProducerRecord(self.topic.name, value, key, headers, queue.partition, timestamp_ms)
            timestamp_ms = check_record(self.topic, record, nbytes, self._clock.now_ms())
        else:
            timestamp_ms = time_ns() // 1_000_000  # `check_record` could not reject this record, so skip it
        return queue.add(timestamp_ms, key, value, headers, nbytes)

    def reserve(self) -> None:
        """Reserve buffer space in the open batch of the partition that now gets the records without a key."""
        self._sticky.reserve()

    def _find_delayed_queue(self, partition: int) -> DelayedQueue:
        """Return the queue for the delayed events of a partition. It is created if there is none."""
        if partition not in self._delayed_queues:
            with IMPORT_LOCK:
                from redbroker.client.producer.delayed_queue import create_queue
            self._delayed_queues[partition] = create_queue(self._state, self.topic, partition)
        return self._delayed_queues[partition]

    def _require_queue(self, partition: Any, key: Any, value: Any, headers: EncodedHeaders) -> PartitionQueue:
        """Return the queue of a partition. If there is none, raise a DeliveryError that carries the record."""
        if isinstance(partition, int) and 0 <= partition < len(self._queues):
            return self._queues[partition]
        record = ProducerRecord(self.topic.name, value, key, headers, partition)
        raise DeliveryError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, self.topic.partition_error(partition), record)


class PendingRecord(NamedTuple):
    """A record whose topic is being looked up."""

    record: ProducerRecord
    nbytes: int
    result: BatchResult
    start: StartTime | None


class KnownTopics:
    """The topics of a producer, by name. `outdated` is set when a topic has changed; then call `refresh`."""

    def __init__(self, state: ProducerState) -> None:
        config = state.config
        self.by_name: dict[str, TopicQueues] = {}
        self.outdated = False
        self.look_ups = TaskSet()
        self._state = state
        self._topics = state.engine.topics
        self._timeout_s = min(max(config.max_block_ms, LOOK_UP_MS_MIN), config.delivery_timeout_ms) / 1000
        self._pending: dict[str, list[PendingRecord]] = {}

    def refresh(self) -> None:
        """Use the present configs and partitions of all topics, and forget deleted topics."""
        self.outdated = False
        for name, queues in list(self.by_name.items()):
            topic = self._topics.get(name)
            if topic is None:
                del self.by_name[name]  # batches that are still queued fail when the log rejects them
            elif topic is not queues.topic:
                self.by_name[name] = TopicQueues(self._state, topic, queues)

    def get(self, name: str) -> TopicQueues | None:
        """Return the queues of a topic, which are created at its first use.

        Returns None if the engine does not know the topic yet, or if a look-up of it is still running.
        """
        queues = self.by_name.get(name)
        if queues is not None or name in self._pending:
            return queues
        topic = self._topics.get(name)
        if topic is None:
            return None
        queues = TopicQueues(self._state, topic)
        self.by_name[name] = queues
        return queues

    def add_pending(self, record: ProducerRecord, nbytes: int, start: StartTime | None) -> Delivery:
        """Hold a record until its topic is found, and return its `Delivery`. The first such record starts the look-up.

        The caller has taken `nbytes` of the buffer pool for it.
        """
        name = record.topic
        loop = asyncio.get_running_loop()
        if not isinstance(name, str):
            raise DeliveryError(ErrorCode.INVALID_TOPIC_EXCEPTION, f"A topic is a str, not {name!r}.", record)
        if name not in self._pending:
            self._pending[name] = []
            self.look_ups.start(self._look_up(name))
        result = BatchResult(loop, name, record.partition)
        self._pending[name].append(PendingRecord(record, nbytes, result, start))
        return Delivery((result, 0))

    async def _look_up(self, name: str) -> None:
        """Find a topic, and move the records that wait for it into its queues. If it is not found, fail them."""
        try:
            topic = await self.find(name)
        except Exception as error:
            self._fail_pending(name, _to_kafka_error(error, "look-up"))
            return
        queues = TopicQueues(self._state, topic)
        self.by_name[name] = queues
        for pending in self._pending.pop(name):
            record = pending.record
            try:
                result, index = queues.add(
                    record.key,
                    record.value,
                    tuple(record.headers),
                    record.partition,
                    record.timestamp_ms,
                    pending.nbytes,
                    pending.start,
                )
            except Exception as error:  # fail only this record, and continue with the others
                self._fail(name, [pending], _to_kafka_error(error, "partitioner"))
            else:
                pending.result.follow(result, index)  # the caller's `Delivery` will copy the outcome from this batch

    async def find(self, name: str) -> Topic:
        """Look a topic up, and create it if that is allowed. Retries while the server is unreachable.

        Raises UNKNOWN_TOPIC_OR_PARTITION if it does not exist, and REQUEST_TIMED_OUT after the time limit.
        """
        failure = KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"{self._state.engine.server} has not replied yet.")
        find_or_create = self._state.find_or_create_topic or self._topics.auto_create

        def should_retry(error: KafkaError) -> bool:
            nonlocal failure
            failure = error
            return error.retriable

        try:
            async with asyncio.timeout(self._timeout_s):
                topic = await Backoff(RETRY_DELAY_S).retry(lambda: find_or_create(name), should_retry)
        except TimeoutError:
            message = f"Topic {name} was not found within {self._timeout_s:g} s (max_block_ms, delivery_timeout_ms)"
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"{message}; last error: {failure}") from None
        if topic is None:
            setting = self._topics.forbids_creation or "the cluster's auto.create.topics.enable"
            explanation = f"Topic {name} does not exist, and {setting} is off. Fix: redbroker topic create {name}"
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, explanation)
        return topic

    def lacks_partition(self, name: str, partition: object) -> bool:
        """Return whether a topic is known, and has too few partitions for this one, as far as this process knows."""
        topic = self._topics.get(name) if isinstance(name, str) else None
        return topic is not None and isinstance(partition, int) and partition >= topic.partitions

    async def refresh_if_partition_unknown(self, name: str, partition: object) -> None:
        """Read the topics again if one seems to lack this partition, because another process may just have added it.

        A failed read is ignored. If the partition is still unknown, its record is rejected when it is added.
        """
        if self.lacks_partition(name, partition):
            with contextlib.suppress(KafkaError):
                await self._topics.refresh()

    async def flush(self) -> None:
        """Wait until every accepted record is stored or has failed. Call it within `ProducerState.flushing`."""
        await self.look_ups.wait()
        if incomplete := self._state.incomplete:
            await asyncio.wait([batch.result.create_waiter(WHOLE_BATCH) for batch in incomplete])

    def fail_unstored_records(self, error: KafkaError) -> None:
        """Fail all records that are not stored: those that wait for a look-up, and those in batches."""
        self.close(error)
        self._state.close(error)

    def close(self, error: KafkaError) -> None:
        """Stop all look-ups, and fail the records that wait for them."""
        self.look_ups.cancel()
        for name in list(self._pending):
            self._fail_pending(name, error)

    def _fail_pending(self, name: str, error: KafkaError) -> None:
        self._fail(name, self._pending.pop(name), error)

    def _fail(self, name: str, records: list[PendingRecord], error: KafkaError) -> None:
        """Fail the deliveries of records that are in no batch yet, and release their buffer space."""
        self._state.note_failed_record(error)
        if not self._state.transactional:  # there, the commit raises the error
            self._report_failed(name, records, error)
        for record, nbytes, result, _ in records:
            if is_timestamp(record.timestamp_ms):
                result.set_timestamp(0, record.timestamp_ms)
            columns = ((record.value,), (record.key,), {0: tuple(record.headers)})  # of a batch with only this record
            result.fail(error, columns)
            self._state.pool.release(nbytes)

    def _report_failed(self, name: str, records: list[PendingRecord], error: KafkaError) -> None:
        """Count failed records, and log those for which no caller waits, or their loss would go unseen."""
        self._state.failed[name] += len(records)
        for pending in records:
            pending.result.track_errors(self._state.unread_errors, error, record_count=1)
        unwatched = [pending.record for pending in records if not pending.result.is_watched(0)]
        lost_count = sum(not self._state.is_sent_again(tuple(record.headers)) for record in unwatched)
        if lost_count:
            self._state.report_missing(name, None, error, missing_count=lost_count, unwatched_count=lost_count)


def _to_kafka_error(error: Exception, step: str) -> KafkaError:
    """Return a KafkaError as it is. Wrap any other error in an UNKNOWN_SERVER_ERROR that names the failed `step`."""
    if isinstance(error, KafkaError):
        return error
    return KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR, f"The {step} failed: {error!r}.")
