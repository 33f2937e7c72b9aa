"""The topics that a producer knows, with one `PartitionQueue` per partition, and the look-up of unknown topics.

first record of a topic ─► look-up in the background ─► its queues ─► this record and those that came meanwhile
"""

from __future__ import annotations

import asyncio
from time import time_ns
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.background import Tasks
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.timeouts import timeout
from redbroker.client.errors import DeliveryError, ProducerRecord
from redbroker.client.producer.delivery import WHOLE_BATCH, BatchResult, Delivery
from redbroker.client.producer.partition_queue import PartitionQueue, ProducerState
from redbroker.client.producer.partitioning import STICK_BYTES, next_sticky, partition_of_key
from redbroker.client.producer.validation import check_record, is_timestamp
from redbroker.client.types import EncodedHeaders
from redbroker.wire.records import HEADER_BYTES

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic


RETRY_PAUSE_S = 0.1
LOOK_UP_MS_MIN = 1_000
"""A look-up needs round trips to Redis, so it may take this long even if `max_block_ms` is shorter or 0."""


class TopicQueues:
    """A topic and the queues of its partitions.

    `before` is the producer's previous state of this topic: its queues are kept, unless the topic was created again.
    """

    def __init__(self, state: ProducerState, topic: Topic, before: TopicQueues | None = None) -> None:
        kept: list[PartitionQueue] = []
        if before is not None and before.topic.id == topic.id:
            kept = before._queues[: topic.partitions]
        for queue in kept:
            queue.update(topic)
        self.topic: Topic = topic
        self._queues: list[PartitionQueue] = kept + [
            state.new_queue(topic, number) for number in range(len(kept), topic.partitions)
        ]
        self._record_bytes_max = topic.max_message_bytes - HEADER_BYTES
        self._clock = state.clock
        self._partitioner = state.partitioner
        self._sticky = next_sticky(self._queues, 0)

    def add(
        self,
        key: bytes | None,
        value: bytes | None,
        headers: EncodedHeaders,
        partition: int | None,
        timestamp_ms: int | None,
        nbytes: int,
    ) -> Delivery:
        """Add a record to the queue of its partition. Raises DeliveryError if the topic does not accept the record."""
        if partition is None and self._partitioner is not None:
            partition = self._partitioner(self.topic.name, key, len(self._queues))
        if partition is not None:
            queue = self._queue_of(partition, key, value, headers)
        elif key is not None:
            queue = self._queues[partition_of_key(key, len(self._queues))]
        else:
            queue = self._sticky
            if queue.close_if_full(nbytes) or queue.sticky_bytes >= STICK_BYTES:
                queue = self._sticky = next_sticky(self._queues, queue.partition)
        if timestamp_ms is not None or nbytes > self._record_bytes_max or self.topic.compacted:
            record = ProducerRecord(self.topic.name, value, key, headers, queue.partition, timestamp_ms)
            timestamp_ms = check_record(self.topic, record, nbytes, self._clock.now_ms())
        else:
            timestamp_ms = time_ns() // 1_000_000
        return queue.add(timestamp_ms, key, value, headers, nbytes)

    def reserve(self) -> None:
        """Reserve space for more records without a key, where the last one went."""
        self._sticky.reserve()

    def _queue_of(self, partition: Any, key: Any, value: Any, headers: EncodedHeaders) -> PartitionQueue:
        if isinstance(partition, int) and 0 <= partition < len(self._queues):
            return self._queues[partition]
        record = ProducerRecord(self.topic.name, value, key, headers, partition)
        raise DeliveryError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, self.topic.partition_error(partition), record)


class PendingRecord(NamedTuple):
    """A record whose topic is being looked up."""

    record: ProducerRecord
    nbytes: int
    result: BatchResult


class KnownTopics:
    """The topics of a producer, by name. `outdated` is set when a topic has changed; then call `refresh`."""

    def __init__(self, state: ProducerState) -> None:
        config = state.config
        self.by_name: dict[str, TopicQueues] = {}
        self.outdated = False
        self.look_ups = Tasks()
        self._state = state
        self._topics = state.engine.topics
        self._timeout_s = min(max(config.max_block_ms, LOOK_UP_MS_MIN), config.delivery_timeout_ms) / 1000
        self._pending: dict[str, list[PendingRecord]] = {}

    def refresh(self) -> None:
        """Use the present configs and partitions of all topics, and forget deleted topics."""
        self.outdated = False
        for name, known in list(self.by_name.items()):
            topic = self._topics.get(name)
            if topic is None:
                del self.by_name[name]  # its queues find out when their batches are rejected
            elif topic is not known.topic:
                self.by_name[name] = TopicQueues(self._state, topic, known)

    def get(self, name: str) -> TopicQueues | None:
        """The queues of a topic; None if it must be looked up, or is being looked up."""
        known = self.by_name.get(name)
        if known is None and name not in self._pending and (topic := self._topics.get(name)) is not None:
            known = self.by_name[name] = TopicQueues(self._state, topic)
        return known

    def add_pending(self, record: ProducerRecord, nbytes: int) -> Delivery:
        """Add a record after its topic is found. `nbytes` of the buffer pool are taken for it."""
        name = record.topic
        loop = asyncio.get_running_loop()
        if not isinstance(name, str):
            raise DeliveryError(ErrorCode.INVALID_TOPIC_EXCEPTION, f"A topic is a str, not {name!r}.", record)
        if name not in self._pending:
            self._pending[name] = []
            self.look_ups.start(self._look_up(name))
        result = BatchResult(loop, name, record.partition)
        self._pending[name].append(PendingRecord(record, nbytes, result))
        return Delivery((result, 0))

    async def _look_up(self, name: str) -> None:
        try:
            topic = await self.find(name)
        except Exception as fault:
            self._fail_pending(name, _kafka_error(fault, "look-up"))
            return
        known = self.by_name[name] = TopicQueues(self._state, topic)
        for each in self._pending.pop(name):
            record = each.record
            try:
                result, index = known.add(
                    record.key, record.value, tuple(record.headers), record.partition, record.timestamp_ms, each.nbytes
                )
            except Exception as fault:  # the next records must still be added
                self._fail(each, _kafka_error(fault, "partitioner"))
            else:
                result.watch(index, each.result)

    async def find(self, name: str) -> Topic:
        """Look a topic up, and create it if that is allowed. Retries while the server is unreachable."""
        failure = KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"{self._state.engine.server} has not replied yet.")

        def again(error: KafkaError) -> bool:
            nonlocal failure
            failure = error
            return error.retriable

        try:
            async with timeout(self._timeout_s):
                topic = await Backoff(RETRY_PAUSE_S).retry(lambda: self._topics.auto_create(name), again)
        except TimeoutError:
            late = f"Topic {name} was not found within {self._timeout_s:g} s (max_block_ms, delivery_timeout_ms)"
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"{late}; last error: {failure}") from None
        if topic is None:
            off = self._topics.forbids_creation or "the cluster's auto.create.topics.enable"
            missing = f"Topic {name} does not exist, and {off} is off. Fix: redbroker topic create {name}"
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, missing)
        return topic

    async def flush(self) -> None:
        """Wait until every accepted record is stored or has failed. Call it within `ProducerState.flushing`."""
        await self.look_ups.wait()
        if incomplete := self._state.incomplete:
            await asyncio.wait([batch.result.waiter(WHOLE_BATCH) for batch in incomplete])

    def discard(self, error: KafkaError) -> None:
        """Fail all records that are not stored."""
        self.close(error)
        self._state.close(error)

    def close(self, error: KafkaError) -> None:
        """Stop all look-ups, and fail the records that wait for them."""
        self.look_ups.cancel()
        for name in list(self._pending):
            self._fail_pending(name, error)

    def _fail_pending(self, name: str, error: KafkaError) -> None:
        for each in self._pending.pop(name):
            self._fail(each, error)

    def _fail(self, pending: PendingRecord, error: KafkaError) -> None:
        record, nbytes, result = pending
        if is_timestamp(record.timestamp_ms):
            result.set_timestamp(0, record.timestamp_ms)
        self._state.lost(error)
        result.fail(error, ((record.value,), (record.key,), {0: tuple(record.headers)}))
        self._state.pool.release(nbytes)


def _kafka_error(fault: Exception, part: str) -> KafkaError:
    """The error itself; UNKNOWN_SERVER_ERROR for an unexpected one of this part."""
    if isinstance(fault, KafkaError):
        return fault
    return KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR, f"The {part} failed: {fault!r}.")
