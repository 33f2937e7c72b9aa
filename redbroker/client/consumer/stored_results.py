"""Remembers where the transactions of a member have stored their results, and finds out if those are still committed.

A result that is in the log need not be committed: a loss can take the marker after it, and its transaction is aborted.
"""

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.client.consumer.aborted import hide_aborted
from redbroker.client.consumer.commit_reach import CommitReach, measure_reach
from redbroker.engine.log.reading import Read, ReadResult
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.base.types import TopicPartition
    from redbroker.client.types import OffsetAndMetadata
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.rules.producer_epoch import ProducerEpoch

READ_ATTEMPTS = 10
POLL_S = 0.2
"""The delay before a result is read again that an open transaction hides."""
READ_BYTES = 1
"""A read returns its first batch even if that is larger."""


class LastResult(NamedTuple):
    """Where the results of a transaction end in one partition, and the commit that was made with them.

    `producer` identifies the transaction. After a loss, other records can have the offsets of its results.
    """

    end_offset: int
    commit: CommitReach
    producer: ProducerEpoch


class StoredResults:
    """The last result of each partition that a member reads, in each partition that it writes.

    A log loses only its end. So if the last result is committed, the earlier ones are, too.
    """

    def __init__(self) -> None:
        self._by_source: dict[TopicPartition, dict[tuple[UUID, int], LastResult]] = {}
        self._start_commits: dict[TopicPartition, CommitReach] = {}

    def note(
        self,
        offsets: Mapping[TopicPartition, OffsetAndMetadata],
        end_offsets: Mapping[tuple[UUID, int], int],
        producer: ProducerEpoch,
    ) -> None:
        """Remember a committed transaction: its offsets, and where its results end, by topic id and partition."""
        for source, commit in offsets.items():
            last_results = self._by_source.setdefault(source, {})
            reach = measure_reach(commit.offset, commit.metadata)
            for target, end_offset in end_offsets.items():
                last_results[target] = LastResult(end_offset, reach, producer)

    def begin(self, source: TopicPartition, start: CommitReach) -> None:
        """Note that a newly assigned partition begins at this commit. The results before it are unknown."""
        self._by_source.pop(source, None)
        self._start_commits[source] = start

    async def check_committed(self, engine: ClientEngine, source: TopicPartition, stored: CommitReach) -> bool | None:
        """Return whether the results of all commits of `source` after `stored` are committed for certain.

        Results are the records that those transactions have sent. A log loses only its end, so only the last one in
        each partition is read. Return None if a server does not respond.
        """
        start = self._start_commits.get(source)
        if start is not None and stored.is_behind(start):  # results from before the assignment are unknown
            return False
        for (topic_id, partition), last_result in list(self._by_source.get(source, {}).items()):
            topic = engine.topics.by_id(topic_id)  # None if it was deleted, with its results
            if topic is None or not stored.is_behind(last_result.commit):
                continue
            read = Read(topic, partition, last_result.end_offset - 1, READ_BYTES, committed=True)
            is_committed = await _check_result(engine, read, last_result.producer)
            if not is_committed:
                return is_committed
        return True


async def _check_result(engine: ClientEngine, read: Read, producer: ProducerEpoch) -> bool | None:
    """Return whether the record at `read.offset` is a committed one of `producer`; None after a temporary error.

    The result is False if the record cannot be read, or if an open transaction still hides it after some attempts.
    """
    for _ in range(READ_ATTEMPTS):
        [result] = await engine.log.read([read], max_bytes=READ_BYTES)
        if isinstance(result, KafkaError):
            return None if result.retriable else False
        if result.batches:
            return _begins_with_result(result, producer)
        if result.high_watermark <= read.offset:  # the log has lost it
            return False
        await asyncio.sleep(POLL_S)
    return False


def _begins_with_result(result: ReadResult, producer: ProducerEpoch) -> bool:
    """Return whether the first batch of a read has records of `producer`, and their transaction is not aborted."""
    stored = result.batches[0]
    [visible] = hide_aborted([stored], result.aborted)
    header = read_header(stored.batch)
    is_own = (header.producer_id, header.producer_epoch) == producer
    is_aborted = visible != stored  # `hide_aborted` has removed its records
    return is_own and not header.control and not is_aborted
