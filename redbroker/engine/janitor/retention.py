"""Retention: deletes old batches by `retention.ms` and `retention.bytes`, in steps that block Redis only briefly.

One script (`retain.lua`) decides and deletes. So there is no lease: it does no harm if two workers run it, or one runs
it late. The log start offset moves at once. The memory before it is freed at `trim_entries_per_s`, for one partition
after another. A topic that is only compacted keeps its log start offset; only records that DeleteRecords has left
behind are freed.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.engine.janitor.election import UNREACHABLE
from redbroker.engine.janitor.intervals import SPEEDUP
from redbroker.engine.log.partitions import STEP_BYTES, STEP_ENTRIES
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.janitor.stats import JanitorStats
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.storage import Address, Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

ROUND_S_MIN = 5.0
SCAN_BATCHES = 64
FOREVER = -1


class Retention:
    """Deletes the expired batches of partitions."""

    def __init__(
        self,
        storage: Storage,
        partitions: Partitions,
        topics: Topics,
        settings: Settings,
        pressure: Pressure,
        stats: JanitorStats,
    ) -> None:
        self._storage = storage
        self._settings = settings
        self._pressure = pressure
        self._stats = stats
        self._partitions = partitions
        self._topics = topics
        self._script = script("retain")
        self.on_error: Callable[[KafkaError], None] = lambda error: None

    async def run(self, partitions: Iterable[Partition], *, by_age: bool = True) -> None:
        """Delete the expired batches of these partitions. Without `by_age`, only `retention.bytes` applies.

        Between two steps, Redis serves other requests. A partition that needs more steps goes to the end of the queue.
        The partitions of an unreachable node are skipped. The call ends after `retention_check_ms` (at least
        `ROUND_S_MIN`), and leaves the rest to the next call.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + max(ROUND_S_MIN, self._settings.retention_check_ms / 1000)
        queue = deque(partitions)
        unreachable: set[Address] = set()
        while queue and loop.time() < deadline_s:
            partition = queue.popleft()
            master = self._storage.master_of(partition.keys.log)
            if master in unreachable:
                continue
            try:
                removed_count, needs_more = await self.step(partition, by_age=by_age)
            except KafkaError as error:
                log.debug("%s could not be trimmed: %s", partition.name, error)
                self.on_error(error)
                if error.code in UNREACHABLE:
                    unreachable.add(master)
                continue
            if needs_more:
                queue.append(partition)
            if removed_count:
                speedup = SPEEDUP if self._pressure.is_memory_short else 1
                await asyncio.sleep(removed_count / (self._settings.trim_entries_per_s * speedup))

    async def step(self, partition: Partition, *, by_age: bool = True) -> tuple[int, bool]:
        """Delete some expired batches. Return how many entries were removed, and whether another step is needed.

        Records are kept until replicas have confirmed them. If there are such records, this asks the replicas.
        """
        topic = partition.topic
        keys = partition.keys
        if topic.tiered:
            return await self._run_tiered_step(partition, by_age=by_age)
        retention_ms = topic.retention_ms if topic.deleting and by_age else FOREVER
        retention_bytes = topic.retention_bytes if topic.deleting else FOREVER
        script_keys = (keys.log, keys.state, keys.epochs, keys.times, keys.aborted, *keys.compaction, keys.objects)
        watermark = self._partitions.get_watermark_arguments(partition)
        args = (topic.hex, retention_ms, retention_bytes, SCAN_BATCHES, STEP_ENTRIES, STEP_BYTES, *watermark)
        reply = await self._storage.run(self._script, script_keys, args)
        _, removed_count, removed_bytes, needs_more, kept_unconfirmed, copied_end_offset = reply
        if copied_end_offset >= 0:  # the partition has records in the bucket, so nothing was removed
            return await self._run_untiered_step(partition, copied_end_offset, by_age=by_age)
        return await self._finish_step(partition, removed_count, removed_bytes, needs_more, kept_unconfirmed)

    async def _finish_step(
        self, partition: Partition, removed_count: int, removed_bytes: int, needs_more: int, kept_unconfirmed: int
    ) -> tuple[int, bool]:
        """Count what a step has removed. Return the number of entries, and whether another step is needed.

        If the step has kept records only because replicas have not confirmed them, ask the replicas. If the high
        watermark then moves, another step is needed.
        """
        self._stats.trimmed_entries += removed_count
        self._stats.trimmed_bytes += removed_bytes
        self._stats.trim_steps += 1
        if kept_unconfirmed:
            old_watermark = (partition.watermark_epoch, partition.high_watermark)
            await self._partitions.confirm(partition)
            if (partition.watermark_epoch, partition.high_watermark) > old_watermark:
                needs_more = True
        return int(removed_count), bool(needs_more)

    async def _run_untiered_step(
        self, partition: Partition, copied_end_offset: int, *, by_age: bool
    ) -> tuple[int, bool]:
        """Run one step for a partition that has records in the bucket, although its topic is not tiered.

        Return how many entries were removed, and whether another step is needed. `copied_end_offset` is the first
        offset that is not in the bucket.

        The records in the bucket are deleted only if the topic has remote.log.delete.on.disable=true. That tiering is
        off is not enough, because Redis may have been restored from a backup from before the topic was tiered. The
        configs are read from Redis, because the ones that this process has cached may be outdated.
        """
        current_topic = await self._topics.load_current(partition.topic)
        if current_topic is None or current_topic.tiered:
            return 0, False
        if current_topic.configs.get("remote.log.delete.on.disable") != "true":
            return await self._run_tiered_step(partition, by_age=by_age)
        keys = (partition.keys.state, *partition.keys.tier)
        topic_id = partition.topic.hex
        while await self._storage.run(script("tier_leave"), keys, (topic_id, copied_end_offset)):
            copied_end_offset = 0  # more objects remain, and the first call has removed this offset from the state
        log.info("%s is not tiered any more. Its records in the bucket will be deleted in an hour.", partition.name)
        return 0, True

    async def _run_tiered_step(self, partition: Partition, *, by_age: bool) -> tuple[int, bool]:
        """Delete some expired batches of a partition that has records in the bucket.

        If Redis fills up, records that the bucket has already are removed from Redis before their time. Return how many
        entries were removed, and whether another step is needed.
        """
        topic = partition.topic
        keys = partition.keys
        script_keys = (keys.log, keys.state, keys.epochs, keys.times, keys.aborted, *keys.tier)
        retention_ms = topic.retention_ms if topic.deleting and by_age else FOREVER
        retention_bytes = topic.retention_bytes if topic.deleting else FOREVER
        local_retention_ms = topic.local_retention_ms if topic.tiered and by_age else FOREVER
        local_retention_bytes = topic.local_retention_bytes if topic.tiered else FOREVER
        bytes_to_free = min(STEP_BYTES, self._pressure.get_excess_bytes(keys.log))
        args = (
            topic.hex,
            retention_ms,
            retention_bytes,
            local_retention_ms,
            local_retention_bytes,
            bytes_to_free,
            SCAN_BATCHES,
            STEP_ENTRIES,
            STEP_BYTES,
            *self._partitions.get_watermark_arguments(partition),
        )
        reply = await self._storage.run(script("tier_retain"), script_keys, args)
        _, removed_count, removed_bytes, needs_more, kept_unconfirmed, _ = reply
        self._pressure.note_freed(keys.log, removed_bytes)
        return await self._finish_step(partition, removed_count, removed_bytes, needs_more, kept_unconfirmed)
