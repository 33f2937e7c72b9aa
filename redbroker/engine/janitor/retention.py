"""Retention: deletes old batches by `retention.ms` and `retention.bytes`, in steps that block Redis only briefly.

One script (`retain.lua`) decides and deletes. So there is no lease: it does no harm if two workers run it, or one runs
it late. The log start offset moves at once. The memory before it is freed at `trim_entries_per_s`, for one partition
after another. A topic that is only compacted keeps its log start offset; only records that DeleteRecords has left
behind are freed.

If batches have expired, a first call only says so. Then `owed.py` finds the first one that the default retention must
keep, `unread.py` counts what groups have not read of the others, and a last call deletes no more than those. The
expired records behind an owed one are left to `thinning.py`.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import cached_property, partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

from redbroker.base.background import wait_for_event
from redbroker.base.errors import KafkaError
from redbroker.engine.janitor.election import UNREACHABLE
from redbroker.engine.janitor.intervals import SPEEDUP
from redbroker.engine.log.partitions import STEP_BYTES, STEP_ENTRIES
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.janitor.owed import Holds, OwedRecords
    from redbroker.engine.janitor.stats import JanitorStats
    from redbroker.engine.janitor.unread import UnreadCounter
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.storage import Address, Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

ROUND_S_MIN = 5.0
SCAN_BATCHES = 64
FOREVER = -1
PROBE = 0
"""As `start_max`: if batches have newly expired, only report where they end, and remove nothing."""
NOTHING_OWED = -1
"""As `owed_from`, the offset from which no batch is deleted by age."""
COMMIT_WAIT_S = 6.0
"""So long, expired records wait for the commit of a group with members. Kafka's clients commit every 5 seconds."""


class Step(NamedTuple):
    """The result of one script call. The offsets from `log_start` to before `expired_end` have expired, but remain."""

    removed_count: int
    needs_more: bool
    log_start: int = 0
    expired_end: int = 0


class Held(NamedTuple):
    """The records of a partition before `expired_end` have expired, but some stay for `holds`."""

    expired_end: int
    holds: Holds


class Round:
    """What the steps of one run have in common."""

    def __init__(self, *, by_age: bool, may_wait: bool) -> None:
        self.by_age = by_age
        self.may_wait = may_wait
        self.waiting: dict[Partition, int] = {}
        """The partitions that wait for a commit, each with the end of the records that had expired by then."""
        self.has_opened = False
        """Whether `counter` and `owed` are set. That is put off until batches have expired."""
        self.counter: UnreadCounter | None = None
        self.owed: OwedRecords | None = None
        self.counting_s = 0.0


class BucketRetention(Protocol):
    """The steps of retention for partitions that have records in the bucket."""

    async def delete_expired(self, partition: Partition, *, by_age: bool, start_max: int, owed_from: int) -> list[int]:
        """Delete some expired batches, and return the fields of a `Step`."""

    async def leave_bucket(self, partition: Partition, copied_end_offset: int) -> None:
        """Give up all records of a partition in the bucket. `copied_end_offset` is the first offset after them."""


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
        create_bucket_retention: Callable[[], BucketRetention],
        on_error: Callable[[KafkaError], None] = lambda error: None,
        open_counter: Callable[[], Awaitable[UnreadCounter | None]] = lambda: asyncio.sleep(0),
        open_owed: Callable[[], Awaitable[OwedRecords | None]] = lambda: asyncio.sleep(0),
    ) -> None:
        self._storage = storage
        self._settings = settings
        self._pressure = pressure
        self._stats = stats
        self._partitions = partitions
        self._topics = topics
        self._create_bucket_retention = create_bucket_retention
        self._script = script("retain")
        self.on_error = on_error
        self.open_counter = open_counter
        """Returns a new counter of unread records, or None if there is nothing to count."""
        self.open_owed = open_owed
        """Returns a new finder of owed records, or None if there can be none."""
        self.held: dict[Partition, Held] = {}
        """The partitions in which owed records have stopped the last deletion by age."""

    async def run(self, partitions: Iterable[Partition], *, by_age: bool = True) -> None:
        """Delete the expired batches of these partitions. Without `by_age`, only `retention.bytes` applies.

        Between two steps, Redis serves other requests. A partition that needs more steps goes to the end of the queue.
        The partitions of an unreachable node are skipped. The call ends after `retention_check_ms` (at least
        `ROUND_S_MIN`), and leaves the rest to the next call.

        A running group may have handled records that it has not committed yet. So these are deleted at the end, after
        `COMMIT_WAIT_S`, unless Redis fills up.
        """
        this_round = Round(by_age=by_age, may_wait=not self._pressure.is_memory_short)
        await self._run_steps(partitions, this_round)
        if this_round.waiting:
            await wait_for_event(self._pressure.filling, COMMIT_WAIT_S)
            this_round.may_wait = False
            await self._run_steps(self._list_current(this_round.waiting), this_round)

    def _list_current(self, partitions: Iterable[Partition]) -> list[Partition]:
        """Return the partitions whose topics still exist, with the configs that these have now."""
        current_partitions = []
        for partition in partitions:
            topic = self._topics.by_id(partition.topic.id)
            if topic is not None:
                current_partitions.append(self._partitions.get(topic, partition.name.partition))
        return current_partitions

    async def _run_steps(self, partitions: Iterable[Partition], this_round: Round) -> None:
        """Delete in small steps, taking the partitions in turn, until none needs another step or the time is over.

        The time for counting unread records extends the deadline. After an unreachable master, its other partitions are
        skipped. The sleep keeps the deletion at `trim_entries_per_s`, or faster if memory is short.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + max(ROUND_S_MIN, self._settings.retention_check_ms / 1000)
        queue = deque(partitions)
        unreachable: set[Address] = set()
        while queue and loop.time() < deadline_s + this_round.counting_s:
            partition = queue.popleft()
            master = self._storage.master_of(partition.keys.log)
            if master in unreachable:
                continue
            try:
                removed_count, needs_more = await self._count_and_delete(partition, this_round)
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
        return await self._count_and_delete(partition, Round(by_age=by_age, may_wait=False))

    async def _count_and_delete(self, partition: Partition, this_round: Round) -> tuple[int, bool]:
        """Delete some expired batches, and store how many of their records each group has not read.

        Return how many entries were removed, and whether another step is needed.

        A running group may have handled the unread records, but not committed them yet. So in the first pass of `run`
        (`may_wait`), the partition only goes to `waiting`, with the end of its expired records. The second pass, up to
        `COMMIT_WAIT_S` later, counts again and deletes up to that end.
        """
        by_age = this_round.by_age
        if by_age:
            self.held.pop(partition, None)
        step = await self._delete(partition, by_age=by_age, start_max=PROBE)
        if step.expired_end <= step.log_start:  # nothing has newly expired, so the probe was an ordinary step
            return step.removed_count, step.needs_more

        now_s = asyncio.get_running_loop().time
        began_s = now_s()
        if not this_round.has_opened:
            this_round.counter = await self.open_counter()
            this_round.owed = await self.open_owed()
            this_round.has_opened = True
        owed_from = await self._find_first_owed(partition, step, this_round)
        this_round.counting_s += now_s() - began_s
        delete = partial(self._delete, partition, by_age=by_age, owed_from=owed_from)
        if owed_from != NOTHING_OWED:
            step = await delete(start_max=PROBE)  # retention.bytes can still pass owed records
            if step.expired_end <= step.log_start:
                return step.removed_count, step.needs_more

        end = min(step.expired_end, this_round.waiting.get(partition, step.expired_end))
        if end <= step.log_start:
            # The log start has reached the end in `waiting`, and records that expired later stay for the next round.
            # Only remove the entries before the log start that are still in Redis.
            step = await delete(start_max=end)
            return step.removed_count, step.removed_count > 0

        began_s = now_s()
        counter = this_round.counter
        unread_ranges = await counter.count(partition, step.log_start, end) if counter else []
        this_round.counting_s += now_s() - began_s
        if this_round.may_wait and any(unread.has_members for unread in unread_ranges):
            this_round.waiting[partition] = end
            return 0, False
        step = await delete(start_max=end)
        if counter:
            await counter.store(partition, unread_ranges, step.log_start)
        return step.removed_count, step.needs_more

    async def _find_first_owed(self, partition: Partition, probe: Step, this_round: Round) -> int:
        """Return the first expired offset that must not be deleted by age, or `NOTHING_OWED`. Note it in `held`.

        If that cannot be found out, all records stay until the next round.
        """
        if not this_round.by_age or this_round.owed is None:
            return NOTHING_OWED
        try:
            holds = await this_round.owed.load_holds(partition, probe.expired_end)
        except KafkaError as error:
            log.warning("%s keeps its old records for now: it is unknown which are handled: %s", partition.name, error)
            return probe.log_start
        if not holds:
            return NOTHING_OWED
        self.held[partition] = Held(probe.expired_end, holds)
        return max(probe.log_start, min(position.offset for position in holds.values()))

    async def _delete(
        self, partition: Partition, *, by_age: bool, start_max: int, owed_from: int = NOTHING_OWED
    ) -> Step:
        """Move the log start past expired batches, at most to `start_max`, and remove some entries before it.

        With `PROBE`, nothing is removed if any have newly expired: the result only has their `expired_end`.
        """
        topic = partition.topic
        keys = partition.keys
        if topic.tiered:
            return await self._run_tiered_step(partition, by_age=by_age, start_max=start_max, owed_from=owed_from)
        retention_ms = topic.retention_ms if topic.deleting and by_age else FOREVER
        retention_bytes = topic.retention_bytes if topic.deleting else FOREVER
        script_keys = (keys.log, keys.state, keys.epochs, keys.times, keys.aborted, *keys.compaction, keys.objects)
        watermark = self._partitions.get_watermark_arguments(partition)
        args = (topic.hex, retention_ms, retention_bytes, SCAN_BATCHES, STEP_ENTRIES, STEP_BYTES, *watermark)
        reply = await self._storage.run(self._script, script_keys, (*args, start_max, owed_from))
        *_, copied_end_offset, _ = reply
        if copied_end_offset >= 0:  # the partition has records in the bucket, so nothing was removed
            return await self._run_untiered_step(
                partition, copied_end_offset, by_age=by_age, start_max=start_max, owed_from=owed_from
            )
        return await self._finish_step(partition, reply)

    async def _finish_step(self, partition: Partition, reply: Sequence[int]) -> Step:
        """Count what a script has removed, and return its result.

        If the step has kept records only because replicas have not confirmed them, ask the replicas. If the high
        watermark then moves, another step is needed.
        """
        log_start, removed_count, removed_bytes, needs_more, kept_unconfirmed, _, expired_end = reply
        self._stats.trimmed_entries += removed_count
        self._stats.trimmed_bytes += removed_bytes
        self._stats.trim_steps += 1
        if kept_unconfirmed:
            old_watermark = (partition.watermark_epoch, partition.high_watermark)
            await self._partitions.confirm(partition)
            if (partition.watermark_epoch, partition.high_watermark) > old_watermark:
                needs_more = True
        return Step(removed_count, bool(needs_more), log_start, expired_end)

    async def _run_untiered_step(
        self, partition: Partition, copied_end_offset: int, *, by_age: bool, start_max: int, owed_from: int
    ) -> Step:
        """Run one step for a partition that has records in the bucket, although its topic is not tiered.

        `copied_end_offset` is the first offset that is not in the bucket.

        The records in the bucket are deleted only if the topic has remote.log.delete.on.disable=true. That tiering is
        off is not enough, because Redis may have been restored from a backup from before the topic was tiered. The
        configs are read from Redis, because the ones that this process has cached may be outdated.
        """
        current_topic = await self._topics.load_current(partition.topic)
        if current_topic is None or current_topic.tiered:
            return Step(0, needs_more=False)
        if current_topic.configs.get("remote.log.delete.on.disable") != "true":
            return await self._run_tiered_step(partition, by_age=by_age, start_max=start_max, owed_from=owed_from)
        await self._tiered.leave_bucket(partition, copied_end_offset)
        return Step(0, needs_more=True)

    async def _run_tiered_step(self, partition: Partition, *, by_age: bool, start_max: int, owed_from: int) -> Step:
        """Delete some expired batches of a partition that has records in the bucket."""
        reply = await self._tiered.delete_expired(partition, by_age=by_age, start_max=start_max, owed_from=owed_from)
        return await self._finish_step(partition, reply)

    @cached_property
    def _tiered(self) -> BucketRetention:
        return self._create_bucket_retention()
