"""The reads of one consumer of the SDK, directly from Redis.

A consumer that has read everything waits for a notification, and then reads. For a small batch, that read is not
needed: append.lua publishes the batch behind the notification.

    read ── no records ─► wait ─► notification ─► read ── XRANGE
                                  └─ and the batch ─► read returns it without a request

Pub/sub can lose messages, so a published batch is only a shortcut. It is used if it directly continues the consumer's
last read, in the same topic and leader epoch. In all other cases, Redis is asked.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Protocol

from redbroker.engine.log.partitions import StoredBatch
from redbroker.engine.log.reading import Read, ReadResult
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.base.errors import KafkaError


class FollowedLog(Protocol):
    """The methods of `Log` that a consumer needs."""

    async def read(
        self, reads: Sequence[Read], *, max_bytes: int, allow_cached: bool, allow_arriving: bool
    ) -> list[ReadResult | KafkaError]: ...
    async def wait(
        self, reads: Sequence[tuple[Read, ReadResult]], missing_bytes: int, timeout_s: float
    ) -> Sequence[int]: ...
    def read_published(self, read: Read, last_result: ReadResult) -> ReadResult | None: ...


class LogFetches:
    """Implements `Fetches` of `engine/interface.py`."""

    def __init__(self, log: FollowedLog) -> None:
        self._log = log
        self._published: dict[tuple[bytes, int, int], ReadResult] = {}
        """The results that the last wait has received, by topic id, partition and offset. The next read takes them."""
        self._quiet: set[tuple[bytes, int]] = set()
        """The topic id and partition of each read for which the last wait has had no notification."""

    async def read(self, reads: Sequence[Read], max_bytes: int) -> Sequence[ReadResult | KafkaError | None]:
        """Return the records that are available now, without waiting for new ones or for the bucket.

        Published batches are not delayed for partitions without a notification. The result of these is then None.
        """
        published_by_index = self._take_published(reads, max_bytes)
        if not published_by_index:
            return await self._log.read(reads, max_bytes=max_bytes, allow_cached=True, allow_arriving=True)
        other_reads = [read for index, read in enumerate(reads) if index not in published_by_index]
        if all((read.topic.hex, read.partition) in self._quiet for read in other_reads):
            return [published_by_index.get(index) for index in range(len(reads))]
        free_bytes = max_bytes - sum(result.nbytes for result in published_by_index.values())
        results = await self._log.read(other_reads, max_bytes=free_bytes, allow_cached=True, allow_arriving=True)
        for index, result in published_by_index.items():  # the indexes ascend
            results.insert(index, result)
        return results

    async def wait(self, reads: Sequence[tuple[Read, Any]], timeout_s: float) -> None:
        """Wait until one of these reads may have new records, at most `timeout_s`."""
        self._quiet = {(read.topic.hex, read.partition) for read, _ in reads}
        for index in await self._log.wait(reads, missing_bytes=1, timeout_s=timeout_s):
            read, last_result = reads[index]
            self._quiet.discard((read.topic.hex, read.partition))
            result = self._log.read_published(read, last_result)
            if result is not None:
                self._published[read.topic.hex, read.partition, read.offset] = result

    def _take_published(self, reads: Sequence[Read], max_bytes: int) -> dict[int, ReadResult]:
        """Return the published results that answer these reads and fit, by the index of their read. Drop the others."""
        published = self._published
        if not published:
            return {}
        self._published = {}
        results = {}
        free_bytes = max_bytes
        for index, read in enumerate(reads):
            result = published.get((read.topic.hex, read.partition, read.offset))
            if result is None or read.leader_epoch not in (-1, result.leader_epoch):  # -1: the client knows no epoch
                continue
            if result.nbytes < free_bytes:
                results[index] = result
                free_bytes -= result.nbytes
        return results


def parse_published(message: bytes, read: Read, last_result: ReadResult) -> ReadResult | None:
    """Return the result of `read` from a message of append.lua, or None unless its batch continues `last_result`."""
    topic_id, epoch, log_start_offset, base_offset, batch = message.split(b" ", 4)
    was_at_end = read.offset == last_result.high_watermark
    is_same_log = topic_id == read.topic.hex and int(epoch) == last_result.leader_epoch
    if not was_at_end or not is_same_log or int(base_offset) != read.offset:
        return None
    next_offset = read.offset + read_header(batch).last_offset_delta + 1
    return ReadResult(
        log_start_offset=int(log_start_offset),
        high_watermark=next_offset,
        leader_epoch=last_result.leader_epoch,
        written=last_result.written + len(batch),
        batches=[StoredBatch(batch, read.offset, next_offset, last_result.leader_epoch)],
        nbytes=len(batch),
        last_stable_offset=next_offset,  # nothing is published while a transaction is open
    )
