"""Reports a queue as stalled if all its running jobs wait for jobs of that queue, and keep these from starting.

A job waits with `result()`, or by polling. The status of the awaited jobs decides: there is no stall while one of them
is delayed, runs in another process, or belongs to another queue. This only reads, so a wrong guess changes no result.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.progress import STALLED_S, DueStep
from redbroker.engine.metadata.configs import PAUSED
from redbroker.features.jobs.app.lending.awaited_jobs import AWAITED_MAX, AwaitedJobs, NeededJob
from redbroker.features.jobs.app.lending.lent_slots import FIX
from redbroker.features.jobs.app.stores import get_queue_store
from redbroker.features.jobs.rules.records import read_job_id
from redbroker.features.jobs.storage.origin import Origin

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.app.lending.lent_slots import LentSlots
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.work import Work
    from redbroker.features.jobs.app.worker import Worker

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 5.0


class BlockedJob(NamedTuple):
    """An awaited job that cannot start because of the `option`. It may also wait up to `backoff_s` for a retry."""

    id: str
    option: str
    backoff_s: float


class DeadlockWatch:
    """Checks the `running` jobs of one queue. `list_outages` returns the functions that wait for an outage."""

    def __init__(
        self,
        queue: QueueOptions,
        worker: Worker,
        sender: Sender,
        *,
        running: Collection[Work],
        slots: LentSlots,
        awaited_jobs: AwaitedJobs,
        find_function: Callable[[ConsumerRecord], str | None],
        list_outages: Callable[[], Collection[str]],
    ) -> None:
        self._queue = queue
        self._worker = worker
        self._awaited_jobs = awaited_jobs
        self._store = get_queue_store(sender, queue.name)
        self._running = running
        self._slots = slots
        self._find_function = find_function
        self._list_outages = list_outages
        self._blocked_jobs = list[BlockedJob]()

    def list_due_steps(self) -> list[DueStep]:
        """Return the step `handle` if the last check has found that the running jobs block those that they await."""
        if not self._blocked_jobs or not self._running:
            return []
        reason = (
            f"all running jobs ({len(self._running)}) wait for jobs of this queue, with result() or status(), and"
            f" take up the {self._blocked_jobs[0].option} that those need. {FIX}"
        )
        blocked_ids = {job.id for job in self._blocked_jobs}
        backoff_s = max(job.backoff_s for job in self._blocked_jobs)
        return [DueStep("handle", partition=None, marker=blocked_ids, reason=reason, limit_s=STALLED_S + backoff_s)]

    async def run(self) -> None:
        """Check at intervals while jobs wait, until cancelled."""
        while True:
            if not self._blocked_jobs:
                await self._slots.wait_for_waits()
            await asyncio.sleep(CHECK_INTERVAL_S)
            try:
                self._blocked_jobs = await self._find_blocked_jobs()
            except Exception as error:  # such as a set that cannot be decoded, which must not stop the queue
                log.debug("Queue %s: the awaited jobs cannot be checked: %s", self._queue.name, error)
                self._blocked_jobs = []

    async def _find_blocked_jobs(self) -> list[BlockedJob]:
        """Return the awaited jobs that do not run. Return none if a running job works, or its wait can end."""
        waits_by_job = [self._slots.list_awaited(job)[:AWAITED_MAX] for job in self._running]
        if not all(waits_by_job):
            return []
        running_ids = {read_job_id(job.record) for job in self._running}
        blocked_jobs = []
        for queue, awaited_id in {wait for waits in waits_by_job for wait in waits}:
            for needed_job in await self._awaited_jobs.load_needed_jobs(queue, awaited_id):
                if needed_job.id in running_ids:
                    continue
                blocked_job = await self._check_blocked(needed_job)
                if blocked_job is None:
                    return []
                blocked_jobs.append(blocked_job)
        return blocked_jobs

    async def _check_blocked(self, job: NeededJob) -> BlockedJob | None:
        """Return how the running jobs keep an unfinished job from starting, or None if they do not."""
        state = job.state
        origin = Origin.from_state(state)
        target = self._worker.targets.get(origin.function)
        if target is None or state.queue != self._queue.name or state.is_running or origin.due_ms > state.now_ms:
            return None
        if len(self._running) >= self._worker.concurrency and not self._slots.count_free():
            option = "concurrency"
        else:
            option = await self._find_taken_limit(job, origin)
        backoff_s = target.retry.pause_s(state.attempt) if state.attempt else 0.0
        return BlockedJob(job.id, option, backoff_s) if option else None

    async def _find_taken_limit(self, needed_job: NeededJob, origin: Origin) -> str:
        """Return a limit of which the running jobs have the permits that a job needs, or an empty string."""
        records = [job.record for job in self._running]
        function_records = [record for record in records if self._find_function(record) == origin.function]
        function_limit = self._worker.targets[origin.function].limit
        shared_option = ""
        for limit, holders in ((self._queue.limit, records), (function_limit, function_records)):
            if limit.running_max and holders:
                shared_option = "max_running"
                if len(holders) >= limit.running_max:
                    return shared_option
            if limit.per_key_max and holders:
                key = needed_job.key or await self._awaited_jobs.load_key(origin)
                holder_count = sum(record.key == key for record in holders)
                if holder_count or key is None:
                    shared_option = "max_running_per_key"
                if holder_count >= limit.per_key_max:
                    return shared_option
        # Other processes must have the remaining permits, unless something else explains the wait.
        has_rate = self._queue.limit.starts_max or function_limit.starts_max
        if not shared_option or has_rate or needed_job.state.attempt or origin.function in self._list_outages():
            return ""
        configs = await self._store.load_configs()
        return "" if configs.get(PAUSED) == "true" else shared_option
