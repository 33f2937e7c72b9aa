"""The reads of one consumer of the SDK, directly from Redis.

A consumer that has read everything waits for a notification, and then reads. For a small batch, that read is not
needed: append.lua publishes the batch behind the notification.

    read ── no records ─► wait ─► notification ─► read ── XRANGE
                                  └─ and the batch: the consumer takes it, and the same wait continues

Pub/sub can lose messages, so a published batch is only a shortcut. It is used if it directly continues the consumer's
last read, in the same topic and leader epoch. In all other cases, Redis is asked.
"""

from collections.abc import Callable, Sequence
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
        self,
        reads: Sequence[tuple[Read, ReadResult]],
        missing_bytes: int,
        timeout_s: float,
        *,
        take: Callable[[int], int | None],
    ) -> Sequence[int]: ...
    def read_published(self, read: Read, last_result: ReadResult) -> ReadResult | None: ...


class LogFetches:
    """Implements `Fetches` of `engine/interface.py`."""

    def __init__(self, log: FollowedLog) -> None:
        self._log = log

    async def read(self, reads: Sequence[Read], max_bytes: int) -> Sequence[ReadResult | KafkaError]:
        """Return the records that are available now, without waiting for new ones or for the bucket."""
        return await self._log.read(reads, max_bytes=max_bytes, allow_cached=True, allow_arriving=True)

    async def wait(
        self, reads: Sequence[tuple[Read, Any]], timeout_s: float, take: Callable[[int, ReadResult], bool]
    ) -> None:
        """Wait until one of these reads may have new records that `take` has not got, at most `timeout_s`."""
        next_reads = dict(enumerate(reads))

        def take_published(index: int) -> int | None:
            if index not in next_reads:  # it has ended the wait, and the same batch may be announced again
                return None
            read, last_result = next_reads.pop(index)
            result = self._log.read_published(read, last_result)
            if result is None or not take(index, result):
                return None
            next_reads[index] = read._replace(offset=result.high_watermark), result
            return result.written

        await self._log.wait(reads, missing_bytes=1, timeout_s=timeout_s, take=take_published)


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
