"""Lets a job that waits for a result lend its slot, so that the awaited job can run although all slots are taken.

A lent slot is only for jobs that may be awaited. If any job could have it, thousands of parents ahead of their sub-jobs
would all start, each with a thread or a child, and then reach their time limits together. So the fetcher searches:

    lock jobs, new ones first ──► may be awaited ──► runs in a lent slot
                              └─► any other ───────► is returned at once, and loses no attempt

A queue lends only while its jobs wait for that very queue, directly or through other queues of this process that are
full of waiting jobs. Otherwise it keeps its order and its `concurrency`, which a program may use as a lock.
With `concurrency=1` it never lends: its jobs may share what only one of them can use at a time.

A lender continues as soon as its wait ends, because the job in its slot may need a lock that it holds.
It keeps its permit, because `max_running` may protect what it has begun.
"""

import asyncio
import contextlib
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from redbroker.base.folded_log import Reminders
from redbroker.base.progress import DueStep
from redbroker.features.jobs.app.lending.polls import Polls
from redbroker.features.jobs.rules.records import read_job_id, wants_result
from redbroker.features.jobs.rules.set_ids import read_set_header

if TYPE_CHECKING:
    from redbroker.app.calls.chain import Counts
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.result_waits import WaitEvent
    from redbroker.features.jobs.app.work import Work
    from redbroker.features.jobs.app.worker import Worker

log = logging.getLogger(__name__)


NESTED_JOBS_MAX = 1_000
NESTED_CHILDREN_MAX = 64
"""A job in a lent slot can wait, and lend it again. So many jobs can have begun beyond twice `concurrency`."""
FIX = "Fix: give the awaited functions a queue of their own, in which no job waits for a result."


@dataclass
class Demand:
    """The jobs of one queue for which jobs of any queue wait in this process. `ids` counts the waits for each."""

    ids: Counter[str] = field(default_factory=Counter)
    on_new_wait: Callable[[], None] = lambda: None
    list_blocking_queues: Callable[[], Collection[str]] = tuple


class LentSlots:
    """The `running` jobs of one queue that wait for results. `demands` is shared by the queues of an app, by name."""

    def __init__(
        self,
        queue: QueueOptions,
        worker: Worker,
        demands: defaultdict[str, Demand],
        *,
        running: Collection[Work],
        counts: Counts,
        find_function: Callable[[ConsumerRecord], str | None],
        is_at_limit: Callable[[], bool],
        on_new_wait: Callable[[], None],
    ) -> None:
        self._queue = queue
        self._concurrency = worker.concurrency
        has_children = any(target.own_process for target in worker.targets.values())
        self._begun_max = 2 * worker.concurrency + (NESTED_CHILDREN_MAX if has_children else NESTED_JOBS_MAX)
        self._demands = demands
        self._demand = demands[queue.name]
        self._demand.on_new_wait = on_new_wait
        self._demand.list_blocking_queues = self._list_blocking_queues
        self._awaited_queues = Counter[str]()
        self._running = running
        self._counts = counts
        self._find_function = find_function
        self._is_at_limit = is_at_limit
        self._loop = asyncio.get_running_loop()
        self._reminders = Reminders(log)
        self._lenders = set["Work"]()
        self._parent_functions = Counter[str | None]()  # of the jobs in `waits` that have `result=` themselves
        self._answer_count = 0
        self._polls = dict["Work", Polls]()
        self._has_new_wait = asyncio.Event()
        # The jobs that gave up a wait while no job could start: the awaited queue, and the failures until then.
        self._gave_up = dict["Work", tuple[str, int]]()
        self.waits = dict["Work", Counter[tuple[str, str]]]()
        """For each running job that has ever waited, the queues and ids of the jobs for which it waits now."""

    @property
    def lender_count(self) -> int:
        """How many jobs wait for a result."""
        return len(self._lenders)

    @property
    def longest_awaited_id(self) -> str | None:
        """The id of the job of this queue for which this process has waited longest."""
        return next(iter(self._demand.ids), None)

    @property
    def awaited_ids(self) -> list[str]:
        """The ids of the jobs of this queue for which this process waits, the oldest wait first."""
        return list(self._demand.ids)

    def is_lender(self, job: Work) -> bool:
        """Return whether a job waits for a result."""
        return job in self._lenders

    def list_awaited(self, job: Work) -> list[tuple[str, str]]:
        """Return the queues and ids of the jobs for which a job waits, with `result()` or by polling."""
        awaited_jobs = list(self.waits.get(job, ()))
        if job in self._polls:
            awaited_jobs += self._polls[job].list_polled(self._loop.time())
        return awaited_jobs

    async def wait_for_waits(self) -> None:
        """Return as soon as a running job has waited for a result, or has read a status."""
        if not self.waits and not self._polls:
            self._has_new_wait.clear()
            await self._has_new_wait.wait()

    def count_free(self) -> int:
        """Return how many jobs can start in lent slots. That is 0 while an ordinary slot is free."""
        if self._concurrency == 1:
            return 0
        begun_count = len(self._running)
        if not self._demand.ids or begun_count < self._concurrency or not self._waits_for_itself():
            return 0
        slot_count = min(self._concurrency + len(self._lenders), self._begun_max)
        return max(0, slot_count - begun_count)

    def _waits_for_itself(self) -> bool:
        """Return whether the waits of this queue's jobs lead back to it."""
        reached_queues = list(self._awaited_queues)
        for queue in reached_queues:  # the list grows
            if queue == self._queue.name:
                return True
            blocking_queues = self._demands[queue].list_blocking_queues()
            reached_queues += [name for name in blocking_queues if name not in reached_queues]
        return False

    def _list_blocking_queues(self) -> Collection[str]:
        """Return the queues for which this queue's jobs wait, if these jobs leave no room for another one."""
        slot_count = min(self._concurrency, self._queue.limit.running_max or self._concurrency)
        return self._awaited_queues if self.lender_count >= slot_count else ()

    def may_borrow(self, job: Work) -> bool:
        """Return whether a job may run in a lent slot: this process waits for it, or another process may."""
        record = job.record
        if not wants_result(record):
            return False
        if read_job_id(record) in self._demand.ids or self._find_function(record) not in self._parent_functions:
            return True
        membership = read_set_header(record)
        if membership is None:
            return False
        set_id, _ = membership
        return set_id.id in self._demand.ids  # its final job is awaited

    def should_keep(self, job: Work) -> bool:
        """Return whether a locked job should stay here for a lent slot: if returned, it goes behind the backlog."""
        return 0 < len(self._lenders) < len(self._running) and self._waits_for_itself() and self.may_borrow(job)

    def report(self, job: Work, event: WaitEvent, queue: str, job_id: str) -> None:
        """Note that a job polls the job `job_id` of `queue`, or begins or ends a wait for it, in any event loop."""
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            if asyncio.get_running_loop() is self._loop:
                self._note_event(job, event, queue, job_id)
            else:  # the awaited job belongs to another app
                self._loop.call_soon_threadsafe(self._note_event, job, event, queue, job_id)

    def _note_event(self, job: Work, event: WaitEvent, queue: str, job_id: str) -> None:
        # A task or a thread of a job can outlive it. Its waits do not count then.
        if job not in self._running:
            return
        self._has_new_wait.set()
        if event in ("polled", "gave_up"):
            self._note_poll(job, queue, job_id)
        if event == "began":
            self._begin_wait(job, queue, job_id)
        elif event != "polled" and (queue, job_id) in self.waits.get(job, ()):
            self._end_wait(job, queue, job_id, is_answered=event == "answered")

    def _note_poll(self, job: Work, queue: str, job_id: str) -> None:
        """Note a read of a status, unless it is that of the job itself or its set: that is a check for a cancel."""
        membership = read_set_header(job.record)
        is_own_set = membership is not None and membership[0].id == job_id
        if job.task is None or is_own_set or job_id == read_job_id(job.record):
            return
        if job not in self._polls:
            self._polls[job] = Polls()
            job.task.add_done_callback(lambda _: self._polls.pop(job))
        self._polls[job].add(queue, job_id, self._loop.time())

    def _begin_wait(self, job: Work, queue: str, job_id: str) -> None:
        if job not in self.waits:
            self.waits[job] = Counter()
            if wants_result(job.record):
                self._parent_functions[self._find_function(job.record)] += 1
        self.waits[job][queue, job_id] += 1
        self._lenders.add(job)
        self._awaited_queues[queue] += 1
        self._demands[queue].ids[job_id] += 1
        for demand in self._demands.values():
            if demand.ids:  # this wait may close a circle through any awaited queue
                demand.on_new_wait()

    def _end_wait(self, job: Work, queue: str, job_id: str, *, is_answered: bool) -> None:
        is_full = len(self._running) >= self._concurrency or self._is_at_limit()
        if is_answered:
            self._answer_count += 1
            self._gave_up.pop(job, None)
        elif is_full and self._are_all_waiting:
            self._gave_up[job] = queue, self._failure_count
        _decrement(self._demands[queue].ids, job_id)
        _decrement(self._awaited_queues, queue)
        _decrement(self.waits[job], (queue, job_id))
        if not self.waits[job]:
            self._lenders.discard(job)

    def forget(self, job: Work) -> None:
        """Forget a job in `waits` whose attempt has ended. Warn if it has failed after a wait that may be a deadlock.

        One process cannot know that for sure: other processes may hold the permits, or run the other queue.
        """
        for queue, job_id in self.waits.pop(job).elements():
            _decrement(self._awaited_queues, queue)
            _decrement(self._demands[queue].ids, job_id)
        self._lenders.discard(job)
        if wants_result(job.record):
            _decrement(self._parent_functions, self._find_function(job.record))
        if job not in self._gave_up:
            return
        awaited_queue, earlier_failure_count = self._gave_up.pop(job)
        if self._failure_count > earlier_failure_count:
            self._reminders.warn(
                "Queue %s: a job got no result from queue %s in time, while waiting jobs took up all of concurrency or"
                " of a limit such as max_running. They may keep the awaited jobs from starting. %s",
                self._queue.name,
                awaited_queue,
                FIX,
            )

    def list_due_steps(self) -> list[DueStep]:
        """Return the step `handle` while all running jobs wait, and keep the awaited jobs from starting."""
        if not self._demand.ids or not self._are_all_waiting:
            return []
        if 0 < self._queue.limit.running_max <= self.lender_count:
            cause = "they take up the max_running of the queue"
        elif self.lender_count >= self._begun_max:
            cause = "a process begins no more jobs than that"
        else:
            return []
        reason = f"all running jobs ({self.lender_count}) wait for results, and {cause}. {FIX}"
        return [DueStep("handle", partition=None, marker=self._answer_count, reason=reason)]

    @property
    def _are_all_waiting(self) -> bool:
        return len(self._lenders) == len(self._running)

    @property
    def _failure_count(self) -> int:
        return self._counts.retried + self._counts.dead


def _decrement[K: Hashable](counts: Counter[K], key: K) -> None:
    """Lower a count, and delete its key at 0."""
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
