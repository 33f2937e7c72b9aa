"""Deletes the records of retry topics that are done.

They have no retention, so that no retry is lost. And if a group loses its offsets, it reads its retry topics from their
beginning. Then they must contain only what is not done.

Finished repairs, in `….retry-0`, stay as long as their originals and dead letters can: nothing else shows a trace that
a record was repaired. The engine deletes them together with the offsets: see `engine/groups/finished_repairs.py`.

With an inbox, finished retries stay, too: a database that goes back needs them again, and the inbox skips the others.
"""

import re
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.app.topics.trimming import delete_before
from redbroker.base.periodic import repeat
from redbroker.base.retry_topics import DEAD_LETTER_RETENTION_MS, RERUN_SUFFIX
from redbroker.base.types import TopicPartition
from redbroker.engine.metadata.topic import HIDDEN_CONFIGS

if TYPE_CHECKING:
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.client.types import OffsetAndMetadata
    from redbroker.engine.interface import ClientEngine


PURGE_S = 30.0


class FinishedRetries:
    """Deletes the retries that one subscription has finished. Each member of the group does it for its partitions."""

    def __init__(self, engine: ClientEngine, consumer: Consumer, subscription: Subscription) -> None:
        self._engine = engine
        self._consumer = consumer
        self._subscription = subscription
        self._deleted_before: dict[TopicPartition, int] = {}
        self._previous_offsets: Mapping[TopicPartition, int] = {}  # before which all was finished one interval ago

    async def run(self) -> None:
        """Delete finished retries every `PURGE_S`, until cancelled."""
        await repeat("The deletion of finished retries", self._delete_older, PURGE_S)

    async def _delete_older(self) -> None:
        """Delete the retries that were finished at the last call already: a failover can lose the newest commits."""
        offsets = await self._load_finished_offsets()
        safe_offsets = {
            partition: min(self._previous_offsets[partition], offsets[partition])
            for partition in self._previous_offsets.keys() & offsets
        }
        await self._delete_before(safe_offsets)
        self._previous_offsets = offsets

    async def delete(self) -> None:
        """Delete all retries that are committed, also the newest ones. Repairs stay for their time."""
        await self._delete_before(await self._load_finished_offsets())

    async def _delete_before(self, offsets: Mapping[TopicPartition, int]) -> None:
        """Delete the records before these offsets, except in partitions whose offset is the same as last time.

        That avoids needless requests, each of which a worker would write to its audit log.
        """
        changed_offsets = {
            partition: offset
            for partition, offset in offsets.items()
            if offset != self._deleted_before.get(partition, 0)
        }
        self._deleted_before |= await delete_before(self._engine, changed_offsets)

    async def _load_finished_offsets(self) -> dict[TopicPartition, int]:
        """Return, for each assigned partition of a retry topic, the offset before which no record is needed.

        That is the group's committed offset. It is lower if a failover has truncated the log, if another group that
        shares the topic is behind, or if records that a command has resent ("repairs") must stay for a while.
        """
        source_topic = self._subscription.topic.name
        retry_partitions = [partition for partition in self._consumer.assignment() if partition.topic != source_topic]
        if not retry_partitions:
            return {}
        offsets: dict[TopicPartition, int] = {}
        commits = await self._consumer.committed(*retry_partitions)
        for partition, commit in commits.items():
            if commit is not None:
                offsets[partition] = await self._limit_to_truncation(partition, commit)
        for topic in {partition.topic for partition in offsets}:
            partitions = [partition for partition in offsets if partition.topic == topic]
            for group in await self._find_other_groups(topic):
                other_commits = await self._engine.offsets.fetch(group, partitions)
                for partition, other_commit in other_commits.items():
                    other_offset = max(0, other_commit.offset)  # -1: it has no commit
                    offsets[partition] = min(offsets[partition], other_offset)
        offsets |= await self._limit_to_forgotten(offsets)
        return offsets | await self._limit_to_old_repairs(offsets)

    async def _limit_to_forgotten(self, offsets: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        """With an inbox, lower each offset to the first retry that it remembers, and whose original may be stored."""
        inbox = self._subscription.inbox
        if inbox is None or not self._subscription.uses_inbox or not offsets:
            return {}
        keep_ms = inbox._keep_ms
        topic = self._engine.topics.get(self._subscription.topic.name)
        if topic is not None and topic.defaults is not HIDDEN_CONFIGS and topic.retention_ms >= 0:
            keep_ms = min(keep_ms, topic.retention_ms)
        cutoff_ms = max(0, time.time_ns() // 1_000_000 - keep_ms)
        first_offsets = await self._consumer.offsets_for_times(dict.fromkeys(offsets, cutoff_ms))
        return {key: min(offsets[key], offset) for key, offset in first_offsets.items() if offset is not None}

    async def _limit_to_old_repairs(self, offsets: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        """Return the offsets of the partitions with repairs, each lowered to the first repair that must stay.

        Repairs are the records that a command has resent to the group, in `….retry-0`. Finished ones stay until a
        cutoff time, because they show that their originals were repaired. An open dead letter outlasts that time, and
        then keeps them all: it may be a second one of a repaired record, and must not be resent.
        """
        partitions = [partition for partition in offsets if partition.topic.endswith(RERUN_SUFFIX)]
        if not partitions:
            return {}
        cutoff_ms = self._compute_cutoff_ms()
        first_offsets = await self._consumer.offsets_for_times(dict.fromkeys(partitions, cutoff_ms))
        limited_offsets = {
            partition: offsets[partition] if first_offset is None else min(offsets[partition], first_offset)
            for partition, first_offset in first_offsets.items()
        }
        unchanged_offsets = {partition: self._deleted_before.get(partition, 0) for partition in partitions}
        if limited_offsets != unchanged_offsets and await self._has_dead_letter_before(cutoff_ms):
            return unchanged_offsets
        return limited_offsets

    async def _has_dead_letter_before(self, time_ms: int) -> bool:
        """Return whether a dead-letter topic of the subscription begins with a record from before this time."""
        partitions = []
        for name in self._subscription.dead_letter_topics:
            if topic := self._engine.topics.all().get(name):
                partitions += [TopicPartition(name, index) for index in range(topic.partitions)]
        if not partitions:
            return False
        first_offsets = await self._consumer.offsets_for_times(dict.fromkeys(partitions, 0))
        return first_offsets != await self._consumer.offsets_for_times(dict.fromkeys(partitions, time_ms))

    def _compute_cutoff_ms(self) -> int:
        """Return the timestamp from which finished repairs (records that a command has resent) must be kept.

        They are the only proof of the repair, so they stay as long as their originals or closed dead letters can
        still be stored.
        """
        retentions_ms = [DEAD_LETTER_RETENTION_MS]
        for name in (self._subscription.topic.name, *self._subscription.dead_letter_topics):
            topic = self._engine.topics.all().get(name)  # `get` would ask the brokers for one that is not needed yet
            if topic is not None and topic.defaults is not HIDDEN_CONFIGS:  # else this login may not see its retention
                retentions_ms.append(topic.retention_ms)
        if min(retentions_ms) < 0:  # no limit
            return 0
        now_ms = time.time_ns() // 1_000_000  # commands give repairs their timestamps, so not the clock of the app
        return max(0, now_ms - max(retentions_ms))

    async def _limit_to_truncation(self, partition: TopicPartition, commit: OffsetAndMetadata) -> int:
        """Return the committed offset, or the offset at which a failover has truncated the log, if that is lower.

        The records from the truncation on were written after the commit. They are not handled, so they must not be
        deleted.
        """
        if commit.offset == self._deleted_before.get(partition, 0):
            return commit.offset  # saves a request, because nothing would be deleted
        end_offset = await self._consumer.commits.find_truncation_offset(partition, commit.leader_epoch)
        return commit.offset if end_offset is None else min(commit.offset, end_offset)

    async def _find_other_groups(self, retry_topic: str) -> list[str]:
        """Return the other groups that may have records in this retry topic.

        A retry topic with an ambiguous name, such as `a.b.c.retry-1`, can have retries of topic `a` with group `b.c`,
        and of topic `a.b` with group `c`.
        """
        stem = retry_topic.rpartition(".retry-")[0]
        topic_prefixes = [f"{name}." for name in self._engine.topics.all()]
        candidates = {stem.removeprefix(prefix) for prefix in topic_prefixes if stem.startswith(prefix)}
        groups = []
        for group in candidates - {self._subscription.group}:
            if await self._has_offsets(group):
                groups.append(group)  # noqa: PERF401
        return groups

    async def _has_offsets(self, group: str) -> bool:
        """Return whether a group has committed offsets. `group` is a possible name, taken from that of a retry topic.

        If it ends with 16 hex digits, return False without a request. Those are the hash that makes the name of a retry
        topic unique, so no other group shares the topic. And this login may have no permission to ask for such a group.
        """
        if re.search(r"(^|\.)[0-9a-f]{16}$", group):
            return False
        return bool(await self._engine.offsets.fetch(group))
