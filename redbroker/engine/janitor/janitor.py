"""The janitor deletes expired batches and compacts logs. Each worker does this for the partitions that it leads.

If no worker runs, each process that uses the SDK does it for all partitions.

    retention    by age every `retention_check_ms`, by size every `retention_bytes_check_ms` (`retention.py`)
    compaction   every log.cleaner.backoff.ms, the dirtiest partition first, one at a time, under a lease
                 (`compaction.py`)

Two workers may believe that they lead the same partition. This does no harm. If a worker stops, its lease expires and
the next leader starts the compaction again.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.engine.janitor.compaction import Compaction, parse_horizons
from redbroker.engine.janitor.finished import FinishedJobs
from redbroker.engine.janitor.retention import SHORT_INTERVAL_S, SPEEDUP, Retention
from redbroker.engine.janitor.stats import JanitorStats
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.log.log import Log
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.metadata.workers import Workers
    from redbroker.engine.shares.shares import Shares
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)
BACKOFF_MS_MIN = 20
"""Kafka allows a log.cleaner.backoff.ms of 0, which would keep Redis busy."""


class DirtyState(NamedTuple):
    """The reply of dirty_bytes.lua."""

    now_ms: int
    written: int
    trimmed: int
    cleaned_written: int
    ready: int
    first_ms: int
    tombstones: int
    horizons: bytes

    @property
    def dirty_bytes(self) -> int:
        """The bytes that no compaction has read yet and the next one can."""
        return max(0, self.ready - max(self.cleaned_written, self.trimmed))

    @property
    def ratio(self) -> float:
        """The dirty share of the log, for min.cleanable.dirty.ratio."""
        clean = max(0, self.cleaned_written - self.trimmed)
        return self.dirty_bytes / max(1, clean + self.dirty_bytes)


class Janitor:
    """Runs retention and compaction until the engine closes."""

    def __init__(
        self,
        storage: Storage,
        log: Log,
        shares: Shares,
        topics: Topics,
        workers: Workers,
        settings: Settings,
        pressure: Pressure,
    ) -> None:
        self._storage = storage
        self._partitions = log.partitions
        self._settings = settings
        self._topics = topics
        self._workers = workers
        self._pressure = pressure
        self.stats = JanitorStats()
        self.retention = Retention(storage, log.partitions, topics, settings, pressure, self.stats)
        self.finished_jobs = FinishedJobs(log, shares, settings, pressure, self.stats)

    async def run(self) -> None:
        """Run all tasks at their intervals, and more often while memory is short; never returns."""
        settings = self._settings
        await asyncio.gather(
            self._every(lambda: settings.retention_check_ms, self.trim, self._pressure.short),
            self._every(lambda: settings.retention_bytes_check_ms, self.trim_by_size),
            self._every(self._compaction_check_ms, self.compact),
        )

    def _compaction_check_ms(self) -> int:
        backoff_ms = self._topics.configs.broker.get("log.cleaner.backoff.ms", self._settings.compaction_check_ms)
        return max(BACKOFF_MS_MIN, int(backoff_ms))

    async def _every(
        self, interval_ms: Callable[[], int], work: Callable[[], Awaitable[None]], at_once: asyncio.Event | None = None
    ) -> None:
        """Call `work` at this interval, and as soon as `at_once` is set."""
        while True:
            await self._pause(interval_ms, at_once or asyncio.Event())
            try:
                await work()
            except KafkaError as error:
                log.debug("A round of the janitor ended early: %s", error)
            except Exception:
                log.exception("A round of the janitor failed")

    async def _pause(self, interval_ms: Callable[[], int], at_once: asyncio.Event) -> None:
        """Wait for about one interval, which a new rule of the cluster can change meanwhile."""
        now = asyncio.get_running_loop().time
        factor = random.uniform(0.8, 1.2) / 1000
        if self._pressure.active:
            await asyncio.sleep(min(interval_ms() * factor / SPEEDUP, SHORT_INTERVAL_S))
            return
        began_s = now()
        while not at_once.is_set() and (left_s := began_s + interval_ms() * factor - now()) > 0:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(at_once.wait(), min(left_s, self._settings.metadata_refresh_ms / 1000))

    async def own_partitions(self, wanted: Callable[[Topic], bool] = lambda _: True) -> list[Partition]:
        """The partitions of the wanted topics that this process must clean."""
        topics = [topic for topic in self._topics.all().values() if wanted(topic)]
        if not self._workers.live():
            return [self._partitions.get(topic, number) for topic in topics for number in range(topic.partitions)]
        led = await self._workers.led(topics)
        current = ((self._topics.by_id(topic.id), number) for topic, number in led)  # it may have changed meanwhile
        return [self._partitions.get(topic, number) for topic, number in current if topic and wanted(topic)]

    async def trim(self) -> None:
        """Run retention once, by age and by size, and delete finished jobs."""
        await self.retention.run(await self.own_partitions())
        keep_of = self._topics.configs.keep_of
        for each in await self.own_partitions(lambda topic: keep_of(topic.name) is not None):
            try:
                if (kept := keep_of(each.topic.name)) is not None:
                    await self.finished_jobs.delete(each.topic, each.name.partition, *kept, int(time.time() * 1000))
            except KafkaError as error:
                log.debug("%s: finished jobs will be deleted later: %s", each.name, error)

    async def trim_by_size(self) -> None:
        """Run retention once for the partitions with a `retention.bytes`."""
        await self.retention.run(await self.own_partitions(lambda topic: topic.retention_bytes >= 0), by_age=False)

    async def compact(self) -> None:
        """Compact the partitions that need it, the dirtiest first."""
        due: list[tuple[float, Partition]] = []
        for partition in await self.own_partitions(lambda topic: topic.compacted):
            try:
                ratio = await self.dirty_ratio(partition)
            except KafkaError as error:
                log.debug("%s could not be checked for compaction: %s", partition.name, error)
                continue
            if ratio is not None:
                due.append((ratio, partition))
        for _, partition in sorted(due, key=lambda each: -each[0]):
            await self.compact_one(partition)

    async def dirty_ratio(self, partition: Partition) -> float | None:
        """The dirty share of a partition that needs a compaction; None if it needs none."""
        topic = partition.topic
        keys = partition.keys
        names = (keys.log, keys.state, keys.epochs, keys.times)
        dirty = DirtyState._make(
            await self._storage.run(
                script("dirty_bytes"), names, (topic.hex, topic.min_compaction_lag_ms), fail_fast=True
            )
        )
        horizons = parse_horizons(dirty.horizons)
        if dirty.tombstones and horizons and dirty.now_ms - horizons[-1][1] > topic.delete_retention_ms:
            return dirty.ratio
        if dirty.first_ms < 0:
            return None
        overdue = dirty.first_ms and dirty.now_ms - dirty.first_ms > topic.max_compaction_lag_ms
        enough = dirty.dirty_bytes >= self._settings.compaction_dirty_bytes_min
        if overdue or (enough and dirty.ratio > topic.min_cleanable_dirty_ratio):
            return dirty.ratio
        return None

    async def compact_one(self, partition: Partition) -> bool:
        """Compact one partition now, until all its keys were read. Returns False if that failed.

        A compaction stores the kept records a second time. So it does not start while Redis rejects records.
        """
        if self._pressure.rejection(partition.keys.log) is not None:
            log.warning("%s is not compacted now: Redis has no memory for the second copy.", partition.name)
            return False
        settings = self._settings
        if keys_bytes := self._topics.configs.broker.get("log.cleaner.dedupe.buffer.size"):
            settings = settings.model_copy(update={"compaction_keys_bytes_max": int(keys_bytes)})
        try:
            while await Compaction(self._storage, self._partitions, partition, settings, self.stats).run():
                pass
        except KafkaError as error:
            self.stats.compactions_failed += 1
            log.warning("%s could not be compacted; the next round tries again: %s", partition.name, error)
            return False
        return True
