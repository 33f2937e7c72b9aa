"""Reads the records of a topic, without a group."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.client.consumer.aborted import hide_aborted
from redbroker.engine.log.log import Read, ReadResult
from redbroker.operations.records.payload import Payload
from redbroker.wire.records import Record, read_header

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.log.log import StoredBatch
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.records import BatchHeader

log = logging.getLogger(logger_name(__name__))

READ_BYTES = 1 << 20
"""Maximum bytes of one read over all partitions, so that decoding does not block the event loop for long."""


WAIT_S = 30.0
"""Maximum wait for new records before the next read. Normally an append ends the wait."""


RETRY_S = 0.1


async def log_ends(
    cluster: Cluster, topic: Topic, partitions: Iterable[int], wait_s: float
) -> tuple[dict[int, int], int]:
    """The log end offset of each partition now, and how many records before it stay unreadable for `wait_s` seconds.

    Consumers read only up to the high watermark. Under load, it reaches the log end offset a moment later.
    """
    wanted = list(partitions)
    bounds = [raised(bound) for bound in await cluster.bounds(topic, wanted)]
    ends = [bound.log_end_offset for bound in bounds]
    deadline_s = time.monotonic() + wait_s
    while hidden := sum(max(0, end - bound.high_watermark) for end, bound in zip(ends, bounds, strict=True)):
        if time.monotonic() > deadline_s:
            break
        await asyncio.sleep(RETRY_S)
        bounds = [raised(bound) for bound in await cluster.bounds(topic, wanted)]
    return dict(zip(wanted, ends, strict=True)), hidden


class Found(NamedTuple):
    """A stored batch; its records before offset `start` are skipped."""

    partition: int
    start: int
    stored: StoredBatch
    header: BatchHeader


class Reader:
    """Reads partitions of a topic from the offsets `starts` to the offsets `ends`; without `ends` it never stops.

    It returns the records of committed transactions. With `ends`, it stops before the first open one.
    """

    def __init__(
        self, cluster: Cluster, topic: Topic, starts: dict[int, int], ends: dict[int, int] | None = None
    ) -> None:
        self.cluster = cluster
        self.topic = topic
        self.next = starts
        self.ends = ends
        self.bytes_max = cluster.settings.frame_bytes_max
        self.timeout_s = cluster.settings.storage_timeout_ms / 1_000
        self.unstable = 0  # records that follow the beginning of an open transaction
        self.failed_since_s: dict[int, float] = {}  # partition -> time of its first failed read in a row

    @property
    def done(self) -> bool:
        """Whether everything before `ends` has been read."""
        return self.ends is not None and all(self.next[index] >= end for index, end in self.ends.items())

    async def more(self) -> list[tuple[int, Record]]:
        """The records of the next batches as (partition, record)."""
        return [(found.partition, record) for found in await self.batches() for record in self.records(found)]

    async def batches(self) -> list[Found]:
        """The next batches, about READ_BYTES. Without `ends`, waits for new records if there are none."""
        wanted = [index for index in self.next if self.ends is None or self.next[index] < self.ends[index]]
        reads = [Read(self.topic, index, self.next[index], READ_BYTES, committed=True) for index in wanted]
        read_now: list[tuple[Read, ReadResult]] = []
        found: list[Found] = []
        for read, result in zip(reads, await self.cluster.read(reads, max_bytes=READ_BYTES), strict=True):
            index = read.partition
            if isinstance(result, ReadResult):
                read_now.append((read, result))
                if result.batches or read.offset >= result.last_stable_offset:  # otherwise the bucket is asked again
                    self.failed_since_s.pop(index, None)
                batches = hide_aborted(result.batches, result.aborted) if result.aborted else result.batches
                for stored in batches:
                    if self.ends is not None and stored.base_offset >= self.ends[index]:
                        self.next[index] = self.ends[index]
                        break
                    header = read_header(stored.batch)
                    if header.count and not header.control:
                        found.append(Found(index, self.next[index], stored, header))
                    self.next[index] = max(self.next[index], stored.base_offset + header.last_offset_delta + 1)
                if self.ends is not None and result.last_stable_offset <= self.next[index] < result.high_watermark:
                    self.unstable += max(0, min(self.ends[index], result.high_watermark) - self.next[index])
                    self.ends[index] = self.next[index]
            elif result.code == ErrorCode.OFFSET_OUT_OF_RANGE:  # retention deleted these records meanwhile
                (bound,) = await self.cluster.bounds(self.topic, [index])
                self.next[index] = raised(bound).log_start_offset
            elif not result.retriable or self._failed_for_s(index) > self.timeout_s:
                raise result
        # The first partition gets most of the bytes: start with another one next time.
        first = next(iter(self.next))
        self.next[first] = self.next.pop(first)
        if not found and self.ends is None and len(read_now) == len(reads):
            await self.cluster.wait(read_now, WAIT_S)
        elif not found and self.failed_since_s:
            await asyncio.sleep(RETRY_S)
        return found

    def records(self, found: Found) -> Iterator[Record]:
        """The records of a batch from `start` to the end offset.

        A batch that cannot be decoded is skipped with a warning, so that later records can be read.
        """
        first = found.stored.base_offset
        end = None if self.ends is None else self.ends[found.partition]
        try:
            for record in Payload.of(found.stored, self.bytes_max).since(found.start):
                if end is not None and record.offset >= end:
                    break
                yield record
        except (KafkaError, MemoryError) as error:
            place = f"{self.topic.name}:{found.partition}, offsets {first} to {first + found.header.last_offset_delta}"
            log.warning("skipped %s: %s", place, str(error) or "there is not enough memory")

    def _failed_for_s(self, partition: int) -> float:
        now_s = time.monotonic()
        return now_s - self.failed_since_s.setdefault(partition, now_s)
