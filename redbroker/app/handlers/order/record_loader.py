"""Reads records again that have waited without their value, and those that an erasure may have removed."""

import logging
from collections import deque
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.app.handlers.order.item import LEFT_IN_LOG
from redbroker.base.troubles import SKIPPED_S, Line, Owner, TroubleKey
from redbroker.base.types import TopicPartition, format_record_position
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.errors import BrokenBatchError
from redbroker.client.types import ConsumerRecord

if TYPE_CHECKING:
    from redbroker.client.connection import Connection

log = logging.getLogger(__name__)

CHUNK_BYTES = 256 * 1024
CHUNKS_MAX = 8
"""So many are kept for each partition, because its keys continue at different offsets."""
DELETED = "%s was deleted while it waited, so group %r has not handled it. Fix: raise the retention of the topic."


class Chunk(NamedTuple):
    """All records that a partition has at `offsets`."""

    offsets: range
    records: dict[int, ConsumerRecord]
    log_start_offset: int
    read_end: int
    """The offset that the read has reached. After a failover, the log can end before `offsets`, or seem to."""


class RecordLoader:
    """Reads the records of one subscription again whose values `Item.wait_in_log` has dropped."""

    def __init__(self, connection: Connection, owner: Owner) -> None:
        self._connection = connection
        self._owner = owner
        self._chunks: dict[TopicPartition, deque[Chunk]] = {}
        self.distrusted_ends: dict[TopicPartition, int] = {}
        """The records before these offsets were read before an erasure."""

    async def load(self, records: list[ConsumerRecord]) -> list[ConsumerRecord]:
        """Return these records with the values that were dropped to save memory. Waits while Redis is away.

        Records that the log no longer has are left out. Headers that a record has kept are newer than the stored ones.
        """
        loaded = []
        for record in records:
            if await self.is_erased(record):
                continue
            if record.value is not LEFT_IN_LOG:
                loaded.append(record)
                continue
            chunk = await self._load_chunk(record)
            if stored := _find(chunk, record):
                loaded.append(record._replace(value=stored.value, headers=record.headers or stored.headers))
            elif record.offset < chunk.log_start_offset:  # a gap within the log is no loss
                self._report_missing(record)
        return loaded

    def distrust(self, ends: Mapping[TopicPartition, int]) -> None:
        """Look up the records before these offsets in the log from now on, because there has been an erasure."""
        self.distrusted_ends |= ends
        self._chunks = {}

    def is_distrusted(self, record: ConsumerRecord) -> bool:
        """Return whether a record was read before an erasure. A broken batch cannot be read again."""
        end_offset = self.distrusted_ends.get(TopicPartition(record.topic, record.partition), 0)
        return record.offset < end_offset and not isinstance(record.value, BrokenBatchError)

    async def is_erased(self, record: ConsumerRecord) -> bool:
        """Return whether a record was read before an erasure, and the log has a gap at its offset now.

        A record that retention or a failover has taken from the log is not erased, so it is still handled.
        """
        if not self.is_distrusted(record):
            return False
        chunk = await self._load_chunk(record)
        return chunk.log_start_offset <= record.offset < chunk.read_end and record.offset not in chunk.records

    def keep_only(self, partitions: Iterable[TopicPartition]) -> None:
        """Free what was read of all other partitions."""
        for partition in self._chunks.keys() - set(partitions):
            del self._chunks[partition]

    async def _load_chunk(self, record: ConsumerRecord) -> Chunk:
        """Return a chunk that covers the offset of a record: one that was read earlier, or a new one."""
        partition = TopicPartition(record.topic, record.partition)
        chunks = self._chunks.setdefault(partition, deque(maxlen=CHUNKS_MAX))
        chunk = next((chunk for chunk in chunks if record.offset in chunk.offsets), None)
        if chunk is None:
            chunk = await self._read(partition, record.offset)
            chunks.appendleft(chunk)
        return chunk

    async def _read(self, partition: TopicPartition, offset: int) -> Chunk:
        """Read about `CHUNK_BYTES` of records from `offset` on. The chunk covers that offset, even if it is gone."""
        consumer = Consumer(
            storage=self._connection,
            auto_offset_reset="earliest",
            isolation_level="read_uncommitted",  # the subscription has chosen the records already
            max_partition_fetch_bytes=CHUNK_BYTES,
        )
        async with consumer:
            consumer.assign([partition])
            await consumer.seek(partition, offset)
            records = await consumer.getchunk()
            while not (records or consumer.at_end(partition)):
                records = await consumer.getchunk()
            read_end = consumer.polled_to(partition)
            return Chunk(
                offsets=range(offset, max(read_end, offset + 1)),
                records={record.offset: record for record in records},
                log_start_offset=consumer._partitions[partition].log_start_offset,
                read_end=read_end,
            )

    def _report_missing(self, record: ConsumerRecord) -> None:
        """Warn of a record that is gone, unless its topic is only compacted: there, a newer one has replaced it."""
        topic = self._connection.engine.topics.get(record.topic)
        if topic is None or topic.deleting:  # its cleanup policy includes `delete`
            position = format_record_position(record.topic, record.partition, record.offset)
            self._connection._troubles.note(
                TroubleKey(self._owner, "deleted", record.topic),
                "skipped",
                Line(log, logging.WARNING, DELETED, position, self._owner.group),
                reason=f"{position} was deleted while it waited",
                remedy="Raise the retention of the topic.",
                ends_in_s=SKIPPED_S,
            )


def _find(chunk: Chunk, record: ConsumerRecord) -> ConsumerRecord | None:
    """Return the stored copy of a record, or None if it is gone."""
    stored = chunk.records.get(record.offset)
    # After a failover, another record can have this offset. The subscription notices that, and reads it in order.
    is_same = stored is not None and (stored.key, stored.timestamp_ms) == (record.key, record.timestamp_ms)
    return stored if is_same else None
