"""Deletes the jobs of a queue that are finished, some time after they were sent. Others stay as long as they need.

    log   ✓ ✓ ✓ │ ↻ ✓ ✓ ✓ ✓ ✓ ✓ ↻ ✓ ✓ ✓ │ ✓ ✓ ↻ new …
          trim  │ compaction            │ younger than `keep`

A compaction copies the younger jobs. So it waits until it deletes as many. A batch with an unfinished job stays whole.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING

from redbroker.base.errors import raised
from redbroker.engine.janitor.compaction import Compaction
from redbroker.engine.log.log import Append
from redbroker.wire.markers import filler_batch
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from array import array

    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.janitor.stats import JanitorStats
    from redbroker.engine.log.log import Log
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.shares import SharePartition, Shares
    from redbroker.settings.config import Settings


GAIN_IF_FULL = 20
"""While memory is full, a compaction must delete so many jobs for each one that it copies: 5 % are still free."""


class FinishedJobs:
    """Workers and the processes that run jobs call it, also at the same time."""

    def __init__(self, log: Log, shares: Shares, settings: Settings, pressure: Pressure, stats: JanitorStats) -> None:
        self._log = log
        self._shares = shares
        self._settings = settings
        self._pressure = pressure
        self._stats = stats

    async def delete(self, topic: Topic, number: int, queue: str, keep_ms: int, now_ms: int) -> None:
        """Delete those of a partition that all its share groups have finished. Raises KafkaError."""
        share = self._shares.of(topic, number, queue)
        state = await self._log.partitions.confirmed_state(share.partition)
        [young] = map(raised, await self._log.find_time([(topic, number, now_ms - keep_ms + 1)]))
        end = state.last_stable_offset if young is None else min(state.last_stable_offset, young[0])
        [start] = map(raised, await self._log.trim([(topic, number, min(end, await share.first_unfinished()))]))
        in_redis = not topic.tiered and state.local_start_offset <= state.log_start_offset
        if start >= end or not in_redis:
            return
        end = min(end, (await share.describe()).next_offset)
        if end <= (first := max(start, state.first_dirty_offset) + 1):
            return
        end, unfinished = await share.unfinished(end)
        kept = sum(max(0, min(last + 1, end) - max(offset, first)) for offset, last in unfinished)
        is_full = self._pressure.rejection(share.partition.keys.log) is not None
        if end - first - kept < max(1, (kept + state.log_end_offset - end) * (GAIN_IF_FULL if is_full else 1)):
            return
        if end == state.log_end_offset and not is_full:  # a log must end with a batch
            filler = Append.of(topic, number, filler_batch(now_ms - keep_ms))
            raised(*await self._log.append([filler], acks=-1, timeout_ms=self._settings.storage_timeout_ms))
        await FinishedCompaction(self._shares, self._log, share, self._settings, self._stats, end).run()


class FinishedCompaction(Compaction):
    """Keeps only the batches before an offset that have an unfinished record."""

    def __init__(
        self, shares: Shares, log: Log, share: SharePartition, settings: Settings, stats: JanitorStats, end: int
    ) -> None:
        super().__init__(shares.storage, log.partitions, share.partition, settings, stats)
        self._share = share
        self._end = end
        self._unfinished: list[tuple[int, int]] = []

    async def _read_keys(self, first: int, limit: int) -> tuple[int, bool]:
        """It asks under the lease: a failover can undo what was finished before."""
        end, self._unfinished = await self._share.unfinished(min(self._end, limit, self._lease.last_stable_offset - 1))
        self._end = end
        return end, False

    async def _filter(self, batch: bytes, last: int, newest: array[int] | None) -> bytes | None:
        header = read_header(batch)
        base = last - header.last_offset_delta
        after = bisect_right(self._unfinished, last, key=lambda each: each[0])
        if header.control or self._aborted.has(header, base):
            return None
        return batch if last >= self._end or (after and self._unfinished[after - 1][1] >= base) else None
