"""Reads the records of a topic, without a group."""

import asyncio
import logging
import time
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.counts import count_records_between
from redbroker.admin.records.payload import Payload
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.units import AtMost
from redbroker.client.consumer.aborted import hide_aborted
from redbroker.client.types import ConsumerRecord
from redbroker.engine.log.log import Read, ReadResult
from redbroker.wire.records import Record, read_header

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.log.log import Bounds, StoredBatch
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.records import BatchHeader

log = logging.getLogger(__name__)

READ_BYTES = 1 << 20
"""Maximum bytes of one read over all partitions, so that decoding does not block the event loop for long."""
WAIT_S = 30.0
"""Maximum wait for new records before the next read. Normally an append ends the wait."""
RETRY_S = 0.1


async def wait_for_log_ends(
    cluster: Cluster, topic: Topic, partitions: Iterable[int], wait_s: float
) -> tuple[dict[int, int], int]:
    """Take the log end offset of each partition, and wait up to `wait_s` until all records before it can be read.

    Return these offsets, and the number of records before them that still cannot be read. Consumers read only up to the
    high watermark. Under load, it reaches the log end offset a moment later.
    """
    partitions = list(partitions)

    async def load_bounds() -> list[Bounds]:
        return [value_or_raise(result) for result in await cluster.load_bounds(topic, partitions)]

    all_bounds = await load_bounds()
    ends = {partition: bounds.log_end_offset for partition, bounds in zip(partitions, all_bounds, strict=True)}
    deadline_s = time.monotonic() + wait_s
    while True:
        starts = {
            partition: bounds.high_watermark
            for partition, bounds in zip(partitions, all_bounds, strict=True)
            if bounds.high_watermark < ends[partition]
        }
        if not starts:
            return ends, 0
        if time.monotonic() > deadline_s:
            counts = await count_records_between(cluster, topic, starts, ends)
            return ends, sum(counts.values()) or AtMost(1)  # a marker alone also keeps a reader from the end
        await asyncio.sleep(RETRY_S)
        all_bounds = await load_bounds()


class FetchedBatch(NamedTuple):
    """A stored batch that a `Reader` has read. Its records before the offset `start` are skipped."""

    partition: int
    start: int
    stored: StoredBatch
    header: BatchHeader


class Reader:
    """Reads partitions of a topic from the offsets `starts` to the offsets `ends`; without `ends` it never stops.

    It returns only records that a read_committed consumer would receive. With `ends`, it stops before the first open
    transaction. While it reads, it changes the dicts `starts` and `ends` that were passed to it.
    """

    def __init__(
        self, cluster: Cluster, topic: Topic, starts: dict[int, int], ends: dict[int, int] | None = None
    ) -> None:
        self.cluster = cluster
        self.topic = topic
        self.next_offsets = starts
        self.ends = ends
        self.bytes_max = cluster.decompressed_bytes_max
        self.timeout_s = cluster.settings.storage_timeout_ms / 1_000
        self.unstable_count = 0  # records before `ends` that are not read, because a transaction before them is open
        self.failed_since_s: dict[int, float] = {}  # partition -> time of its first failed read in a row
        self._backoff = Backoff(RETRY_S)

    @property
    def is_done(self) -> bool:
        """Whether everything before `ends` has been read."""
        if self.ends is None:
            return False
        return all(self.next_offsets[partition] >= end for partition, end in self.ends.items())

    async def read_records(self) -> list[tuple[int, Record]]:
        """Read the next batches, and return all their records as (partition, record)."""
        batches = await self.read_batches()
        return [(batch.partition, record) for batch in batches for record in self.decode_records(batch)]

    async def read_batches(self) -> list[FetchedBatch]:
        """Read the next batches, about `READ_BYTES` in all, and move past them. The result can be empty.

        Without `ends`, this waits for new records if there are none; the next call returns them. A retriable error of a
        partition is only raised when it has lasted for `timeout_s`.
        """
        reads = [
            Read(self.topic, partition, offset, READ_BYTES, committed=True)
            for partition, offset in self.next_offsets.items()
            if self.ends is None or offset < self.ends[partition]
        ]
        results = await self.cluster.read(reads, max_bytes=READ_BYTES)
        successful_reads: list[tuple[Read, ReadResult]] = []
        batches: list[FetchedBatch] = []
        for read, result in zip(reads, results, strict=True):
            partition = read.partition
            if isinstance(result, ReadResult):
                successful_reads.append((read, result))
                # A result without batches before the end means that they have not arrived from the bucket yet. That
                # does not end a series of failures.
                if result.batches or read.offset >= result.last_stable_offset:
                    self.failed_since_s.pop(partition, None)
                batches += self._take_batches(partition, result)
                self._stop_at_open_transaction(partition, result)
            elif result.code == ErrorCode.OFFSET_OUT_OF_RANGE:  # retention deleted these records meanwhile
                [bounds] = await self.cluster.load_bounds(self.topic, [partition])
                self.next_offsets[partition] = value_or_raise(bounds).log_start_offset
            elif not result.retriable or self._track_failure_s(partition) > self.timeout_s:
                raise result
        # The first partition gets most of the bytes, so move it to the end: the next read starts with another one.
        first_partition = next(iter(self.next_offsets))
        self.next_offsets[first_partition] = self.next_offsets.pop(first_partition)
        if batches:
            return batches
        if self.ends is None and len(successful_reads) == len(reads):
            await self.cluster.wait(successful_reads, WAIT_S)
        elif self.failed_since_s:
            await self._backoff.sleep()
        return []

    def _take_batches(self, partition: int, result: ReadResult) -> list[FetchedBatch]:
        """Move the partition's next offset past the batches of a result, and return those with records to deliver.

        Transaction markers, aborted batches, and batches that begin after the end offset are left out.
        """
        stored_batches = hide_aborted(result.batches, result.aborted) if result.aborted else result.batches
        batches = []
        for stored in stored_batches:
            if self.ends is not None and stored.base_offset >= self.ends[partition]:
                self.next_offsets[partition] = self.ends[partition]
                break
            header = read_header(stored.batch)
            start = self.next_offsets[partition]
            if header.count and not header.control:
                batches.append(FetchedBatch(partition, start, stored, header))
            offset_after_batch = stored.base_offset + header.last_offset_delta + 1
            self.next_offsets[partition] = max(start, offset_after_batch)
        return batches

    def _stop_at_open_transaction(self, partition: int, result: ReadResult) -> None:
        """If a partition has reached an open transaction, make this its end, and count the records that stay unread.

        A reader without `ends` waits for the end of the transaction instead.
        """
        next_offset = self.next_offsets[partition]
        if self.ends is not None and result.last_stable_offset <= next_offset < result.high_watermark:
            old_end = min(self.ends[partition], result.high_watermark)
            self.unstable_count += AtMost(max(0, old_end - next_offset))
            self.ends[partition] = next_offset

    def decode_records(self, batch: FetchedBatch) -> Iterator[Record]:
        """Yield the records of a batch from its `start` to the end offset of its partition.

        A batch that cannot be decoded is skipped with a warning, so that later records can be read.
        """
        end = None if self.ends is None else self.ends[batch.partition]
        try:
            payload = Payload.decompress(batch.stored, self.bytes_max)
            for record in payload.decode_from(batch.start):
                if end is not None and record.offset >= end:
                    break
                yield record
        except (KafkaError, MemoryError) as error:
            first_offset = batch.stored.base_offset
            last_offset = first_offset + batch.header.last_offset_delta
            location = f"{self.topic.name}:{batch.partition}, offsets {first_offset} to {last_offset}"
            log.warning("skipped %s: %s", location, str(error) or "there is not enough memory")

    def _track_failure_s(self, partition: int) -> float:
        """Note that a read of a partition has failed, and return for how many seconds all its reads have failed."""
        now_s = time.monotonic()
        return now_s - self.failed_since_s.setdefault(partition, now_s)


def to_consumer_record(topic: str, partition: int, record: Record) -> ConsumerRecord:
    """Return a stored record as a handler gets it before the decoding."""
    return ConsumerRecord(
        topic=topic,
        partition=partition,
        offset=record.offset,
        timestamp_ms=record.timestamp,
        key=record.key,
        value=record.value,
        headers=record.headers,
    )
