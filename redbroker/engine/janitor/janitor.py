"""The janitor deletes expired batches and compacts logs. Each worker does this for the partitions that it leads.

If no worker runs, one elected process does it for all partitions (`election.py`).

    retention    by age every `retention_check_ms`, by size every `retention_bytes_check_ms` (`retention.py`)
    thinning     after the retention by age, where owed records have stopped it (`thinning.py`)
    compaction   every log.cleaner.backoff.ms, the dirtiest partition first, one at a time, under a lease
                 (`compaction.py`)

Two workers may believe that they lead the same partition. This does no harm. If a worker stops, its lease expires and
the next leader starts the compaction again.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, NamedTuple, Protocol

from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat_after
from redbroker.engine.janitor.compaction import Compaction, parse_horizons
from redbroker.engine.janitor.intervals import Intervals
from redbroker.engine.janitor.retention import Retention
from redbroker.engine.janitor.stats import JanitorStats
from redbroker.engine.janitor.thinning import Thinning, find_due_range
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.janitor.owed import Holds, OwedRecords
    from redbroker.engine.janitor.retention import BucketRetention, Held
    from redbroker.engine.janitor.unread import UnreadCounter
    from redbroker.engine.log.log import Log
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.metadata.workers import Workers
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)
COSTLY_WAIT_MS = 7 * 86_400_000
"""How long a few dirty records of a large partition wait, even if `segment.ms` is shorter. It is its default."""
THINNING_S = 60.0
"""After so long, a round of retention begins no further thinning."""


class DirtyState(NamedTuple):
    """The reply of dirty_bytes.lua."""

    now_ms: int
    written: int
    trimmed: int
    cleaned_written: int
    ready: int
    """The counter `written` up to which batches are old enough to be compacted."""
    first_ms: int
    """The time of the first dirty batch, or -1 if there is none before the last stable batch."""
    tombstones: int
    horizons: bytes
    waited_ms: int
    """For how long dirty batches have waited, or -1 if none can be compacted."""

    @property
    def dirty_bytes(self) -> int:
        """The bytes that no compaction has read yet and the next one can."""
        return max(0, self.ready - max(self.cleaned_written, self.trimmed))

    @property
    def clean_bytes(self) -> int:
        """The bytes that earlier compactions have kept. The next one must rewrite them."""
        return max(0, self.cleaned_written - self.trimmed)

    @property
    def ratio(self) -> float:
        """The dirty share of the log, for min.cleanable.dirty.ratio."""
        return self.dirty_bytes / max(1, self.clean_bytes + self.dirty_bytes)


class QueueCleaner(Protocol):
    """Deletes the finished jobs of queues."""

    async def delete_with_keys(self, partition: Partition, queue: str, keep_ms: int, now_ms: int) -> None:
        """Delete the finished jobs that are older than `keep_ms`, and their unique keys. Raises KafkaError."""


class Janitor:
    """Runs retention and compaction."""

    def __init__(
        self,
        storage: Storage,
        log: Log,
        topics: Topics,
        workers: Workers,
        settings: Settings,
        pressure: Pressure,
        open_counter: Callable[[], Awaitable[UnreadCounter | None]],
        open_owed: Callable[[], Awaitable[OwedRecords | None]],
        get_queue_cleaner: Callable[[], QueueCleaner],
        create_bucket_retention: Callable[[], BucketRetention],
    ) -> None:
        self._storage = storage
        self._partitions = log.partitions
        self._settings = settings
        self._topics = topics
        self._workers = workers
        self._pressure = pressure
        self._log = log
        self._get_queue_cleaner = get_queue_cleaner
        self._intervals = Intervals(settings, topics.configs, pressure)
        self._now_s = asyncio.get_running_loop().time
        self.trimmed_s = self._now_s()
        """When the last round of retention has begun or ended."""
        self.on_error: Callable[[KafkaError], None] = lambda error: None
        """Called with each error for which a partition is skipped."""
        self.stats = JanitorStats()
        self.retention = Retention(
            storage=storage,
            partitions=log.partitions,
            topics=topics,
            settings=settings,
            pressure=pressure,
            stats=self.stats,
            create_bucket_retention=create_bucket_retention,
            on_error=lambda error: self.on_error(error),
            open_counter=open_counter,
            open_owed=open_owed,
        )

    async def trim_regularly(self) -> None:
        """Call `trim` every `retention_check_ms` after `trimmed_s`, and when memory becomes short. Never returns."""

        async def wait() -> None:
            await self._intervals.wait(lambda: self._settings.retention_check_ms, self.trimmed_s, self._pressure.short)

        async def trim() -> None:
            self.trimmed_s = self._now_s()  # a round that fails counts, too
            await self.trim()
            self.trimmed_s = self._now_s()

        await repeat_after("The retention", trim, wait)

    async def trim_by_size_regularly(self) -> None:
        """Call `trim_by_size` every `retention_bytes_check_ms`. Never returns."""
        began_s = self._now_s()

        async def wait() -> None:
            nonlocal began_s  # from the beginning of a round, so that its wait for commits does not delay the next one
            await self._intervals.wait(lambda: self._settings.retention_bytes_check_ms, since_s=began_s)
            began_s = self._now_s()

        await repeat_after("The retention by size", self.trim_by_size, wait)

    async def compact_regularly(self) -> None:
        """Call `compact` every log.cleaner.backoff.ms. Never returns."""

        async def wait() -> None:
            await self._intervals.wait(self._intervals.get_compaction_ms, since_s=self._now_s())

        await repeat_after("The compaction", self.compact, wait)

    async def list_led_partitions(self, is_selected: Callable[[Topic], bool] = lambda _: True) -> list[Partition]:
        """Return the partitions of the selected topics that this process leads, or all of them if no worker runs."""
        topics = [topic for topic in self._topics.all().values() if is_selected(topic)]
        partitions = []
        if not self._workers.live():
            if topics and self._storage.idleness.is_idle:  # it may have missed that records must be kept for longer
                with contextlib.suppress(KafkaError):
                    await self._topics.refresh()
            for topic in filter(is_selected, self._topics.all().values()):
                partitions += [self._partitions.get(topic, index) for index in range(topic.partitions)]
            return partitions
        for topic, index in await self._workers.find_led_partitions(topics):
            current_topic = self._topics.by_id(topic.id)  # it may have changed meanwhile
            if current_topic and is_selected(current_topic):
                partitions.append(self._partitions.get(current_topic, index))
        return partitions

    async def trim(self) -> None:
        """Run retention once, by age and by size, and delete finished jobs and their unique keys."""
        partitions = await self.list_led_partitions()
        await self.retention.run(partitions)
        await self._thin_held(partitions)
        now_ms = int(time.time() * 1000)
        find_keep_rule = self._topics.configs.find_queue_retention
        for partition in await self.list_led_partitions(lambda topic: find_keep_rule(topic.name) is not None):
            try:
                keep_rule = find_keep_rule(partition.topic.name)  # it may have changed meanwhile
                if keep_rule is not None:
                    queue, keep_ms = keep_rule
                    await self._get_queue_cleaner().delete_with_keys(partition, queue, keep_ms, now_ms)
            except KafkaError as error:
                log.debug("%s: finished jobs will be deleted later: %s", partition.name, error)
                self.on_error(error)

    async def _thin_held(self, led_partitions: list[Partition]) -> None:
        """Thin the partitions whose retention is held back, where that is due. Leave the rest after `THINNING_S`."""
        held = self.retention.held
        for partition in held.keys() - set(led_partitions):
            del held[partition]
        deadline_s = self._now_s() + THINNING_S
        for partition, held_records in list(held.items()):
            if self._now_s() > deadline_s:
                return
            try:
                await self._thin_if_due(partition, held_records)
            except KafkaError as error:
                self.stats.compactions_failed += 1
                self.on_error(error)
                log.warning("%s keeps expired records for now; the next round tries again: %s", partition.name, error)

    async def _thin_if_due(self, partition: Partition, held: Held) -> None:
        """Thin a partition if that is worth its cost, and store what the groups without a hold have missed by that."""
        is_full = self._pressure.get_rejection(partition.keys.log) is not None
        now_ms = int(time.time() * 1000)
        due_range = await find_due_range(self._storage, partition, held, now_ms=now_ms, is_full=is_full)
        if due_range is None:
            return
        start, end = due_range
        counter = await self.retention.open_counter()
        unread_ranges = await counter.count(partition, start, end) if counter else []
        thinning = self._build_thinning(partition, end, self._settings)
        await thinning.run()
        if counter and thinning.has_removed:
            # The owed records are still there, so each count is an upper limit.
            missed = [unread._replace(is_exact=False) for unread in unread_ranges if unread.group not in held.holds]
            await counter.store(partition, missed, end)

    def _build_thinning(self, partition: Partition, expired_end: int, settings: Settings) -> Thinning:
        async def load_holds() -> Holds:
            owed = await self.retention.open_owed()
            return await owed.load_holds(partition, expired_end) if owed else {}

        return Thinning(
            self._storage,
            self._partitions,
            partition,
            settings,
            self.stats,
            expired_end=expired_end,
            load_holds=load_holds,
        )

    async def trim_by_size(self) -> None:
        """Run retention once for the partitions with a `retention.bytes`."""
        await self.retention.run(await self.list_led_partitions(lambda topic: topic.retention_bytes >= 0), by_age=False)

    async def compact(self, is_selected: Callable[[Topic], bool] = lambda _: True) -> None:
        """Compact the partitions of the selected topics that need it, the dirtiest first."""
        ratios: dict[Partition, float] = {}
        for partition in await self.list_led_partitions(lambda topic: topic.compacted and is_selected(topic)):
            try:
                ratio = await self.check_dirty_ratio(partition)
            except KafkaError as error:
                log.debug("%s could not be checked for compaction: %s", partition.name, error)
                self.on_error(error)
                continue
            if ratio is not None:
                ratios[partition] = ratio
        for partition in sorted(ratios, key=lambda partition: ratios[partition], reverse=True):
            await self.compact_one(partition)

    async def check_dirty_ratio(self, partition: Partition) -> float | None:
        """Return the share of a partition that is not compacted, if it needs a compaction now; otherwise None.

        It needs one if tombstones have expired, if a record has waited long enough, or if enough is dirty.
        """
        topic = partition.topic
        keys = partition.keys
        reply = await self._storage.run(
            script("dirty_bytes"),
            (keys.log, keys.state, keys.epochs, keys.times),
            (topic.hex, topic.min_compaction_lag_ms),
            fail_fast=True,
        )
        state = DirtyState._make(reply)
        horizons = parse_horizons(state.horizons)
        # The last horizon has the time of the last compaction. The tombstones that it has kept age from then on.
        if state.tombstones and horizons and state.now_ms - horizons[-1].time_ms > topic.delete_retention_ms:
            return state.ratio
        if state.waited_ms >= self._choose_wait_ms(topic, state):
            return state.ratio
        if state.first_ms < 0:  # at most the last batch is dirty, which only the wait above makes due
            return None
        is_overdue = state.first_ms and state.now_ms - state.first_ms > topic.max_compaction_lag_ms
        has_enough_bytes = state.dirty_bytes >= self._settings.compaction_dirty_bytes_min
        if is_overdue or (has_enough_bytes and state.ratio > topic.min_cleanable_dirty_ratio):
            return state.ratio
        return None

    def _choose_wait_ms(self, topic: Topic, state: DirtyState) -> int:
        """Return for how long the dirty records of a partition may wait for a compaction.

        Many users of Kafka set a short `segment.ms`. That must not rewrite a large partition in every round.

        So if a rewrite is costly (much is clean) and gains little (a small share is dirty), the wait is at least
        `COSTLY_WAIT_MS`, but never longer than `max.compaction.lag.ms`.
        """
        is_small = state.clean_bytes < self._settings.compaction_dirty_bytes_min
        if is_small or state.ratio > topic.min_cleanable_dirty_ratio:
            return topic.dirty_wait_ms
        return min(max(topic.dirty_wait_ms, COSTLY_WAIT_MS), topic.max_compaction_lag_ms)

    async def compact_one(self, partition: Partition) -> bool:
        """Compact one partition now, until all its keys were read. Returns False if that failed.

        A compaction stores the kept records a second time. So it does not start while Redis rejects records.
        """
        if self._pressure.get_rejection(partition.keys.log) is not None:
            log.warning("%s is not compacted now: Redis has no memory for the second copy.", partition.name)
            return False
        settings = self._settings
        if keys_bytes := self._topics.configs.broker.get("log.cleaner.dedupe.buffer.size"):
            settings = settings.model_copy(update={"compaction_keys_bytes_max": int(keys_bytes)})
        try:
            # `run` returns True if not all keys fitted into memory, so that another compaction must follow.
            while await self._build_compaction(partition, settings).run():
                pass
        except KafkaError as error:
            self.stats.compactions_failed += 1
            self.on_error(error)
            log.warning("%s could not be compacted; the next round tries again: %s", partition.name, error)
            return False
        return True

    def _build_compaction(self, partition: Partition, settings: Settings) -> Compaction:
        """Return a compaction. If the retention of the partition is held back, it also thins while it rewrites."""
        if held := self.retention.held.get(partition):
            return self._build_thinning(partition, held.expired_end, settings)
        return Compaction(self._storage, self._partitions, partition, settings, self.stats)
