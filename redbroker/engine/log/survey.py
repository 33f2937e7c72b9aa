"""Reads the state of many logs for one report, each at most once, however many parts of the report need it.

`Log.bounds` runs a script of three commands for each partition, which also repairs: it opens a missing log, begins the
leader epoch after a failover, and lets replicas confirm the end. A survey reads the stored state with one command, and
calls `Log.bounds` only if that state is missing, is not confirmed, or lacks records that were seen before.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import recognise_retry_topics
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.health.status import AT_ONCE, PartitionStatus

if TYPE_CHECKING:
    from redbroker.engine.health.status import ClusterStatus
    from redbroker.engine.log.log import Log
    from redbroker.engine.metadata.topic import Topic

UNWRITTEN = PartitionStatus(log_start_offset=0, log_end_offset=0, epoch=0, nbytes=0, batches=0, newest_ms=-1)
"""The status of a partition that was not read, because it never had a record. Its leader epoch is not known."""


class Extent(NamedTuple):
    """The offsets that consumers can read in a log, and its stored leader epoch; 0 for one that is `UNWRITTEN`."""

    log_start_offset: int
    high_watermark: int
    leader_epoch: int


class Reached(NamedTuple):
    """An offset and a leader epoch that a log is known to have reached, as by a commit."""

    offset: int = 0
    epoch: int = 0


class LogSurvey:
    """What one report has read of the logs. Create a new one for each report, because nothing in it expires."""

    def __init__(self, log: Log, status: ClusterStatus) -> None:
        self._log = log
        self._status = status
        self._statuses: dict[tuple[Topic, int], PartitionStatus | KafkaError | None] = {}
        self.retry_topics: set[str] = set()
        """The names of the retry topics, after `skip_unwritten_retries`."""
        self.has_extents = False
        """Whether `load_extents` has shown logs to the loss watch."""

    async def skip_unwritten_retries(
        self, topics: Mapping[str, Topic], groups: Iterable[str], process_count: int = 1
    ) -> None:
        """Find the partitions of retry topics that need no read. Call it first, in a report about all `topics`.

        `process_count` is the number of processes that each report a part of them.

        Those that never had a record get the status `UNWRITTEN`. `read_count` lets the search decide whether it costs
        less than reading them all.
        """
        self.retry_topics = recognise_retry_topics(topics, groups)
        retry_topics = [topics[name] for name in self.retry_topics if not topics[name].tiered]
        read_count = sum(topic.partitions for topic in retry_topics) // process_count
        unwritten = await self._status.find_unwritten_retries(read_count)
        for topic in retry_topics:
            for index in range(1, topic.partitions):  # the metrics need the leader epoch of partition 0
                if TopicPartition(topic.name, index) in unwritten:
                    self._statuses[topic, index] = UNWRITTEN

    async def load_statuses(self, partitions: Sequence[tuple[Topic, int]]) -> list[PartitionStatus | None]:
        """Return the status of each partition, or None if it cannot be read."""
        await self._read_missing(partitions)
        statuses = [self._statuses[partition] for partition in partitions]
        return [None if isinstance(status, KafkaError) else status for status in statuses]

    async def load_extents(
        self, partitions: Mapping[tuple[Topic, int], Reached]
    ) -> dict[tuple[Topic, int], Extent | KafkaError]:
        """Return the readable offsets and the leader epoch of each log. It does not wait for a master that hangs.

        Each partition comes with the offset and epoch that it is known to have reached. Usually its stored status is
        enough. If that is missing, unconfirmed or behind what is known, the costlier `Log.bounds` is asked, which also
        repairs the log. The loss watch compares the ends with earlier ones, to notice lost records.
        """
        extents: dict[tuple[Topic, int], Extent | KafkaError] = {}
        for chunk in split_into_chunks(list(partitions), AT_ONCE):
            await self._read_missing(chunk)
            doubtful = []
            for partition in chunk:
                status = self._statuses[partition]
                if isinstance(status, KafkaError) and status.retriable:
                    extents[partition] = status
                elif isinstance(status, PartitionStatus) and self._is_settled(partition, status, partitions[partition]):
                    extents[partition] = Extent(status.log_start_offset, status.log_end_offset, status.epoch)
                    self._note_end(partition, status)
                else:
                    doubtful.append(partition)
            for partition, bounds in zip(doubtful, await self._log.bounds(doubtful, fail_fast=True), strict=True):
                if isinstance(bounds, KafkaError):
                    extents[partition] = bounds
                else:
                    extents[partition] = Extent(bounds.log_start_offset, bounds.high_watermark, bounds.leader_epoch)
            await asyncio.sleep(0)  # let requests run, also if nothing had to be read
        self.has_extents = True
        return extents

    async def _read_missing(self, partitions: Iterable[tuple[Topic, int]]) -> None:
        missing = [partition for partition in partitions if partition not in self._statuses]
        statuses = await self._status.try_partitions(missing, fail_fast=True)
        self._statuses.update(zip(missing, statuses, strict=True))

    def _is_settled(self, partition: tuple[Topic, int], status: PartitionStatus, reached: Reached) -> bool:
        """Return whether the whole log is confirmed, and has all that the caller and this process have seen of it."""
        known = self._log.partitions.get(*partition)
        if not status.is_confirmed or status.log_end_offset < max(reached.offset, known.seen_end):
            return False
        return status is UNWRITTEN or status.epoch >= max(reached.epoch, known.seen_epoch)

    def _note_end(self, partition: tuple[Topic, int], status: PartitionStatus) -> None:
        if status is not UNWRITTEN:
            known = self._log.partitions.get(*partition)
            self._log.loss_watch.note_end(known, status.epoch, status.log_start_offset, status.log_end_offset)
