"""Notices that a log has lost records that this process has written, although they were acknowledged.

For each partition, it remembers where the process's records end in each leader epoch. If that epoch ends earlier in
the log, a failover or a restart has truncated it (KIP-320). Unlike loss_watch.py, this asks regularly, also with
`kafka://`, and only about the process's own records.

Kafka's response to Produce has no leader epoch. There, records get the epoch that the partition has at the next check.
Until then, a loss shows if the log is too short, or if a later batch gets the offset of an earlier one.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

from redbroker.base.errors import KafkaError

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.engine.log.log import Appended, EpochEnd
    from redbroker.engine.metadata.topic import Topic

log = logging.getLogger(__name__)

CHECK_S = 10.0
PARTITIONS_PER_S = 100
"""A process that has written to very many partitions checks them less often."""
UNKNOWN_EPOCH = -1
EPOCHS_MAX = 100
"""The most epochs of a partition that wait for a check."""


class KnownTopics(Protocol):
    """The part of `ClientTopics` that this module uses."""

    def by_id(self, topic_id: UUID, /) -> Topic | None: ...
    async def reload(self) -> object: ...


class EpochLog(Protocol):
    """The part of `ClientLog` that this module uses."""

    async def epoch_end(
        self, queries: Sequence[tuple[Topic, int, int]], /, *, fail_fast: bool
    ) -> list[EpochEnd | KafkaError]: ...


class WrittenPartition:
    """Where the acknowledged records of this process end in one partition."""

    __slots__ = ("end_by_epoch", "lost_offsets")

    def __init__(self) -> None:
        self.end_by_epoch: dict[int, int] = {}
        self.lost_offsets: range | None = None  # until they are reported

    def note_stored(self, appended: Appended, count: int, earlier_end: int = 0) -> None:
        """Remember a batch of `count` records. `earlier_end` is where a batch ends that the log has before it."""
        ends = self.end_by_epoch
        epoch = appended.leader_epoch
        end = appended.base_offset + count
        if appended.base_offset < 0:  # Kafka does not name the offset of an old duplicate
            return
        if appended.base_offset < earlier_end <= ends.get(UNKNOWN_EPOCH, 0):
            self.lost_offsets = range(appended.base_offset, earlier_end)
            ends[epoch] = end
        elif end > ends.get(epoch, 0):
            ends[epoch] = end
            if len(ends) > EPOCHS_MAX:
                del ends[min(ends)]

    def compare(self, epoch: int, end: int, log_end: EpochEnd) -> None:
        """Note a loss if an epoch ends in the log before `end`, which was its entry when the log was asked."""
        ends = self.end_by_epoch
        if ends.get(epoch, 0) < end:  # `note_stored` has found a loss meanwhile
            return
        if 0 <= log_end.end_offset < end:
            self.lost_offsets = range(log_end.end_offset, end)
        if ends[epoch] == end:  # otherwise more was written meanwhile
            del ends[epoch]
        if log_end.end_offset >= 0:
            # What is left is also in the log of the current epoch, so one entry is enough for all of it.
            kept_end = min(end, log_end.end_offset)
            ends[log_end.leader_epoch] = max(kept_end, ends.get(log_end.leader_epoch, 0))


class LostWrites:
    """Watches the partitions that this process has written to: `engine.lost_writes`.

    counts   by topic: how often a partition has lost such records
    found_s  the time of the event loop at which the last loss was found
    """

    def __init__(self, topics: KnownTopics, log: EpochLog) -> None:
        self._topics = topics
        self._log = log
        self._partitions: dict[tuple[UUID, int], WrittenPartition] = {}
        self._check_lock = asyncio.Lock()
        self.counts = Counter[str]()
        self.found_s = -math.inf

    def of(self, topic: Topic, partition: int) -> WrittenPartition:
        """Return the object in which the writers of a partition note their batches."""
        written = self._partitions.get((topic.id, partition))
        if written is None:
            written = WrittenPartition()
            self._partitions[topic.id, partition] = written
        return written

    async def run(self) -> None:
        """Check all partitions every `CHECK_S`, until cancelled."""
        while True:
            await asyncio.sleep(max(CHECK_S, len(self._partitions) / PARTITIONS_PER_S))
            await self.check()

    async def check(self) -> bool:
        """Log and count each partition that has lost records. Return False if some must be left for the next call."""
        async with self._check_lock:
            try:
                return await self._check_all()
            except KafkaError as error:
                log.debug("The records that were sent will be checked later: %s", error)
                return False

    async def _check_all(self) -> bool:
        """Report the records after the end of each remembered epoch, and return whether all partitions have responded.

        Raises KafkaError.
        """
        topics = self._topics
        queries: list[tuple[Topic, int, int]] = []
        expectations: list[tuple[WrittenPartition, int, int]] = []
        for (topic_id, partition), written in list(self._partitions.items()):
            topic = topics.by_id(topic_id)
            if topic is None:
                del self._partitions[topic_id, partition]
                continue
            for epoch, end in written.end_by_epoch.items():
                queries.append((topic, partition, epoch))
                expectations.append((written, epoch, end))
        results = await self._find_ends(queries)
        for (written, epoch, end), result in zip(expectations, results, strict=True):
            if not isinstance(result, KafkaError):
                written.compare(epoch, end, result)
        if any(written.lost_offsets for written in self._partitions.values()):
            await topics.reload()  # the offsets also begin again if a topic was deleted and created again
        for (topic_id, partition), written in self._partitions.items():
            topic = topics.by_id(topic_id)
            if written.lost_offsets and topic is not None:
                self._report(topic.name, partition, written.lost_offsets)
                written.lost_offsets = None
        return not any(isinstance(result, KafkaError) and result.retriable for result in results)

    async def _find_ends(self, queries: list[tuple[Topic, int, int]]) -> list[EpochEnd | KafkaError]:
        """Return where each (topic, partition, epoch) ends. An unknown epoch stands for the current one."""
        if not queries:
            return []
        results = await self._log.epoch_end(queries, fail_fast=True)
        current_queries = {}
        for index, ((topic, partition, epoch), result) in enumerate(zip(queries, results, strict=True)):
            if epoch == UNKNOWN_EPOCH and not isinstance(result, KafkaError):
                current_queries[index] = (topic, partition, result.leader_epoch)
        if current_queries:
            current_results = await self._log.epoch_end(list(current_queries.values()), fail_fast=True)
            for index, result in zip(current_queries, current_results, strict=True):
                results[index] = result
        return results

    def _report(self, topic: str, partition: int, offsets: range) -> None:
        """Log and count that a partition has lost these offsets."""
        self.counts[topic] += 1
        self.found_s = asyncio.get_running_loop().time()
        log.error(
            "%s:%d has lost records that this process has sent, although they were acknowledged: a failover or a"
            " restart removed the offsets %d to %d. Handlers and streams make their results again if their commits are"
            " lost, too. Fix: send other records again. `redbroker doctor` shows how to prevent such losses.",
            topic,
            partition,
            offsets.start,
            offsets.stop - 1,
        )
