"""Runs the jobs that this process has locked, each in a task, and at most `concurrency` of them at once.

The others wait in memory. If they wait for too long, they are returned to the queue, so that other processes can start
them. A job that is returned loses no attempt. A job that waits for a result lends its slot: see `lent_slots.py`.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from collections import deque
from functools import partial
from types import MethodType
from typing import TYPE_CHECKING

from redbroker.app.calls.permit import START_PERMIT
from redbroker.app.calls.result_waits import IN_LENT_SLOT, ON_RESULT_WAIT
from redbroker.app.calls.threads import HELD_BY_THREADS
from redbroker.app.jobs.locked_partition import TOPIC_DELETED_CODES, LockedJob
from redbroker.app.jobs.unique.followers import release_follower_when_awaited
from redbroker.base.background import TaskSet
from redbroker.base.earlier_names import get_earlier_logger_name
from redbroker.base.errors import KafkaError
from redbroker.engine.shares.delayed import UNIQUE_KEY_BYTES_MAX
from redbroker.jobs.records import EXPIRES_HEADER, UNIQUE_HEADER, UNTIL_START, read_job_id, read_unique_key
from redbroker.jobs.repeated import call_with_retries

if TYPE_CHECKING:
    from redbroker.app.calls.chain import Chain
    from redbroker.app.calls.supervisor import Supervisor
    from redbroker.app.jobs.job_processor import JobProcessor
    from redbroker.app.jobs.lending.lent_slots import LentSlots
    from redbroker.app.jobs.lending.search_pace import SearchPace
    from redbroker.app.jobs.limits.limiter import Limiter
    from redbroker.app.jobs.options import QueueOptions
    from redbroker.app.jobs.outages.job_outages import JobOutages
    from redbroker.app.jobs.worker import Worker
    from redbroker.jobs.store import QueueStore

log = logging.getLogger(get_earlier_logger_name("redbroker.app.jobs.runner"))

WAIT_S_MAX = 1.0
"""Jobs that wait in this process for longer are returned to the queue."""


class HeldJobs:
    """The jobs of one queue that wait or run in this process."""

    def __init__(self) -> None:
        self.waiting: deque[LockedJob] = deque()
        self.running: set[LockedJob] = set()
        self._cancelled_tasks = TaskSet()

    def has_any(self) -> bool:
        """Return whether a job waits or runs."""
        return bool(self.running or self.waiting)

    def cancel_task(self, task: asyncio.Task[None]) -> None:
        """Cancel the task of a job, and remember that the app has done this."""
        self._cancelled_tasks.keep(task).cancel()

    def is_current_task_cancelled(self) -> bool:
        """Return whether the app has cancelled the current task, and not the job's function itself."""
        return asyncio.current_task() in self._cancelled_tasks


class JobExecutor:
    """Starts the waiting `jobs` of one queue, and signals when there is room for more."""

    def __init__(
        self,
        queue: QueueOptions,
        worker: Worker,
        store: QueueStore,
        *,
        jobs: HeldJobs,
        lent_slots: LentSlots,
        search_pace: SearchPace,
        chain: Chain,
        processor: JobProcessor,
        supervisor: Supervisor,
        limiter: Limiter | None,
        outages: JobOutages,
    ) -> None:
        self._queue_name = queue.name
        self._drain_s = worker.drain_s
        self._store = store
        self._chain = chain
        self._processor = processor
        self._supervisor = supervisor
        self._limiter = limiter
        self._outages = outages
        self._context = contextvars.copy_context()
        self._loop = asyncio.get_running_loop()
        self._return_timer: asyncio.TimerHandle | None = None
        self.jobs = jobs
        self.lent_slots = lent_slots
        self.search_pace = search_pace
        self.concurrency = worker.concurrency
        self.ended_count = 0
        """The number of jobs whose task has ended."""
        self.refill_threshold = worker.concurrency - 1
        """If no more jobs than this wait or run, more should be locked. The fetcher adjusts it."""
        self.has_room = asyncio.Event()
        """It is set when `refill_threshold` is reached, or may have been. The fetcher clears it."""
        outages.on_room = self.has_room.set

    @property
    def longest_running_s(self) -> float:
        """For how long the oldest running job has run; about 0 if none runs."""
        oldest_start_s = min((job.since_s for job in self.jobs.running), default=self._loop.time())
        return self._loop.time() - oldest_start_s

    def start_waiting_jobs(self) -> None:
        """Start waiting jobs until `concurrency` of them run. Jobs whose lock was lost meanwhile are dropped.

        Jobs that must wait for an outage are put back.

        If some still wait, set a timer that puts them back into the queue after `WAIT_S_MAX`, for other processes.
        """
        waiting = self.jobs.waiting
        running = self.jobs.running
        create_task = self._loop.create_task
        now_s = self._loop.time()
        paces = self._outages.paces
        while waiting and len(running) < self.concurrency:
            job = waiting.popleft()
            if job.is_locked and (not paces or self.admit(job)):
                running.add(job)
                job.since_s = now_s
                job.task = create_task(self._run_job(job), context=self._context.copy())
        if self.lent_slots.waits:
            self._fill_lent_slots()
        if waiting and self._return_timer is None:
            self._return_timer = self._loop.call_later(WAIT_S_MAX, self._return_overdue_jobs)

    def offer_lent_slots(self) -> None:
        """Fill the lent slots with jobs that wait here, and let the fetcher search for more."""
        self._fill_lent_slots()
        self.search_pace.delay_s = 0.0
        self.has_room.set()

    def _fill_lent_slots(self) -> None:
        """Start jobs that may be awaited in the lent slots. Return the jobs ahead of them to the queue."""
        slots = self.lent_slots
        while self.jobs.waiting and slots.count_free():
            job = self.jobs.waiting.popleft()
            if not job.is_locked:
                continue
            if not slots.may_borrow(job):
                job.finish("return")
                self.search_pace.note_returned(job.record)
            elif self.admit(job):
                self._start_in_lent_slot(job)

    def _start_in_lent_slot(self, job: LockedJob) -> None:
        self.search_pace.note_found()
        context = self._context.copy()
        context.run(IN_LENT_SLOT.set, True)
        self.jobs.running.add(job)
        job.since_s = self._loop.time()
        job.task = self._loop.create_task(self._run_job(job), context=context)

    def admit(self, job: LockedJob) -> bool:
        """Return whether a job may have a slot. If it must wait for an outage, put it back."""
        function = self._processor.find_function(job.record)
        if function is None or function not in self._outages.paces or self._processor.has_expired(job):
            return True
        has_room = self._limiter is None or self._limiter.has_room_for(job)
        if self._outages.admit(job, function, has_room=has_room, slot_count=self.concurrency):
            return True
        if self._limiter is not None:
            self._limiter.note_dropped(job)
        return False

    async def _run_job(self, job: LockedJob) -> None:
        """Process a job unless it is cancelled or expired, and start the next ones.

        An unexpected error stops the runner.
        """
        process = self._processor.process
        lent_slots = self.lent_slots
        ON_RESULT_WAIT.set(MethodType(lent_slots.report, job))  # a cheaper `partial`
        record = job.record
        header_names = dict(record.headers) if record.headers else ()  # cheaper than a call for each option
        permit = None
        try:
            has_expired = EXPIRES_HEADER in header_names and self._processor.has_expired(job)
            if has_expired:
                if self._limiter is not None:
                    self._limiter.note_dropped(job)
            elif self._limiter is not None:
                await job.confirm_lock()  # a job that is another's by now must not use up a rate
                permit = await self._limiter.take_permit(job)
                if permit is None:
                    return
                HELD_BY_THREADS.set(permit)
                START_PERMIT.set(permit)
                process = partial(process, start_by_s=permit.start_by_s)
            # Only a job with a `unique` key can be cancelled here, and that key is in a header.
            if UNIQUE_HEADER in header_names and not await self._begin_unique(job, has_expired=has_expired):
                await self._processor.endings.end(record, "cancelled")
                job.finish()
            elif has_expired:
                await self._processor.expire(job)
            else:
                await self._chain.run_attempt(process, job, record, job.attempt)
        except asyncio.CancelledError:
            job.finish("return")  # put the job back into the queue; this does nothing if its lock was lost
        except KafkaError as error:
            job.abandon()
            log.error("%s: the dead letter cannot be stored, which is repeated later: %s", job.name, error)
        except Exception as error:
            self._supervisor.fail(error)
        finally:
            job.task = None  # its context has the job, so the two would keep each other until a garbage collection
            if permit is not None:
                permit.release()
            jobs = self.jobs
            jobs.running.discard(job)
            self.ended_count += 1
            if job in lent_slots.waits:
                lent_slots.forget(job)
            if jobs.waiting:
                self.start_waiting_jobs()
            if len(jobs.running) + len(jobs.waiting) <= self.refill_threshold or lent_slots.waits:
                self.has_room.set()

    async def _begin_unique(self, job: LockedJob, *, has_expired: bool) -> bool:
        """Mark a job with a `unique` key as begun in Redis, so that `Queue.cancel` cannot cancel it any more.

        Returns False instead if it was cancelled before. If its topic was deleted, the job is abandoned and counts as
        cancelled. Raises KafkaError.
        """
        record = job.record
        topic, partition = job.partition.share.topic_partition
        job_id = read_job_id(record)[:UNIQUE_KEY_BYTES_MAX]
        # Without its key, an expired job is not marked. So a new job can replace it until it is acknowledged.
        unique = "" if has_expired else read_unique_key(record)[:UNIQUE_KEY_BYTES_MAX]
        until_start = UNTIL_START in record.headers
        release_follower_when_awaited(self._store, self._queue_name, job)
        begin = partial(self._store.begin_unique, topic, partition, record.offset, job_id, unique, until_start)
        try:
            return await call_with_retries(begin)
        except KafkaError as error:
            if error.code in TOPIC_DELETED_CODES:
                job.abandon()
                return False
            raise

    def _return_overdue_jobs(self) -> None:
        """Return the jobs that have waited here for `WAIT_S_MAX` to the queue. Set the timer again if others wait."""
        self._return_timer = None
        waiting = self.jobs.waiting
        cutoff_s = self._loop.time() - WAIT_S_MAX
        kept_jobs = []
        while waiting and waiting[0].since_s <= cutoff_s:
            job = waiting.popleft()
            if self.lent_slots.should_keep(job):
                kept_jobs.append(job)
            else:
                job.finish("return")
        waiting.extendleft(reversed(kept_jobs))
        self.has_room.set()
        if waiting:
            self._return_timer = self._loop.call_later(WAIT_S_MAX, self._return_overdue_jobs)

    def return_waiting_jobs(self) -> None:
        """Return all jobs that do not run to the queue, because the app stops."""
        if self._return_timer is not None:
            self._return_timer.cancel()
        while self.jobs.waiting:
            self.jobs.waiting.pop().finish("return")

    async def drain_running_jobs(self, *, cancel_timeout_s: float) -> None:
        """Wait up to `drain_s` for the running jobs. Then cancel the rest, and wait up to `cancel_timeout_s` more."""
        tasks = {job.task for job in self.jobs.running if job.task is not None}
        if not tasks:
            return
        _, late_tasks = await asyncio.wait(tasks, timeout=self._drain_s)
        if not late_tasks:
            return
        for task in late_tasks:
            self.jobs.cancel_task(task)
        log.warning(
            "Queue %s: %d jobs still ran after drain_s (%g s). They are returned, and run again.",
            self._queue_name,
            len(late_tasks),
            self._drain_s,
        )
        _, stuck_tasks = await asyncio.wait(late_tasks, timeout=cancel_timeout_s)
        if stuck_tasks:
            log.warning(
                "Queue %s: %d jobs still run, because the function ignores that it is cancelled. They run again"
                " when their locks end. Fix: raise CancelledError again.",
                self._queue_name,
                len(stuck_tasks),
            )
