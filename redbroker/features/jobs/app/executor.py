"""Runs each job that has got a slot, in its own task: takes its permit, and passes it to the processor."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from types import MethodType
from typing import TYPE_CHECKING

from redbroker.app.calls.handler import START_PERMIT
from redbroker.app.calls.threads import HELD_BY_THREADS
from redbroker.base.errors import KafkaError
from redbroker.base.troubles import Line
from redbroker.engine.shares.delayed import UNIQUE_KEY_BYTES_MAX
from redbroker.features.jobs.app.followers import release_follower_when_awaited, release_next_set_when_awaited
from redbroker.features.jobs.app.locked_partition import TOPIC_DELETED_CODES, LockedJob
from redbroker.features.jobs.app.processes.template import TemplateError
from redbroker.features.jobs.app.replying.logged_requests import reply_to_logged_request
from redbroker.features.jobs.app.result_waits import ON_RESULT_WAIT
from redbroker.features.jobs.app.start_rule import GiveBack
from redbroker.features.jobs.rules.records import (
    AFTER_SET_HEADER,
    EXPIRES_HEADER,
    REQUEST_HEADER,
    UNIQUE_HEADER,
    UNTIL_START,
    is_request,
    read_job_id,
    read_unique_key,
)
from redbroker.features.jobs.storage.repeated import call_with_retries

if TYPE_CHECKING:
    from redbroker.app.calls.chain import Chain
    from redbroker.app.calls.supervisor import Supervisor
    from redbroker.features.jobs.app.dispatcher import Dispatcher
    from redbroker.features.jobs.app.held_jobs import HeldJobs
    from redbroker.features.jobs.app.job_processor import JobProcessor
    from redbroker.features.jobs.app.limits.limiter import Limiter
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.replying.request_calls import RequestCalls
    from redbroker.features.jobs.app.worker import Worker
    from redbroker.features.jobs.storage.store import QueueStore

log = logging.getLogger(__name__)

Process = Callable[..., Awaitable[GiveBack | None]]


class JobExecutor:
    """Runs the jobs of one queue that its `Dispatcher` starts."""

    def __init__(
        self,
        queue: QueueOptions,
        worker: Worker,
        store: QueueStore,
        *,
        jobs: HeldJobs,
        chain: Chain,
        processor: JobProcessor,
        supervisor: Supervisor,
        limiter: Limiter | None,
        request_calls: RequestCalls,
    ) -> None:
        self._queue_name = queue.name
        self._drain_s = worker.drain_s
        self._store = store
        self._chain = chain
        self._processor = processor
        self._supervisor = supervisor
        self._limiter = limiter
        self._jobs = jobs
        self._reply_to_logged_request = partial(reply_to_logged_request, store, processor, request_calls)
        self._loop = asyncio.get_running_loop()

    @property
    def longest_running_s(self) -> float:
        """For how long the oldest running job has run; about 0 if none runs."""
        oldest_start_s = min((job.since_s for job in self._jobs.running), default=self._loop.time())
        return self._loop.time() - oldest_start_s

    async def run_job(self, job: LockedJob, dispatcher: Dispatcher) -> None:
        """Process a job unless it is cancelled or expired, and start the next ones.

        An unexpected error stops the runner.
        """
        process: Process = self._processor.process
        ON_RESULT_WAIT.set(MethodType(dispatcher.lent_slots.report, job))  # a cheaper `partial`
        record = job.record
        header_names = dict(record.headers) if record.headers else ()  # cheaper than a call for each option
        permit = None
        give_back = None
        try:
            if REQUEST_HEADER in header_names and is_request(record):
                process = self._reply_to_logged_request
                has_expired = False  # that depends on the clock of Redis
            else:
                has_expired = EXPIRES_HEADER in header_names and self._processor.has_expired(job)
            if has_expired:
                await job.confirm_lock()  # another process may have started it in time
                if self._limiter is not None:
                    self._limiter.note_dropped(job)
            elif self._limiter is not None:
                await job.confirm_lock()  # a job that is another's by now must not use up a rate
                permit = await self._limiter.take_permit(job)
                if permit is None:
                    give_back = GiveBack()  # the call may have failed
                    return
                HELD_BY_THREADS.set(permit)
                START_PERMIT.set(permit)
                process = partial(process, start_by_s=permit.start_by_s)
            if AFTER_SET_HEADER in header_names:
                release_next_set_when_awaited(self._store, self._queue_name, job)
            # Only a job with a `unique` key can be cancelled here, and that key is in a header.
            if UNIQUE_HEADER in header_names and not await self._begin_unique(job, is_idle=has_expired):
                await self._processor.endings.end(record, "cancelled")
                job.finish()
            elif has_expired:
                await self._processor.expire(job)
            else:
                give_back = await self._chain.run_attempt(process, job, record, job.attempt)
                is_unstarted = give_back is not None and job.attempt == 1 and job.is_locked
                if is_unstarted and UNIQUE_HEADER in header_names and EXPIRES_HEADER in header_names:
                    await self._begin_unique(job, is_idle=True)
        except asyncio.CancelledError:
            give_back = GiveBack()
        except KafkaError as error:
            job.abandon()
            message = "%s: the dead letter cannot be stored, which is repeated later: %s"
            self._processor.note_unstored_letter(Line(log, logging.ERROR, message, job.name, error), error)
        except TemplateError as error:
            give_back = GiveBack()  # the function has not begun
            self._supervisor.fail(error)
        except Exception as error:
            self._supervisor.fail(error)
        finally:
            job.task = None  # its context has the job, so the two would keep each other until a garbage collection
            if give_back is not None:
                dispatcher.give_back(job, give_back)
            elif self._limiter is not None:
                self._limiter.end_turn(job)
            if permit is not None:
                permit.release()
            dispatcher.note_ended(job)

    async def _begin_unique(self, job: LockedJob, *, is_idle: bool) -> bool:
        """Mark a job with a `unique` key as begun in Redis, so that `Queue.cancel` cannot cancel it any more.

        Returns False instead if it was cancelled before. If its topic was deleted, the job is abandoned and counts as
        cancelled. Raises KafkaError.
        """
        record = job.record
        topic, partition = job.partition.share.topic_partition
        job_id = read_job_id(record)[:UNIQUE_KEY_BYTES_MAX]
        # Without its key, a job counts as not begun. So once it has expired, a new job can replace it, even if locked.
        unique = "" if is_idle else read_unique_key(record)[:UNIQUE_KEY_BYTES_MAX]
        until_start = UNTIL_START in record.headers
        release_follower_when_awaited(self._store, self._queue_name, job)

        async def begin() -> bool:
            try:
                return await self._store.begin_unique(topic, partition, record.offset, job_id, unique, until_start)
            except KafkaError as error:
                if error.code in TOPIC_DELETED_CODES:  # they count as retriable
                    job.abandon()
                    return False
                raise

        return await call_with_retries(begin)

    async def drain_running_jobs(self, *, cancel_timeout_s: float) -> None:
        """Wait up to `drain_s` for the running jobs. Then cancel the rest, and wait up to `cancel_timeout_s` more."""
        tasks = {job.task for job in self._jobs.running if job.task is not None}
        if not tasks:
            return
        _, late_tasks = await asyncio.wait(tasks, timeout=self._drain_s)
        if not late_tasks:
            return
        job_count = sum(isinstance(work, LockedJob) for work in self._jobs.running)  # each request logs its own error
        for task in late_tasks:
            self._jobs.cancel_task(task)
        if job_count:
            log.warning(
                "Queue %s: %d jobs still ran after drain_s (%g s). They are returned, and run again.",
                self._queue_name,
                job_count,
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
