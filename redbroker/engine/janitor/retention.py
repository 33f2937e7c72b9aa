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
from collections.abc import Iterable
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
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
SPEEDUP = 10
"""If memory is short, retention runs this many times faster."""
SHORT_INTERVAL_S = 1.0
"""If memory is short, the longest time between two rounds."""
FOREVER = -1
UNREACHABLE = (ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.REQUEST_TIMED_OUT)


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

    async def run(self, partitions: Iterable[Partition], *, by_age: bool = True) -> None:
        """Delete the expired batches of these partitions. Without `by_age`, only `retention.bytes` applies.

        Between two steps, Redis serves other requests. A partition that needs more steps goes to the end of the queue.
        The partitions of an unreachable node are skipped. After `retention_check_ms`, the next round does the rest.
        """
        loop = asyncio.get_running_loop()
        end_s = loop.time() + max(ROUND_S_MIN, self._settings.retention_check_ms / 1000)
        due = deque(partitions)
        unreachable: set[Address] = set()
        while due and loop.time() < end_s:
            partition = due.popleft()
            master = self._storage.master_of(partition.keys.log)
            if master in unreachable:
                continue
            try:
                removed, more = await self.step(partition, by_age=by_age)
            except KafkaError as error:
                log.debug("%s could not be trimmed: %s", partition.name, error)
                if error.code in UNREACHABLE:
                    unreachable.add(master)
                continue
            if more:
                due.append(partition)
            if removed:
                speedup = SPEEDUP if self._pressure.active else 1
                await asyncio.sleep(removed / (self._settings.trim_entries_per_s * speedup))

    async def step(self, partition: Partition, *, by_age: bool = True) -> tuple[int, bool]:
        """Run the script once. Returns how many entries it has removed, and whether another step is needed.

        Records are kept until replicas have confirmed them. If there are such records, this asks the replicas.
        """
        topic = partition.topic
        keys = partition.keys
        if topic.tiered:
            return await self._tiered_step(partition, by_age=by_age)
        ms = topic.retention_ms if topic.deleting and by_age else FOREVER
        nbytes = topic.retention_bytes if topic.deleting else FOREVER
        names = (keys.log, keys.state, keys.epochs, keys.times, keys.aborted, *keys.compaction, keys.objects)
        args = (topic.hex, ms, nbytes, SCAN_BATCHES, STEP_ENTRIES, STEP_BYTES, *self._partitions.watermark(partition))
        _, removed, removed_bytes, more, held, copied = await self._storage.run(self._script, names, args)
        if copied >= 0:
            return await self._untiered_step(partition, copied, by_age=by_age)
        return await self._after(partition, removed, removed_bytes, more, held)

    async def _after(self, partition: Partition, removed: int, nbytes: int, more: int, held: int) -> tuple[int, bool]:
        """Count what a step has removed. If it has kept records that replicas do not have, ask these."""
        self._stats.trimmed_entries += removed
        self._stats.trimmed_bytes += nbytes
        self._stats.trim_steps += 1
        if held:
            before = partition.watermark_epoch, partition.high_watermark
            await self._partitions.confirm(partition)
            more = more or (partition.watermark_epoch, partition.high_watermark) > before
        return int(removed), bool(more)

    async def _untiered_step(self, partition: Partition, copied: int, *, by_age: bool) -> tuple[int, bool]:
        """The same for a partition with records in the bucket whose topic is not tiered. `copied`: see retain.lua.

        They are deleted only if the topic's configs say so in Redis. What this process knows may be outdated. And if
        Redis was restored from an old backup, the topic may be from before it was tiered.
        """
        current = await self._topics.current(partition.topic)
        if current is None or current.tiered:
            return 0, False
        if current.configs.get("remote.log.delete.on.disable") != "true":
            return await self._tiered_step(partition, by_age=by_age)
        keys = (partition.keys.state, *partition.keys.tier)
        topic_id = partition.topic.hex
        while await self._storage.run(script("tier_leave"), keys, (topic_id, copied)):
            copied = 0
        log.info("%s is not tiered any more. Its records in the bucket will be deleted in an hour.", partition.name)
        return 0, True

    async def _tiered_step(self, partition: Partition, *, by_age: bool) -> tuple[int, bool]:
        """The same for a partition with records in the bucket. What is copied leaves Redis early if memory is short."""
        topic = partition.topic
        keys = partition.keys
        names = (keys.log, keys.state, keys.epochs, keys.times, keys.aborted, *keys.tier)
        local = (topic.local_retention_ms, topic.local_retention_bytes) if topic.tiered else (FOREVER, FOREVER)
        args = (
            topic.hex,
            topic.retention_ms if topic.deleting and by_age else FOREVER,
            topic.retention_bytes if topic.deleting else FOREVER,
            local[0] if by_age else FOREVER,
            local[1],
            min(STEP_BYTES, self._pressure.excess(keys.log)),
            SCAN_BATCHES,
            STEP_ENTRIES,
            STEP_BYTES,
            *self._partitions.watermark(partition),
        )
        _, removed, removed_bytes, more, held, _ = await self._storage.run(script("tier_retain"), names, args)
        self._pressure.freed(keys.log, removed_bytes)
        return await self._after(partition, removed, removed_bytes, more, held)
