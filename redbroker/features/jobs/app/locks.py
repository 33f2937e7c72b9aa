"""Keeps the locks that this process has on the jobs of one queue, and cancels a job whose lock is lost."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import pairwise
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.folded_log import INTERVAL_S, RateLimitedLog
from redbroker.client.consumer.wakeup import Wakeup
from redbroker.engine.shares.shares import Acknowledgement
from redbroker.features.jobs.app.locked_partition import RETRY_S_MAX, SEND_INTERVAL_S, LockedJob, LockedPartition

if TYPE_CHECKING:
    from redbroker.client.clock import Clock
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.shares import ShareLimits
    from redbroker.features.jobs.app.attempt import Attempt
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.storage.store import Share

log = logging.getLogger(__name__)

RENEWALS_PER_LOCK = 3
RENEWALS_PER_LOCK_AFTER_ERROR = 20
"""How often locks are renewed within the duration of one lock."""
OFFSET_MAX = 2**53


class JobLocks:
    """The locks in all partitions of a queue.

    running_attempts   the attempts at jobs with `result=` that run now. Their state is renewed with the locks
    cancel_task        cancels the task of a job whose lock is lost
    may_have_lost      that of `MemberPresence`
    """

    def __init__(
        self,
        queue: QueueOptions,
        engine: ClientEngine,
        clock: Clock,
        *,
        member_id: str,
        limits: ShareLimits,
        running_attempts: Iterable[Attempt],
        cancel_task: Callable[[asyncio.Task[None]], None],
        may_have_lost: Callable[[float], bool],
    ) -> None:
        self._queue = queue
        self._engine = engine
        self._clock = clock
        self._member_id = member_id
        self._running_attempts = running_attempts
        self._cancel_task = cancel_task
        self._may_have_lost = may_have_lost
        self._wakeup = Wakeup()
        # One pause loses many locks at once. The next pause that loses any ends at least one lock later.
        self._log = RateLimitedLog(log, interval_s=min(queue.lock_ms / 1000, INTERVAL_S))
        self.lost_count = 0
        """The number of jobs whose lock has ended before them, at most: a failed acknowledgement counts whole."""
        self.limits = limits
        # By topic id and partition, and then by the leader epoch of the jobs' records.
        self._partitions: dict[tuple[bytes, int], dict[int, LockedPartition]] = {}
        self.has_locks = asyncio.Event()
        """Set it when jobs were locked. That starts the renewals."""
        self.has_read = asyncio.Event()
        """Is set at the end of each read."""

    @property
    def partitions(self) -> list[LockedPartition]:
        """The partitions in which this process has locked jobs, once for each leader epoch of their records."""
        return [partition for by_epoch in self._partitions.values() for partition in by_epoch.values()]

    @property
    def is_idle(self) -> bool:
        """Whether no job is locked, and all acknowledgements are stored."""
        return all(partition.is_idle for partition in self.partitions)

    def find_partition(self, share: Share, record: ConsumerRecord) -> LockedPartition:
        """Return the object that keeps the lock of a record that was just locked, and create it if necessary.

        Leader epochs grow with the offsets. So the log has lost all jobs of earlier epochs from this record's offset
        on. They are given up, because their outcome would finish the new jobs.
        """
        topic, partition = share.topic_partition
        by_epoch = self._partitions.setdefault((topic.hex, partition), {})
        for leader_epoch, other in list(by_epoch.items()):
            if leader_epoch < record.leader_epoch:
                if self._engine.is_remote and other.has_recent_outcome(record.offset):
                    self._report_stray_acknowledgement(record)
                other.drop_from(record.offset)
                if other.is_idle:
                    del by_epoch[leader_epoch]
        if record.leader_epoch not in by_epoch:
            by_epoch[record.leader_epoch] = LockedPartition(
                share,
                self._member_id,
                self.limits,
                self._clock,
                self._handle_lost_lock,
                record.leader_epoch,
                self._may_have_lost,
            )
        return by_epoch[record.leader_epoch]

    async def renew_regularly(self) -> None:
        """Renew the locks of running and waiting jobs, until cancelled. After a KafkaError, try again sooner."""
        lock_s = self._queue.lock_ms / 1000
        has_failed = False
        while True:
            await self.has_locks.wait()
            renewals_per_lock = RENEWALS_PER_LOCK_AFTER_ERROR if has_failed else RENEWALS_PER_LOCK
            await self._wakeup.wait(self._clock.sleep(lock_s / renewals_per_lock))
            busy_partitions = [partition for partition in self.partitions if partition.jobs]
            if not busy_partitions:
                self.has_locks.clear()
            for attempt in self._running_attempts:
                attempt.start_renewal()
            renewals = [partition.renew() for partition in busy_partitions]
            results = await asyncio.gather(*renewals, return_exceptions=True)
            has_failed = False
            for result in results:
                if isinstance(result, KafkaError):
                    has_failed = True
                elif isinstance(result, BaseException):
                    raise result

    def renew_soon(self) -> None:
        """Renew all locks now, and so find those that are lost."""
        self._wakeup.wake()

    @property
    def is_catching_up(self) -> bool:
        """Whether overdue locks are about to be renewed or acknowledged.

        A read that came first would find them expired. Their jobs would lose an attempt, or become dead letters.
        """
        return any(partition.is_catching_up for partition in self.partitions)

    async def renew_before_read(self, partitions: Iterable[tuple[Topic, int]]) -> dict[int, KafkaError]:
        """Renew the locks that may have expired in partitions of one topic. Return the errors by partition."""
        errors: dict[int, KafkaError] = {}

        async def renew(partition: int, locked_partition: LockedPartition) -> None:
            try:
                await locked_partition.renew_before_read()
            except KafkaError as error:
                errors[partition] = error

        renewals = []
        for topic, partition in partitions:
            by_epoch = self._partitions.get((topic.hex, partition), {})
            renewals += [renew(partition, locked) for locked in by_epoch.values() if locked.may_have_expired_locks]
        await asyncio.gather(*renewals)
        return errors

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Surround a read that locks jobs with `begin_read` and `end_read` of each partition."""
        for partition in self.partitions:
            partition.begin_read()
        try:
            yield
        finally:
            for partition in self.partitions:
                partition.end_read()
            self.has_read.set()

    async def return_unknown_jobs(self, share: Share) -> None:
        """Put back the jobs of a partition that a read has locked, but that never arrived. They lose no attempt.

        This returns all offsets except the known ones: Redis ignores those that this member has not locked. So no read
        may run meanwhile. Raises KafkaError.
        """
        topic, partition = share.topic_partition
        known_offsets = set[int]()
        for locked_partition in self._partitions.get((topic.hex, partition), {}).values():
            known_offsets |= locked_partition.known_offsets
        returns = [
            Acknowledgement("return", before + 1, after - 1)
            for before, after in pairwise([-1, *sorted(known_offsets), OFFSET_MAX])
            if after - before > 1
        ]
        any_leader_epoch = -1
        await share.acknowledge(self._member_id, self.limits, returns, any_leader_epoch)

    async def flush(self) -> None:
        """Wait until all finished jobs are acknowledged."""
        for partition in self.partitions:
            await partition.flush()

    async def close(self) -> None:
        """Forget all jobs, and stop sending acknowledgements. The remaining locks expire in Redis by themselves."""
        for partition in self.partitions:
            await partition.close()

    def _report_stray_acknowledgement(self, record: ConsumerRecord) -> None:
        """Log and count that new jobs from `record` on may be ended: with `kafka://`, acknowledgements lack epochs."""
        self.lost_count += 1
        self._log.add(
            "stray acknowledgement",
            logging.WARNING,
            "Queue %s: Redis has lost jobs of %s:%d whose acknowledgements were on their way. These may end the new"
            " jobs from offset %d on, which are then not retried if they fail.",
            self._queue.name,
            record.topic,
            record.partition,
            record.offset,
        )

    def _handle_lost_lock(
        self, job_name: str, task: asyncio.Task[None] | None, renewed_s: float, job_count: int
    ) -> None:
        """Cancel the `task` of a job whose lock is lost, because another process may run the job now.

        `task` is None if the job does not run. The log has one line for locks that are lost together. `renewed_s` is
        when the lock was last renewed: it shows whether this process was too slow, or the lock was lost in Redis.
        With a `job_count` above 1, `job_name` names a range of finished jobs, of which one or more have lost the lock.
        """
        if task is not None:
            self._cancel_task(task)
        self.lost_count += job_count
        lock_s = self._queue.lock_ms / 1000
        unrenewed_s = self._clock.now_s() - renewed_s
        if unrenewed_s > lock_s:
            fix = "run blocking code in a function that is not async, or set a longer lock"
            reason = self._engine.pauses.explain_silence(unrenewed_s, fix)
        elif self._may_have_lost(unrenewed_s):
            reason = "this process has lost its connection for some seconds, so the others took it for dead"
        else:
            reason = "a person has moved the group, or Redis has lost the lock in a restart or failover"
        jobs = f"job {job_name}" if job_count == 1 else f"up to {job_count} jobs of {job_name}"
        self._log.add(
            "lost lock",
            logging.WARNING,
            "Queue %s: the lock of %s (%g s) has ended before the job, so it may run twice. Reason: %s.",
            self._queue.name,
            jobs,
            lock_s,
            reason,
        )


class FirmLocks:
    """Decides which jobs keep their lock time when the connection of this process closes.

    The process may live on. `first_attempts` says for each function from which attempt on its jobs have such a *firm*
    lock. Other processes end the remaining locks within seconds.

    Redis does not know the function of a job. So a read makes all locks firm that may need it, and this process then
    softens the others. No job waits for that, and a failure only delays a takeover.
    """

    def __init__(
        self, first_attempts: Mapping[str, int], find_function: Callable[[ConsumerRecord], str | None]
    ) -> None:
        self._find_function = find_function
        self._first_attempts = first_attempts
        self.first_attempt = min(self._first_attempts.values(), default=1)
        """The first attempt in which a job of some function has a firm lock."""
        self.depends_on_function = len(set(self._first_attempts.values())) > 1

    async def soften_regularly(self, locks: JobLocks) -> None:
        """After each read, soften the locks that need not be firm, until cancelled."""
        while True:
            await locks.has_read.wait()
            locks.has_read.clear()
            delay_s = SEND_INTERVAL_S
            for partition in locks.partitions:
                jobs = [job for job in partition.jobs.values() if job.may_be_too_firm]
                try:
                    await partition.soften([job for job in jobs if self._is_plain(job)])
                except KafkaError as error:
                    delay_s = RETRY_S_MAX
                    if error.retriable:
                        locks.has_read.set()
                        continue
                for job in jobs:
                    job.may_be_too_firm = False
            await asyncio.sleep(delay_s)

    def _is_plain(self, job: LockedJob) -> bool:
        if job.follows_expired_lock:  # it may kill each process, and should not reach the next one in seconds
            return False
        function = self._find_function(job.record)
        return function is not None and job.attempt < self._first_attempts[function]
