"""The jobs of one partition that this process has locked: renews their locks, and acknowledges those that are finished.

    lock ─► LockedJob ─► finish ─► acknowledgement, together with those of other jobs
                 └── renew, at a third of the lock

One call for acknowledgements is in flight at a time. Jobs that are finished meanwhile go with the next one. If it fails
because Redis is unreachable, it is repeated. That helps until another process has locked the jobs.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.progress import DueStep
from redbroker.base.types import TopicPartition, format_record_position
from redbroker.engine.shares.shares import Acknowledgement
from redbroker.features.jobs.app.work import Work

if TYPE_CHECKING:
    from redbroker.client.clock import Clock
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.shares.shares import ShareLimits
    from redbroker.features.jobs.storage.store import Share


log = logging.getLogger(__name__)

SEND_INTERVAL_S = 0.005
"""Time between the beginnings of two calls, so that under load each one is for many jobs."""
RETRY_S = 0.1
RETRY_S_MAX = 2.0
TOPIC_DELETED_CODES = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID})

Ending = Literal["accept", "release", "return"]
"""accept: the job is done. release: its attempt has failed. return: it goes back, and loses no attempt."""
AcknowledgementType = Ending | Literal["renew", "soften"]
OnLockLost = Callable[[str, "asyncio.Task[None] | None", float, int], None]


class Outcome(NamedTuple):
    """What an acknowledgement says about a job, and after which delay the job can be locked again."""

    type: AcknowledgementType
    delay_ms: int = 0


ACCEPTED = Outcome("accept")
RENEWED = Outcome("renew")
SOFTENED = Outcome("soften")


class LockedJob(Work):
    """A job that this process has locked in the share group. It first waits in memory, and then runs.

    `task` is the task that runs the job, or None if none does. `since_s` is the time of the event loop at which the
    job began to wait; once it runs, it is the time at which it began to run. The lock was taken or last renewed no
    earlier than `renewed_s`, by the app's clock. `follows_expired_lock` says that the lock before this one has
    expired, for example because its process died. `may_be_too_firm` holds until `FirmLocks` has checked a firm lock.
    """

    __slots__ = ("attempt", "follows_expired_lock", "may_be_too_firm", "partition", "renewed_s")

    def __init__(
        self, partition: LockedPartition, record: ConsumerRecord, attempt: int, since_s: float, renewed_s: float
    ) -> None:
        self.partition = partition
        self.record = record
        self.attempt = attempt
        self.since_s = since_s
        self.renewed_s = renewed_s
        self.follows_expired_lock = False
        self.may_be_too_firm = False
        self.task = None

    @property
    def name(self) -> str:
        """The name of the job's record, such as `mails:0:42`."""
        return format_record_position(self.record.topic, self.record.partition, self.record.offset)

    @property
    def is_locked(self) -> bool:
        """Whether this process still holds the job: it is neither finished nor lost."""
        return self.partition.jobs.get(self.record.offset) is self

    def is_overdue(self) -> bool:
        """Return whether another process may have the job: its lock has ended, or this one has seemed to be gone."""
        partition = self.partition
        age_s = partition.now_s() - self.renewed_s
        return age_s >= partition.lock_s or partition.may_have_lost(age_s)

    async def confirm_lock(self) -> None:
        """Renew the lock if it is overdue. Call this in the job's task, which is cancelled if the lock is lost."""
        if not self.is_overdue():
            return
        await self.partition.renew_before_start(self)
        if not self.is_locked:
            await asyncio.sleep(0)  # a task that has cancelled itself stops only when it waits

    def finish(self, ending: Ending = "accept", delay_ms: int = 0) -> None:
        """Acknowledge the job in the background, unless its lock was lost.

        `ending` is "accept" if the job is done, "release" if its attempt has failed, or "return" to put it back without
        losing an attempt. `delay_ms` is the time after which a released or returned job can be locked again.
        """
        offset = self.record.offset
        if self.partition.jobs.get(offset) is self:  # this runs for each job, so it saves the call of `is_locked`
            self.partition.finish(offset, ending, delay_ms)

    def abandon(self) -> None:
        """Forget the job without acknowledging it. Its lock then expires, and a process locks the job again."""
        if self.is_locked:
            del self.partition.jobs[self.record.offset]

    def take_back(self) -> None:
        """Undo `abandon`, unless a read has locked the job again meanwhile."""
        self.partition.jobs.setdefault(self.record.offset, self)


class LockedPartition:
    """The jobs that this process has locked in one partition of a queue. `jobs` has them by offset.

    Their records are all of one `leader_epoch`, because after a failover a new job can have the offset of a lost one.

    `on_lock_lost` is called if the lock of a job has ended, so that other processes can have it. It gets the name of
    the job, its task if it still runs, the time when the lock was last renewed, and the number 1. For neighbouring jobs
    that are acknowledged together, Redis only says that one or more locks had ended. Then it gets the name of that
    range, and the number of jobs in it. `may_have_lost` is that of `MemberPresence`.
    """

    def __init__(
        self,
        share: Share,
        member_id: str,
        limits: ShareLimits,
        clock: Clock,
        on_lock_lost: OnLockLost,
        leader_epoch: int = -1,
        may_have_lost: Callable[[float], bool] = lambda age_s: False,
    ) -> None:
        self.share = share
        self.may_have_lost = may_have_lost
        self.jobs = dict[int, LockedJob]()
        topic, partition = share.topic_partition
        self._name = TopicPartition(topic.name, partition)
        self.leader_epoch = leader_epoch
        self.member_id = member_id
        self._limits = limits
        self.lock_s = limits.lock_ms / 1000
        self.now_s = clock.now_s
        self._on_lock_lost = on_lock_lost
        self._unacknowledged: dict[int, Outcome] = {}  # finished jobs by offset
        self._acknowledged_since_read: dict[int, Outcome] = {}  # by offset, since `begin_read`
        self._read_count = 0
        self._is_being_read = False
        self._late_jobs = set[LockedJob]()  # those in `renew_before_start` that the next read waits for
        self._sent_count = 0  # of the calls for acknowledgements that have succeeded
        self._send_error: KafkaError | None = None  # of the last call
        self._send_task: asyncio.Task[None] | None = None
        self._next_send_s = 0.0  # when the next call for acknowledgements may begin
        self._oldest_renewal_s = math.inf  # of the jobs that were finished since the last call began

    @property
    def is_idle(self) -> bool:
        """Whether there is no locked job, and no acknowledgement left."""
        return not self.jobs and self._send_task is None

    @property
    def known_offsets(self) -> set[int]:
        """The offsets of the jobs that wait or run here, or whose acknowledgement is not stored yet."""
        return self.jobs.keys() | self._unacknowledged.keys()

    @property
    def is_catching_up(self) -> bool:
        """Whether jobs with overdue locks are about to be renewed or acknowledged. Calls that fail do not count."""
        if self._late_jobs:
            return True
        if not self._unacknowledged or self._send_error is not None:
            return False
        return self.now_s() - self._oldest_renewal_s >= self.lock_s

    def list_due_steps(self) -> list[DueStep]:
        """Return the step `commit` while finished jobs are not acknowledged."""
        if not self._unacknowledged:
            return []
        return [DueStep("commit", str(self._name), self._sent_count, self._send_error)]

    def begin_read(self) -> None:
        """Prepare for a read that locks jobs. Call this before the read, and afterwards `add_job` for each locked job.

        A read can run at the same time as an acknowledgement, and so return a job that this process has just finished.
        To let `add_job` recognise such jobs, `_acknowledged_since_read` collects the acknowledgements that are sent
        from now on.
        """
        self._read_count += 1
        self._is_being_read = True
        self._acknowledged_since_read.clear()

    def end_read(self) -> None:
        """Note that the read that followed `begin_read` has ended."""
        self._is_being_read = False

    def add_job(
        self, record: ConsumerRecord, attempt: int, since_s: float, *, expired: bool, read_began_s: float
    ) -> LockedJob | None:
        """Add a job that a read has just locked, and return it. Return None if the job must not be started.

        It must not be started if it waits or runs here already, or if this process has just finished it and that
        outcome still counts. `expired` says that the job's previous lock ran out before Redis got an acknowledgement.
        The age of the lock counts from `read_began_s`, because this process may have stalled before it saw the reply.
        """
        offset = record.offset
        if offset in self.jobs:
            self.jobs[offset].attempt = attempt
            return None
        if outcome := self._unacknowledged.get(offset) or self._acknowledged_since_read.get(offset):
            # This process has finished the job. An accepted job never runs again. If the lock expired, for example
            # because Redis was unreachable, no other process has had the job meanwhile, so the outcome still counts.
            if expired or outcome is ACCEPTED:
                return None
            # Redis has released or returned the job, even if its reply is still missing. So this is a new lock, and
            # the old outcome must not be sent for it.
            self._unacknowledged.pop(offset, None)
        job = LockedJob(self, record, attempt, since_s, read_began_s)
        job.follows_expired_lock = expired
        job.may_be_too_firm = attempt >= self._limits.firm_from
        self.jobs[offset] = job
        return job

    def finish(self, offset: int, ending: Ending, delay_ms: int = 0) -> None:
        """Remove a job from `jobs`, and queue its acknowledgement. A background task sends it."""
        job = self.jobs.pop(offset)
        if job.renewed_s < self._oldest_renewal_s:  # this runs for each job, and `min` is slow
            self._oldest_renewal_s = job.renewed_s
        self._unacknowledged[offset] = ACCEPTED if ending == "accept" else Outcome(ending, delay_ms)
        if self._send_task is None:
            self._send_task = start_own_task(self._send_acknowledgements())

    def has_recent_outcome(self, first_offset: int) -> bool:
        """Return whether Redis may get, or has got since `begin_read`, an acknowledgement from this offset on."""
        return any(offset >= first_offset for offset in (*self._unacknowledged, *self._acknowledged_since_read))

    def drop_from(self, first_offset: int) -> None:
        """Give up the jobs from an offset on, and their outcomes, because the log has lost them."""
        for outcomes in (self._unacknowledged, self._acknowledged_since_read):
            for offset in [offset for offset in outcomes if offset >= first_offset]:
                del outcomes[offset]
        for offset in [offset for offset in self.jobs if offset >= first_offset]:
            job = self.jobs.pop(offset)
            self._on_lock_lost(job.name, job.task, job.renewed_s, 1)

    async def flush(self) -> None:
        """Wait until all finished jobs are acknowledged."""
        if self._send_task is not None:
            await asyncio.wait({self._send_task})

    async def wait_for_acknowledgement(self, offset: int) -> None:
        """Wait until one finished job is acknowledged. `flush` may never return while other jobs keep ending."""
        while offset in self._unacknowledged and self._send_task is not None:
            await asyncio.wait({self._send_task}, timeout=RETRY_S)

    async def close(self) -> None:
        """Forget all jobs, and stop sending acknowledgements. The remaining locks expire in Redis by themselves."""
        self.jobs.clear()
        await cancel_and_wait(self._send_task)

    async def renew(self, jobs: Iterable[LockedJob] | None = None) -> None:
        """Renew the locks of `jobs`, or of all. Remove those whose lock is lost, and report them to `on_lock_lost`."""
        began_s = self.now_s()
        renewed_jobs = list(self.jobs.values() if jobs is None else jobs)
        renewals = merge_acknowledgements({job.record.offset: RENEWED for job in renewed_jobs})
        failed_indexes = await self.share.acknowledge(self.member_id, self._limits, renewals, self.leader_epoch)
        # A range fails if any of its locks is lost. Renew its jobs one by one to find out which.
        single_renewals = []
        for index in failed_indexes:
            failed_range = renewals[index]
            offsets = range(failed_range.first_offset, failed_range.last_offset + 1)
            single_renewals += [Acknowledgement("renew", offset, offset) for offset in offsets if offset in self.jobs]
        if single_renewals:
            lost_indexes = await self.share.acknowledge(
                self.member_id, self._limits, single_renewals, self.leader_epoch
            )
            for index in lost_indexes:
                job = self.jobs.pop(single_renewals[index].first_offset, None)
                if job is not None:
                    self._on_lock_lost(job.name, job.task, job.renewed_s, 1)
        for job in renewed_jobs:
            job.renewed_s = max(job.renewed_s, began_s)  # a later renewal may have ended first

    async def soften(self, jobs: Iterable[LockedJob]) -> None:
        """Let other processes take these jobs as soon as this one seems to be gone. Raises KafkaError."""
        if changes := merge_acknowledgements({job.record.offset: SOFTENED for job in jobs}):
            await self.share.acknowledge(self.member_id, self._limits, changes, self.leader_epoch)

    @property
    def may_have_expired_locks(self) -> bool:
        """Whether acknowledgements have failed, or the lock of the oldest job may end before a read arrives."""
        if self._unacknowledged and self._send_error is not None:
            return True
        oldest_job = next(iter(self.jobs.values()), None)
        if oldest_job is None:
            return False
        has_missed_renewal = self.now_s() - oldest_job.renewed_s >= self.lock_s / 2
        return has_missed_renewal or oldest_job.is_overdue()

    async def renew_before_read(self) -> None:
        """Renew all locks, also of finished jobs that are not acknowledged yet. Raises KafkaError."""
        if self.jobs:
            await self.renew()
        if renewals := merge_acknowledgements(dict.fromkeys(self._unacknowledged, RENEWED)):
            await self.share.acknowledge(self.member_id, self._limits, renewals, self.leader_epoch)

    async def renew_before_start(self, job: LockedJob) -> None:
        """Renew the overdue lock of a job, and return when the job may start, or is lost.

        Failed renewals are repeated, unless the topic is deleted: then no other process can have the job.

        The job also waits for the end of a read. If it blocked the event loop during one, that read would find the
        locks of this process expired.
        """
        backoff = Backoff(RETRY_S, RETRY_S_MAX)
        self._late_jobs.add(job)
        try:
            while job.is_locked and (job.is_overdue() or self._is_being_read):
                if not job.is_overdue():
                    self._late_jobs.add(job)
                    await asyncio.sleep(SEND_INTERVAL_S)
                    continue
                try:
                    await self.renew([job])
                except KafkaError as error:
                    if error.code in TOPIC_DELETED_CODES:
                        return
                    self._late_jobs.discard(job)  # a partition that fails must not hold up the reads of the others
                    await backoff.sleep()
        finally:
            self._late_jobs.discard(job)

    async def _send_acknowledgements(self) -> None:
        """Acknowledge finished jobs until none is left. Failed calls are repeated, unless the topic is deleted."""
        now_s = asyncio.get_running_loop().time
        backoff = Backoff(RETRY_S, RETRY_S_MAX)
        try:
            while self._unacknowledged:
                delay_s = self._next_send_s - now_s()
                if delay_s > 0:
                    await asyncio.sleep(delay_s)
                    continue  # check again: during the sleep, `add_job` may have removed outcomes
                self._next_send_s = now_s() + SEND_INTERVAL_S
                outcomes = self._unacknowledged.copy()
                renewed_s = self._oldest_renewal_s
                self._oldest_renewal_s = math.inf
                reads_begun_before = self._read_count
                try:
                    await self._acknowledge(merge_acknowledgements(outcomes), renewed_s, is_retry=backoff.failures > 0)
                    backoff.failures = 0
                    self._sent_count += 1
                    self._send_error = None
                except KafkaError as error:
                    self._send_error = error
                    if error.code in TOPIC_DELETED_CODES:
                        self._unacknowledged.clear()
                        return
                    if not backoff.failures:
                        log.log(
                            logging.DEBUG if error.retriable else logging.WARNING,  # if it lasts, it is a stall
                            "%s: %d finished jobs are not acknowledged yet. That is repeated: %s",
                            self._name,
                            len(outcomes),
                            error,
                        )
                    self._next_send_s = now_s() + backoff.next_delay_s()
                    continue
                # A read that began before this call may have locked these jobs again, and its reply may still come.
                # Keep their outcomes, so that `add_job` does not start them twice. If a new read has begun since, that
                # is not needed: Redis runs it after the acknowledgement.
                has_new_read_begun = self._read_count > reads_begun_before
                if not has_new_read_begun:
                    self._acknowledged_since_read |= outcomes
                for offset, outcome in outcomes.items():
                    if self._unacknowledged.get(offset) is outcome:  # otherwise, the job was locked again meanwhile
                        del self._unacknowledged[offset]
        finally:
            self._send_task = None

    async def _acknowledge(self, acknowledgements: list[Acknowledgement], renewed_s: float, *, is_retry: bool) -> None:
        """Send acknowledgements in one call. Report each one for which a lock had ended before to `on_lock_lost`.

        `renewed_s` is when the oldest of their locks was last renewed.
        """
        lost_indexes = await self.share.acknowledge(self.member_id, self._limits, acknowledgements, self.leader_epoch)
        # In a retry, jobs also seem to be lost if the first call has acknowledged them, and only its reply was lost.
        if is_retry:
            return
        task = None  # the jobs have ended
        for index in lost_indexes:
            lost_range = acknowledgements[index]
            job_count = lost_range.last_offset - lost_range.first_offset + 1
            name = format_record_position(*self._name, lost_range.first_offset)
            if job_count > 1:
                name += f" to {format_record_position(*self._name, lost_range.last_offset)}"
            self._on_lock_lost(name, task, renewed_s, job_count)


def merge_acknowledgements(outcomes: Mapping[int, Outcome]) -> list[Acknowledgement]:
    """Turn outcomes by offset into sorted acknowledgements. Neighbouring jobs with the same outcome share one."""
    acknowledgements: list[Acknowledgement] = []
    # The range that is being collected. There is none while `current` is None.
    current: Outcome | None = None
    first_offset = -1
    last_offset = -1
    for offset in sorted(outcomes):
        outcome = outcomes[offset]
        if offset == last_offset + 1 and outcome == current:
            last_offset = offset
            continue
        if current is not None:
            acknowledgements.append(Acknowledgement(current.type, first_offset, last_offset, current.delay_ms))
        current = outcome
        first_offset = offset
        last_offset = offset
    if current is not None:
        acknowledgements.append(Acknowledgement(current.type, first_offset, last_offset, current.delay_ms))
    return acknowledgements
