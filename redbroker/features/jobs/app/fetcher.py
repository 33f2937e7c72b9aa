"""Locks jobs of one queue whenever this process has room for them, and passes them to the dispatcher.

A process locks only jobs that it can start soon: as many as it runs at once, and as many more as it has lately finished
in `SOON_S`. These additional jobs are the prefetch.
"""

import asyncio
import contextlib
import logging
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
from redbroker.base.progress import DueStep
from redbroker.client.consumer.wakeup import Wakeup
from redbroker.engine.shares.reader import Delivery
from redbroker.engine.shares.shares import AcquiredRange, ShareRules
from redbroker.features.jobs.app.locked_partition import SEND_INTERVAL_S
from redbroker.features.jobs.app.membership import PERMISSION_DENIED_CODES
from redbroker.features.jobs.app.worker import JobInbox
from redbroker.features.jobs.rules.levels import PriorityOrder

if TYPE_CHECKING:
    from redbroker.client.clock import Clock
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.app.dispatcher import Dispatcher
    from redbroker.features.jobs.app.limits.key_lines import LockJobs
    from redbroker.features.jobs.app.locked_partition import LockedJob
    from redbroker.features.jobs.app.locks import JobLocks
    from redbroker.features.jobs.app.membership import ShareMembership
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.records import BatchDecoder, JobLog
    from redbroker.features.jobs.app.reporter import Reporter
    from redbroker.features.jobs.storage.store import OnDead, QueueStore

log = logging.getLogger(__name__)

SOON_S = 0.1
"""The prefetched jobs should all start within this time."""
PREFETCH_MAX = 5_000
"""How many jobs can wait in this process."""
READ_BYTES = 4 << 20
READ_WAIT_S = 60.0
DOUBT_POLL_S = 0.05
ERROR_BACKOFF_S = 0.5
COUNT_INTERVAL_S = 5.0
"""How often a busy process counts the jobs that wait in the queue."""


class Prefetch:
    """Estimates `size`: how many jobs this process finishes in `SOON_S`."""

    def __init__(self, now_s: float) -> None:
        self.size = 0
        self.measured_since_s = now_s
        self._last_ended_count = 0
        self._recently_ended = 0.0  # a sum of ended jobs in which older ones count exponentially less
        self._updated_s = now_s

    def update(self, ended_count: int, now_s: float) -> None:
        """Estimate `size` again: how many jobs this process finishes in `SOON_S`, and so should lock in advance.

        `ended_count` is the total number of jobs that have ended in this process. The result is the lower of two
        estimates: one from the rate since `measured_since_s`, and one from a sum in which older jobs count
        exponentially less.
        """
        if now_s <= self.measured_since_s:
            return
        newly_ended = ended_count - self._last_ended_count
        size_by_newest_rate = newly_ended / (now_s - self.measured_since_s) * SOON_S
        # The newest rate alone is not enough: one job that ends just after a read makes it very high.
        decay = math.exp((self._updated_s - now_s) / SOON_S)
        self._recently_ended = newly_ended + self._recently_ended * decay
        self.size = int(min(PREFETCH_MAX, self._recently_ended, size_by_newest_rate))
        self._last_ended_count = ended_count
        self._updated_s = now_s
        self.measured_since_s = now_s


class JobFetcher:
    """Locks jobs in the partitions of `membership`. `on_dead` gets those that must become dead letters.

    It locks none while one of `inboxes` doubts its database: what ran on that of a preview would be lost.
    """

    def __init__(
        self,
        queue: QueueOptions,
        store: QueueStore,
        clock: Clock,
        *,
        membership: ShareMembership,
        decoder: BatchDecoder,
        job_log: JobLog,
        locks: JobLocks,
        dispatcher: Dispatcher,
        reporter: Reporter,
        on_dead: OnDead,
        inboxes: Collection[JobInbox],
    ) -> None:
        self._queue = queue
        self._inboxes = inboxes
        self._store = store
        self._clock = clock
        self._membership = membership
        self._decoder = decoder
        self._job_log = job_log
        self._locks = locks
        self._dispatcher = dispatcher
        self._reporter = reporter
        self._parked_count = 0  # how many jobs of the last read were parked at once, or put back for an outage
        self._now_s = asyncio.get_running_loop().time
        self._rules = ShareRules(locks.limits, committed=True)
        self.reader = store.create_reader(membership.member_id, lambda: self._rules, on_dead, clock.now_s)
        # A level is the index of a priority; 0 is the highest.
        self._partitions_by_level: list[list[tuple[Topic, int]]] = [[] for _ in queue.levels]
        self._reads_by_level = Counter[int]()
        self._priority_order = PriorityOrder(len(queue.levels))
        self._wakeup = Wakeup()
        self._read_lock = asyncio.Lock()
        self._refresh_due_s = self._now_s() + locks.limits.call_interval_s
        self._is_paused = False
        self._has_room = False
        self._is_idle = False  # the queue has no job that could be locked
        self._read_count = 0  # how often a partition was read without an error
        self._read_errors: dict[tuple[str, int], KafkaError] = {}  # by topic and partition, until a read succeeds
        self._failed_partitions = set[tuple[str, int]]()  # in which a failed read may have locked jobs
        self._backoff = Backoff(ERROR_BACKOFF_S)
        self.expired_count = 0
        """The number of jobs that were locked here after an earlier lock had expired."""

    @property
    def is_reading(self) -> bool:
        """Whether jobs may be locked that are not among the waiting ones yet."""
        return self._read_lock.locked()

    def list_due_steps(self) -> list[DueStep]:
        """Return the step `read` for each partition whose reads fail, and for all while there is room for jobs.

        Then the queue is read every few seconds, also if it is idle.
        """
        due_steps = []
        for (name, partition), error in self._read_errors.items():
            due_steps.append(DueStep("read", f"{name}:{partition}", reason=error))
        if self._has_room and not self._is_paused and self._membership.partitions:
            reason = next(iter(self._read_errors.values()), None)
            due_steps.append(DueStep("read", partition=None, marker=self._read_count, reason=reason))
        return due_steps

    async def run(self, is_stopping: Callable[[], bool]) -> None:
        """Lock jobs whenever there is room for some, until `is_stopping` returns True."""
        dispatcher = self._dispatcher
        prefetch = Prefetch(self._now_s())
        while not is_stopping():
            if self._locks.is_catching_up:
                await asyncio.sleep(SEND_INTERVAL_S)
                continue
            if any(inbox._doubts_database() for inbox in self._inboxes):
                await asyncio.sleep(DOUBT_POLL_S)
                continue
            if self._can_search():
                await self._search()
                continue
            # With Apache Kafka, nothing is prefetched: there, a job that is returned has had an attempt.
            if not self._store.has_only_kafka_apis:
                prefetch.update(dispatcher.ended_count, self._now_s())
            capacity = dispatcher.concurrency + prefetch.size
            # Read again when half of the prefetch is used up, or without prefetch, when one slot is free.
            dispatcher.refill_threshold = capacity - max(1, prefetch.size // 2)
            held_count = dispatcher.jobs.held_count
            max_jobs = dispatcher.count_wanted(capacity - held_count)
            self._has_room = held_count <= dispatcher.refill_threshold and max_jobs > 0
            if not self._has_room:
                await self._wait_for_room()
                continue
            async with self._read_lock:
                may_have_more = False
                if not self._is_paused:
                    with self._locks.reading():
                        may_have_more = await self._lock_jobs(max_jobs)
            if may_have_more:
                skips_partitions = len(self._membership.partitions) > 1 and not self._read_errors
                if skips_partitions and self._now_s() >= self._refresh_due_s:  # a read ends at the first with jobs
                    await self._refresh_backlog()
                prefetch.measured_since_s = self._now_s()
            elif self._is_paused:
                await self._wakeup.wait(asyncio.Event().wait())  # only `wake` ends this wait
            elif not is_stopping():
                await self._wait_for_jobs()
        async with self._read_lock:  # the jobs of a running `take_jobs` must arrive before the stop gives all back
            pass

    async def _wait_for_jobs(self) -> None:
        self._is_idle = True
        try:
            await self._wakeup.wait(self.reader.wait(self._membership.partitions, READ_WAIT_S))
        finally:
            self._is_idle = False

    async def take_jobs(self, topic: Topic, partition: int, lock_jobs: LockJobs) -> None:
        """Let `lock_jobs` fill the free slots in place of a read, if no other jobs need them. Raises KafkaError."""
        dispatcher = self._dispatcher
        max_jobs = dispatcher.count_wanted(dispatcher.concurrency - len(dispatcher.jobs.running))
        if max_jobs <= 0 or not self._is_idle or self._is_paused or self.is_reading:
            await lock_jobs(0)
            return
        async with self._read_lock:
            with self._locks.reading():
                began_s = self._clock.now_s()
                try:
                    offsets = await lock_jobs(max_jobs)
                    records = [record async for record in self._job_log.read(topic, partition, offsets)]
                except BaseException:
                    self._failed_partitions.add((topic.name, partition))
                    self.wake()
                    raise
                if records:
                    acquired = AcquiredRange(offsets[0], offsets[-1], attempts=1, expired=False, owner=b"")
                    locked_records = [(record, acquired) for record in records]
                    await dispatcher.accept(self._add_jobs(topic, partition, locked_records, began_s))

    def _can_search(self) -> bool:
        """Return whether a lent slot is free, and nothing else keeps jobs from starting."""
        return bool(
            self._dispatcher.lent_slots.count_free() and not self._is_paused and self._dispatcher.count_wanted(1)
        )

    async def _search(self) -> None:
        """Lock jobs once for the lent slots, and wait until the next read is due, or a job waits or ends."""
        dispatcher = self._dispatcher
        pace = dispatcher.search_pace
        dispatcher.has_room.clear()
        self._has_room = True
        max_jobs = dispatcher.lent_slots.count_free() + pace.extra_jobs
        async with self._read_lock:
            with self._locks.reading():
                await self._lock_jobs(max_jobs, is_search=True)
        await dispatcher.awaited_jobs.update_keys()
        pace.end_read(dispatcher.lent_slots.longest_awaited_id)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(pace.delay_s):
                await dispatcher.has_room.wait()

    def wake(self) -> None:
        """End the wait for new jobs, so that `run` checks its conditions again."""
        self._wakeup.wake()

    async def set_paused(self, is_paused: bool) -> None:
        """Stop locking jobs, or continue. A read that has begun is finished first."""
        async with self._read_lock:
            self._is_paused = is_paused
        self.wake()

    def use_new_partitions(self) -> None:
        """Read the current partitions of the membership from now on."""
        partitions = self._membership.partitions
        self.reader.use(partitions)
        self._read_errors.clear()
        self._partitions_by_level = []
        for name in self._queue.topics:
            topic_partitions = [(topic, partition) for topic, partition in partitions if topic.name == name]
            self._partitions_by_level.append(topic_partitions)

    async def _wait_for_room(self) -> None:
        """Wait until jobs have finished, or a limit has room. Meanwhile, count the waiting jobs for `health`."""
        has_room = self._dispatcher.has_room
        has_room.clear()
        while not has_room.is_set():
            try:
                async with asyncio.timeout(min(COUNT_INTERVAL_S, self._locks.limits.call_interval_s / 2)):
                    await has_room.wait()
            except TimeoutError:
                self._read_errors.clear()  # no read is due, so none would show that they have ended
                await self._refresh_backlog()

    async def _refresh_backlog(self) -> None:
        """Count the waiting jobs. That also shows each partition that Redis can be reached, so its locks run out."""
        self._refresh_due_s = self._now_s() + self._locks.limits.call_interval_s
        with contextlib.suppress(KafkaError):
            await self.reader.refresh_backlog(self._membership.partitions)

    async def _lock_jobs(self, max_jobs: int, *, is_search: bool = False) -> bool:
        """Lock up to `max_jobs` jobs, and start them. Return whether the caller should read again at once.

        It should if jobs were locked, and also after a failed read, for which this method sleeps first. Raises
        KafkaError if no job was locked and a permission is missing.
        """
        # Jobs that are parked need no slot. If there were some, more may follow, and other jobs wait behind them.
        is_parking = self._parked_count > 0
        max_jobs += min(PREFETCH_MAX, 2 * self._parked_count)
        self._parked_count = 0
        locked_count = 0
        errors = list[KafkaError]()
        # Jobs that wait for another version of the app, or for the end of an outage, are put back. They must not
        # block other jobs. So the limit of jobs in flight is raised, and `_prepare_read` prefers new jobs.
        put_back_count = self._dispatcher.count_resting()
        self._set_in_flight_max(self._locks.limits.in_flight_max + put_back_count)
        for level in self._priority_order.choose_order():
            partitions = self._prepare_read(level, puts_jobs_back=put_back_count > 0 or is_parking or is_search)
            read_began_s = self._clock.now_s()
            deliveries = await self._read(partitions, max_jobs - locked_count)
            self._note_read_errors(partitions, deliveries)
            for (topic, partition), delivery in zip(partitions, deliveries, strict=True):
                if isinstance(delivery, KafkaError):
                    errors.append(delivery)
                elif delivery.ranges:
                    locked_count += delivery.records
                    records = self._decoder.iter_locked_records(topic.name, partition, delivery)
                    jobs = self._add_jobs(topic, partition, records, read_began_s)
                    self._parked_count += await self._dispatcher.accept(jobs)
            if locked_count >= max_jobs:
                break
        if self._failed_partitions and not self._store.has_only_kafka_apis:
            await self._return_undelivered_jobs()
        if errors and not locked_count:
            await self._back_off(errors[0])
        return bool(locked_count or errors)

    async def _read(self, partitions: Sequence[tuple[Topic, int]], max_jobs: int) -> Sequence[Delivery | KafkaError]:
        """Lock jobs in partitions of one topic, and return a delivery or an error for each partition.

        A read would lock this process's own jobs again if their locks have expired, and count an attempt that never
        runs. So these locks are renewed first, and a partition in which that fails is not read.
        """
        errors = {} if self._store.has_only_kafka_apis else await self._locks.renew_before_read(partitions)
        if not errors:
            return await self.reader.read(partitions, max_records=max_jobs, max_bytes=READ_BYTES)
        others = [(topic, partition) for topic, partition in partitions if partition not in errors]
        deliveries = iter(await self.reader.read(others, max_records=max_jobs, max_bytes=READ_BYTES) if others else ())
        return [errors.get(partition) or next(deliveries) for _, partition in partitions]

    async def _return_undelivered_jobs(self) -> None:
        """Put back the jobs that failed reads have locked. Otherwise they would wait, and lose an attempt.

        A partition is left for later while its reads still fail, so that it does not hold up the others.
        """
        for topic, partition in self._membership.partitions:
            name = (topic.name, partition)
            if name in self._failed_partitions and name not in self._read_errors:
                with contextlib.suppress(KafkaError):  # it is repeated after the next read
                    await self._locks.return_unknown_jobs(self.reader.share(topic, partition))
                    self._failed_partitions.remove(name)

    def _note_read_errors(
        self, partitions: Sequence[tuple[Topic, int]], deliveries: Sequence[Delivery | KafkaError]
    ) -> None:
        """Remember the error of each partition, and forget it if the partition was read without one.

        A read can end at the first partition that has jobs. So an empty delivery behind that one proves nothing.
        """
        has_found_jobs = False
        for (topic, partition), delivery in zip(partitions, deliveries, strict=True):
            if isinstance(delivery, KafkaError):
                self._read_errors[topic.name, partition] = delivery
                self._failed_partitions.add((topic.name, partition))
            elif delivery.ranges or not has_found_jobs:
                self._read_count += 1
                self._read_errors.pop((topic.name, partition), None)
                has_found_jobs = bool(delivery.ranges)

    def _set_in_flight_max(self, in_flight_max: int) -> None:
        """Set how many unfinished jobs the next reads allow in a partition."""
        if self._rules.limits.in_flight_max != in_flight_max:
            limits = self._locks.limits._replace(in_flight_max=in_flight_max)
            self._rules = self._rules._replace(limits=limits)

    def _prepare_read(self, level: int, *, puts_jobs_back: bool) -> list[tuple[Topic, int]]:
        """Return the partitions of one priority `level` for the next read, and set whether that read prefers new jobs.

        A read fills up from its first partition, so the list is rotated from one read to the next.

        `puts_jobs_back` says that this process parks jobs, or returns them with a delay. Very many of these can be
        due again, so every second read then prefers new jobs. The list rotates only every second read in that case, so
        that each partition comes first in both kinds of read.
        """
        self._reads_by_level[level] += 1
        read_count = self._reads_by_level[level]
        self.reader.new_first = puts_jobs_back and read_count % 2 == 0
        rotations = read_count // 2 if puts_jobs_back else read_count
        partitions = self._partitions_by_level[level]
        first_index = rotations % max(1, len(partitions))
        return partitions[first_index:] + partitions[:first_index]

    async def _back_off(self, error: KafkaError) -> None:
        """Sleep after a failed read. Raises the error instead if it says that a permission is missing."""
        if error.code in PERMISSION_DENIED_CODES:
            raise error
        if not error.retriable:
            log.warning("Queue %s: reading failed, and is repeated: %s", self._queue.name, error)
        await self._backoff.sleep()

    def _add_jobs(
        self, topic: Topic, partition: int, records: Iterable[tuple[ConsumerRecord, AcquiredRange]], read_began_s: float
    ) -> list[LockedJob]:
        """Begin to keep the locks of the jobs that a read has locked. Return those that are new here."""
        share = self.reader.share(topic, partition)
        locked_partition = None
        jobs = []
        now_s = self._now_s()
        for record, acquired in records:
            if locked_partition is None or locked_partition.leader_epoch != record.leader_epoch:
                locked_partition = self._locks.find_partition(share, record)
            job = locked_partition.add_job(
                record, acquired.attempts, now_s, expired=acquired.expired, read_began_s=read_began_s
            )
            if job is None:
                continue
            if acquired.expired:
                self.expired_count += 1
            jobs.append(job)
        self._locks.has_locks.set()
        self._reporter.has_activity.set()
        return jobs
