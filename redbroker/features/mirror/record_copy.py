"""Reads records from Kafka, and appends them to their partitions.

    source ─► read ─► one `PartitionCopy.store` per partition, all at once ─► an error: the partition is suspended
                                                                               │
    source ◄─ read from the log end on ◄─ `PartitionCopy.claim` ◄─ RESUME_S ◄──┘

A suspended partition is not read, and does not delay the others. Its records that were read and not stored are dropped:
it continues at its log end.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.folded_log import RateLimitedLog
from redbroker.base.types import TopicPartition, split_into_chunks

if TYPE_CHECKING:
    from redbroker.features.mirror.partition_copy import PartitionCopy
    from redbroker.features.mirror.source import Source
    from redbroker.wire.record_set import Record


RESUME_S = 3.0
"""The delay before suspended partitions are claimed again."""
PARTITIONS_AT_ONCE = 500
"""How many partitions are claimed at the same time."""
ROUTINE_ERRORS = (ErrorCode.OFFSET_OUT_OF_RANGE, ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, ErrorCode.UNKNOWN_PRODUCER_ID)
"""After these errors, a partition only has to continue at its log end."""

# A reason why a topic is not copied:
CREATED_AGAIN = (
    "it is a mirror of another cluster, or was created again in Kafka. fix: if the topic here is not needed, delete it"
    " and start again"
)

log = logging.getLogger(__name__)


class Copies:
    """Copies the records of all mirrored partitions."""

    def __init__(
        self,
        source: Source,
        reject: Callable[[str, str], object],
        on_taken: Callable[[str], object],
        on_copied: Callable[[int], object],
    ) -> None:
        """Begin without partitions.

        `reject` is called with a topic that cannot be copied, and the reason. `on_taken` is called with a topic that
        another mirror copies now. `on_copied` is called with the number of records that were just copied.
        """
        self._source = source
        self._reject = reject
        self._on_taken = on_taken
        self._on_copied = on_copied
        self._copies: dict[TopicPartition, PartitionCopy] = {}
        self._partitions_by_topic: dict[str, set[TopicPartition]] = {}
        self.suspended: set[TopicPartition] = set()
        """Partitions that wait, after an error or at the beginning."""
        self._needs_reassign = False  # whether the source must read other partitions, or from other positions on
        self._next_resume_s = 0.0
        self._log = RateLimitedLog(log)

    @property
    def positions(self) -> dict[TopicPartition, int]:
        """The next offset of each partition."""
        return {partition: copy.position for partition, copy in self._copies.items()}

    @property
    def topics(self) -> list[str]:
        """The topics of all copies."""
        return sorted(self._partitions_by_topic)

    def __contains__(self, partition: TopicPartition) -> bool:
        return partition in self._copies

    def add(self, copy: PartitionCopy) -> None:
        """Begin to copy a partition.

        It starts as suspended, that is, not read. The next `advance` fences other mirrors of it, and begins to read it.
        """
        partition = copy.topic_partition
        self._copies[partition] = copy
        self._partitions_by_topic.setdefault(partition.topic, set()).add(partition)
        self.suspend(partition)
        self._next_resume_s = 0.0  # so the next `advance` resumes it at once

    def forget(self, topic: str) -> None:
        """Stop copying all partitions of a topic."""
        for partition in self._partitions_by_topic.pop(topic, ()):
            del self._copies[partition]
            self.suspended.discard(partition)
            self._needs_reassign = True

    def suspend(self, partition: TopicPartition) -> None:
        """Stop reading a partition for now. Within `RESUME_S`, `advance` resumes it at its log end in RedBroker."""
        self.suspended.add(partition)
        self._needs_reassign = True

    async def advance(self) -> None:
        """Wait a moment for records from Kafka, and store them. First resume suspended partitions, if it is time."""
        if self.suspended and time.monotonic() >= self._next_resume_s:
            try:
                await self._resume_suspended()
            finally:
                self._next_resume_s = time.monotonic() + RESUME_S
        if self._needs_reassign:
            await self._reassign()
        records, ends, errors = await self._source.read()
        for partition, error in errors.items():
            self._handle_error(partition, error)
        await self._check_topic_ids({partition.topic for partition in records})
        stores = [
            self._store(self._copies[partition], records.get(partition, ()), ends.get(partition, 0))
            for partition in {*records, *ends}
            if partition in self._copies and partition not in self.suspended
        ]
        await asyncio.gather(*stores)

    async def _reassign(self) -> None:
        """Let the source read exactly the partitions that are not suspended, from their positions on."""
        self._needs_reassign = False  # before the await, because it can become True again meanwhile
        positions = {
            partition: offset for partition, offset in self.positions.items() if partition not in self.suspended
        }
        try:
            await self._source.read_from(positions)
        except KafkaError:
            self._needs_reassign = True
            raise

    async def _check_topic_ids(self, topics: set[str]) -> None:
        """Stop copying those of these topics that were deleted and created again in Kafka, which changes their id.

        This is called between reading and storing records, so that no record of the new topic gets into the old copy.
        """
        kafka_ids = await self._source.load_topic_ids(topics)
        # The loop below can forget topics, so collect the copies first.
        copies = [
            self._copies[partition] for name in kafka_ids for partition in self._partitions_by_topic.get(name, ())
        ]
        for copy in copies:
            partition = copy.topic_partition
            kafka_id = kafka_ids[partition.topic]
            if isinstance(kafka_id, KafkaError):
                self._handle_error(partition, kafka_id)
            elif kafka_id != copy.mirrored_id:
                self._reject(partition.topic, CREATED_AGAIN)

    async def _resume_suspended(self) -> None:
        """Try to resume all partitions that are not read at the moment, because they are new or have had an error.

        Each one is first claimed, which fences other mirrors, and then continues at its log end in RedBroker.
        """
        for chunk in split_into_chunks(sorted(self.suspended), PARTITIONS_AT_ONCE):
            results = await asyncio.gather(*map(self._claim, chunk))
            claimed = {copy.topic_partition: copy for copy in results if copy is not None}
            # Load Kafka's offsets only after the claims. Until then, another mirror could copy records beyond them,
            # and it would look as if Kafka had lost records.
            starts = await self._source.load_start_offsets(claimed)
            ends = await self._source.load_end_offsets(claimed)
            resumptions = [
                self._resume(copy, starts.get(partition), ends.get(partition)) for partition, copy in claimed.items()
            ]
            await asyncio.gather(*resumptions)

    async def _claim(self, partition: TopicPartition) -> PartitionCopy | None:
        """Fence other mirrors of a partition, and return its `PartitionCopy`.

        Return None if that fails, or if the topic of the partition is no longer copied.
        """
        copy = self._copies.get(partition)
        if copy is None:
            return None
        try:
            await copy.claim()
        except KafkaError as error:
            self._handle_error(partition, error)
            return None
        return copy

    async def _resume(self, copy: PartitionCopy, kafka_start: int | None, kafka_end: int | None) -> None:
        """Let a suspended partition be read again, after comparing the copy's next offset with the log in Kafka.

        If Kafka's log starts later, the missing offsets are filled with markers. If it ends earlier, Kafka has lost
        records, and the topic is no longer copied. If its offsets are unknown (None), the partition stays suspended.
        """
        partition = copy.topic_partition
        if kafka_start is None or kafka_end is None:
            self._log.add(partition.topic, logging.WARNING, "%s waits: it has no leader in Kafka.", partition)
            return
        if copy.position > kafka_end:
            self._reject(
                partition.topic,
                f"{partition} ends at offset {kafka_end} in Kafka and at {copy.position} here, so Kafka has lost"
                " records. fix: delete the topic here, and start again",
            )
            return
        if 0 < copy.position < kafka_start:  # at position 0 the copy has not begun, so it has missed nothing
            log.warning("%s: Kafka deleted records before offset %d that were not copied.", partition, kafka_start)
        try:
            await copy.store(records=(), end=kafka_start)
        except KafkaError as error:
            self._handle_error(partition, error)
        else:
            self.suspended.discard(partition)
            self._needs_reassign = True

    async def _store(self, copy: PartitionCopy, records: Sequence[Record], end: int) -> None:
        """Append records to a partition, and fill its log up to the offset `end`. An error suspends the partition."""
        try:
            await copy.store(records, end)
            self._on_copied(len(records))
        except KafkaError as error:
            self._handle_error(copy.topic_partition, error)

    def _handle_error(self, partition: TopicPartition, error: KafkaError) -> None:
        """Suspend a partition after an error, so that it is tried again later.

        If another mirror has taken the partition over, or no retry can help, stop copying its whole topic.
        """
        if partition not in self._copies:
            return
        self.suspend(partition)
        if error.code in ROUTINE_ERRORS:
            return
        if error.code is ErrorCode.INVALID_PRODUCER_EPOCH:
            self._on_taken(partition.topic)
        elif error.retriable:
            self._log.add(error.code, logging.WARNING, "%s waits: %s", partition, error.message)
        else:
            self._reject(partition.topic, error.message.rstrip("."))
