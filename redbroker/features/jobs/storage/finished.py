"""Deletes the jobs of a queue that are finished, some time after they were sent. Others stay as long as they need.

    log   ✓ ✓ ✓ │ ↻ ✓ ✓ ✓ ✓ ✓ ✓ ↻ ✓ ✓ ✓ │ ✓ ✓ ↻ new …
          trim  │ compaction            │ younger than `keep`

A compaction copies the younger jobs. So it waits until it deletes as many. A batch with an unfinished job stays whole.

Another group that has not read finished jobs holds them back, at most for the retention of the cluster. If no user has
set that, handlers and streams hold them back without a limit (`engine/janitor/owed.py`).
"""

import logging
from bisect import bisect_right
from typing import TYPE_CHECKING

from redbroker.base.errors import value_or_raise
from redbroker.engine import Engine
from redbroker.engine.janitor.compaction import Compaction
from redbroker.engine.log.log import ACKS_ALL, Append
from redbroker.features.jobs.storage.unique_keys import free_unique_keys
from redbroker.settings.kafka_configs.values import resolve_topic_defaults
from redbroker.wire.markers import build_filler_batch
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from array import array
    from collections.abc import Iterable

    from redbroker.engine.janitor.other_groups import GroupPosition
    from redbroker.engine.janitor.stats import JanitorStats
    from redbroker.engine.log.log import Log
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.shares import SharePartition, Shares
    from redbroker.settings.config import Settings

logger = logging.getLogger(__name__)

GAIN_IF_FULL = 20
"""While memory is full, a compaction must delete so many jobs for each one that it copies: 5 % are still free."""


class FinishedJobs:
    """Deletes finished jobs. Workers and the processes that run jobs use it, also at the same time."""

    def __init__(self, engine: Engine) -> None:
        self._log = engine.log
        self._shares = engine.shares
        self._other_groups = engine.reading.other_groups
        self._open_counter = engine.janitor.retention.open_counter
        self._build_owed_records = engine.reading.build_owed_records
        self._configs = engine.topics.configs
        self._settings = engine.settings
        self._pressure = engine.pressure
        self._stats = engine.janitor.stats

    async def delete_with_keys(self, partition: Partition, queue: str, keep_ms: int, now_ms: int) -> None:
        """Delete the finished jobs of a partition, and then their unique keys. Raises KafkaError."""
        await self.delete(partition.topic, partition.name.partition, queue, keep_ms, now_ms)
        await free_unique_keys(self._shares, partition, queue)

    async def delete(self, topic: Topic, partition_index: int, queue: str, keep_ms: int, now_ms: int) -> None:
        """Delete the finished jobs of a partition that are older than `keep_ms`. Raises KafkaError.

        Those that another group has not read stay until they are also older than the retention of the cluster. Pass the
        same `now_ms` for all partitions of a round: then the commits of the groups are loaded only once.
        """
        share = self._shares.of(topic, partition_index, queue)
        end_offset, positions = await self.find_groups_behind(share, keep_ms, now_ms)
        # A share group finishes records in any order, so the scripts look at its ranges instead.
        committed_offsets = [position.offset for position in positions if not position.is_share_group]
        read_end_offset = min([end_offset, *committed_offsets])
        await self._delete_before(share, read_end_offset, now_ms - keep_ms, alone=False)

        retention_ms = get_cluster_retention_ms(topic)
        if not positions or retention_ms < 0:
            return
        await self._delete_expired(share, positions, expired_ms=now_ms - max(keep_ms, retention_ms))

    async def _delete_expired(self, share: SharePartition, positions: list[GroupPosition], expired_ms: int) -> None:
        """Delete the finished jobs that were sent until `expired_ms`, and warn of each group that has not read them.

        Each loss is logged, so there is at most one line for each partition and group in a round.
        """
        end_offset = await self._find_end_of_old_jobs(share, expired_ms)
        if not self._configs.has_retention and any(position.offset < end_offset for position in positions):
            holds = await self._build_owed_records().load_group_holds(share.partition, end_offset)
            end_offset = min([end_offset, *(max(0, position.offset) for position in holds.values())])
        # Since `positions` were loaded, a group may have read on, and another process may have deleted those jobs.
        state = await self._log.partitions.load_confirmed_state(share.partition)
        unread_offsets: dict[str, int] = {}
        for position in positions:
            if max(position.offset, state.log_start_offset) < end_offset:
                offset = await self._other_groups.reload_offset(share, position)
                unread_offsets[position.group] = max(offset, state.log_start_offset)
        counter = await self._open_counter() if unread_offsets else None
        unread_ranges = await counter.count(share.partition, state.log_start_offset, end_offset) if counter else []
        deleted_end_offset = await self._delete_before(share, end_offset, expired_ms, alone=True)
        lost_end_offset = min(end_offset, deleted_end_offset)
        if counter:
            other_ranges = [unread for unread in unread_ranges if unread.group != share.group]
            if len(other_ranges) < len(unread_ranges):  # the jobs that the queue has not finished remain
                other_ranges = [unread._replace(is_exact=False) for unread in other_ranges]
            await counter.store(share.partition, other_ranges, lost_end_offset)
        topic, partition_index = share.topic_partition
        for group, unread_offset in unread_offsets.items():
            if unread_offset < lost_end_offset:
                logger.warning(
                    "Topic %s: finished jobs are deleted that group %r has not read (partition %d, offsets %d to %d),"
                    " because they are older than the retention of the cluster (log.retention.ms). Fix: read them"
                    " sooner, raise keep, or delete the group.",
                    topic.name,
                    group,
                    partition_index,
                    unread_offset,
                    lost_end_offset - 1,
                )

    async def find_groups_behind(
        self, share: SharePartition, keep_ms: int, now_ms: int
    ) -> tuple[int, list[GroupPosition]]:
        """Return the offset at which the jobs end that may be deleted, and the other groups that are before it.

        Those jobs are older than `keep_ms`, and the group of the queue has acquired them. Raises KafkaError.
        """
        old_end_offset = await self._find_end_of_old_jobs(share, now_ms - keep_ms)
        progress = await share.describe()
        end_offset = min(old_end_offset, max(0, progress.next_offset))
        state = await self._log.partitions.load_confirmed_state(share.partition)
        if end_offset <= state.log_start_offset:
            return end_offset, []
        positions = []
        for position in await self._other_groups.load_positions(share, now_ms):
            offset = max(position.offset, state.log_start_offset)
            if offset < end_offset:
                positions.append(position._replace(offset=offset))
        return end_offset, positions

    async def _find_end_of_old_jobs(self, share: SharePartition, time_ms: int) -> int:
        """Return the offset of the first job that was sent after `time_ms`, or else the last stable offset."""
        state = await self._log.partitions.load_confirmed_state(share.partition)
        [time_result] = await self._log.find_time([(*share.topic_partition, max(0, time_ms + 1))])
        first_young_job = value_or_raise(time_result)
        if first_young_job is None:
            return state.last_stable_offset
        first_young_offset, _, _ = first_young_job
        return min(state.last_stable_offset, first_young_offset)

    async def _delete_before(self, share: SharePartition, end_offset: int, old_ms: int, *, alone: bool) -> int:
        """Delete the jobs before `end_offset` that all share groups have finished, or with `alone`, that of the queue.

        Those before the first unfinished job are trimmed. Later ones need a compaction, which runs only if it deletes
        at least as many jobs as it must copy. `old_ms` is a timestamp that is old enough to be deleted.

        Return the offset before which finished jobs are gone.
        """
        topic, partition_index = share.topic_partition
        state = await self._log.partitions.load_confirmed_state(share.partition)
        trim_offset = min(end_offset, await share.find_first_unfinished(alone=alone))
        [trim_result] = await self._log.trim([(topic, partition_index, trim_offset)])
        log_start_offset = value_or_raise(trim_result)
        all_in_redis = not topic.tiered and state.local_start_offset <= state.log_start_offset
        if log_start_offset >= end_offset or not all_in_redis:
            return log_start_offset

        # Finished jobs after an unfinished one remain. Estimate whether a compaction is worth its cost.
        first_offset = max(log_start_offset, state.first_dirty_offset) + 1
        if end_offset <= first_offset:
            return log_start_offset
        end_offset, unfinished_ranges = await share.load_unfinished(end_offset, alone=alone)
        unfinished_count = _count_offsets(unfinished_ranges, first_offset, end_offset)
        deleted_count = end_offset - first_offset - unfinished_count
        copied_count = unfinished_count + state.log_end_offset - end_offset
        is_full = self._pressure.get_rejection(share.partition.keys.log) is not None
        required_gain = GAIN_IF_FULL if is_full else 1
        if deleted_count < max(1, copied_count * required_gain):
            return log_start_offset
        # A compaction never removes the last batch of a log. Append a filler, so that the last job can be removed.
        if end_offset == state.log_end_offset and not is_full:
            filler = Append.of(topic, partition_index, build_filler_batch(old_ms))
            [appended] = await self._log.append([filler], acks=ACKS_ALL, timeout_ms=self._settings.storage_timeout_ms)
            value_or_raise(appended)
        await FinishedCompaction(
            self._shares, self._log, share, self._settings, self._stats, end_offset=end_offset, alone=alone
        ).run()
        return end_offset


def get_cluster_retention_ms(topic: Topic) -> int:
    """Return for how long the cluster keeps records by default, or -1 for no limit. `topic` has these defaults."""
    cluster_defaults = topic.defaults or resolve_topic_defaults({}, {})
    return int(cluster_defaults["retention.ms"])


def _count_offsets(ranges: Iterable[tuple[int, int]], start: int, end: int) -> int:
    """Return how many offsets from `start` to `end` (exclusive) are in these ranges, whose ends are inclusive."""
    count = 0
    for first, last in ranges:
        overlap = min(last + 1, end) - max(first, start)
        count += max(0, overlap)
    return count


class FinishedCompaction(Compaction):
    """Keeps only the batches before an offset that have an unfinished record. `alone` ignores other groups."""

    def __init__(
        self,
        shares: Shares,
        log: Log,
        share: SharePartition,
        settings: Settings,
        stats: JanitorStats,
        *,
        end_offset: int,
        alone: bool,
    ) -> None:
        super().__init__(shares.storage, log.partitions, share.partition, settings, stats)
        self._share = share
        self._end_offset = end_offset
        self._alone = alone
        self._unfinished_ranges: list[tuple[int, int]] = []

    async def _read_keys(self, first_offset: int, end_offset_max: int) -> tuple[int, bool]:
        """Load the offset ranges of the unfinished jobs. This compaction needs no keys.

        Return the offset at which the compaction ends, and False, because no second compaction is needed. The caller
        has loaded the ranges before, but they are loaded again under the lease: a failover can make a finished job
        unfinished again.
        """
        end_offset = min(self._end_offset, end_offset_max, self._lease.last_stable_offset - 1)
        self._end_offset, self._unfinished_ranges = await self._share.load_unfinished(end_offset, alone=self._alone)
        return self._end_offset, False

    async def _filter_batch(self, batch: bytes, last_offset: int, newest_offsets: array[int] | None) -> bytes | None:
        """Return the whole batch if it has an unfinished job or reaches the end of the compaction; otherwise None."""
        header = read_header(batch)
        base_offset = last_offset - header.last_offset_delta
        if header.control or self._aborted.has(header, base_offset):
            return None
        if last_offset >= self._end_offset:
            return batch
        # The ranges are sorted, so only the last one that begins in or before this batch needs to be checked.
        begun_range_count = bisect_right(self._unfinished_ranges, last_offset, key=lambda offset_range: offset_range[0])
        if not begun_range_count:
            return None
        _, last_unfinished = self._unfinished_ranges[begun_range_count - 1]
        return batch if last_unfinished >= base_offset else None
