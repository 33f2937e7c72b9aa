"""Holds the jobs of one queue back during an outage. `calls/outages.py` decides what an outage is, and when to probe.

    a job fails ─► held: it stays locked, but has no slot and no permit ─► its turn ─► the same attempt again

A function is closed while `HELD_MAX` of its jobs are held and no success has counted since they failed. Its other jobs
then stay in the queue, or go back there. After each failed probe, and after each success, one of them may start as a
scout: all held jobs may be faulty, and only other jobs can show that.

A job that still fails as a probe after `HOLD_S` goes back, too. The process that gets the new jobs of a quiet queue
may always be another one, and only that one can judge it. Or the outage may be that of this process alone.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import Counter, deque
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.app.calls.outages import Outages
from redbroker.app.jobs.job import TryAgain
from redbroker.app.jobs.reporter import build_job_key
from redbroker.base.background import TaskSet

if TYPE_CHECKING:
    from redbroker.app.calls.outage_rule import Call
    from redbroker.app.calls.permit import Permit
    from redbroker.app.calls.probes import Probes
    from redbroker.app.jobs.limits.limiter import Limiter
    from redbroker.app.jobs.locked_partition import LockedJob
    from redbroker.app.retries import Retry
    from redbroker.client.clock import Clock

HELD_MAX = 10
HOLD_S = 60.0
HANDOVER_S = 5.0
"""For so long, a job that went back after `HOLD_S` keeps its outage open, because it may come here again."""
DELAY_MS = 2_000
DELAY_MS_MAX = 60_000
"""After this delay, a job that was put back is offered again."""
GAP_MS = 1
"""Jobs that were put back are due so far apart. Very many of them then leave time for the jobs of other functions."""
DELAY_STEP_MS = 500
"""Delays are multiples of this, because neighbouring jobs with the same delay are stored together."""
FAULTY_MAX = 10_000
PASSED_OVER_MAX = 100
"""So many jobs that have failed before are put back in search of a scout. The queue offers them before newer ones."""


class Turn(NamedTuple):
    """A held job that may run again, with its permit if the queue has limits."""

    job: LockedJob
    permit: Permit | None


class JobOutages:
    """The jobs of one queue that wait for an outage in this process.

    name          begins its log lines
    functions     the names of all functions of the queue
    has_untried   returns whether jobs of a function wait in this process or in the queue, as far as that is known
    can_hold      False if each job that is returned has had an attempt. Then no failure is excused
    """

    def __init__(
        self,
        name: str,
        clock: Clock,
        probes: Probes,
        *,
        functions: Collection[str],
        has_untried: Callable[[str], bool],
        can_hold: bool,
    ) -> None:
        self.outages = Outages(name, clock, probes)
        self._probes = probes
        self._can_hold = can_hold
        self._clock = clock
        self._has_untried = has_untried
        self._context = contextvars.copy_context()
        self.held: dict[LockedJob, str] = {}
        """The jobs whose last failure was excused, with their functions, also while they run again."""
        self.closed = set[str]()
        self.turns = deque[Turn]()
        """These jobs get the next free slots."""
        # The held jobs of each function since whose failure no success has counted, the oldest first.
        self._unanswered: dict[str, list[LockedJob]] = {function: [] for function in functions}
        self._waiters: dict[LockedJob, asyncio.Task[None]] = {}
        self._held_since_s: dict[LockedJob, float] = {}
        self._handed_over: dict[LockedJob, str] = {}  # with their functions, for `HANDOVER_S`
        self._handovers = TaskSet()
        self._wants_scout = set[str]()
        self._passed_over_counts = Counter[str]()  # since the last scout of each function
        self._faulty_keys: dict[str, None] = {}  # of the jobs that were found to be at fault, the oldest first
        self._put_back_count = 0
        self._last_due_ms = 0  # of the job that was put back last
        self._is_stopping = False
        self.limiter: Limiter | None = None
        self.on_change: Callable[[], object] = lambda: None
        """Called when a job has its turn, or when more jobs may be locked."""

    # --- for the fetcher -----------------------------------------------------------------------------------------

    def count_lockable(self, max_jobs: int) -> int:
        """Return how many of `max_jobs` jobs should be locked: only scouts, if all functions are closed."""
        if len(self.closed) < len(self._unanswered):
            return max_jobs
        return min(max_jobs, len(self._wants_scout))

    def count_put_back(self) -> int:
        """Return at least the number of jobs that this process has put back, and that still wait for the outage."""
        if self._put_back_count and not self.held and self._now_ms() > self._last_due_ms:
            self._put_back_count = 0
        return self._put_back_count

    # --- for the processor ---------------------------------------------------------------------------------------

    async def excuses(self, job: LockedJob, function: str, call: Call, error: Exception, retry: Retry) -> bool:
        """Return True if an outage may have caused a failure. The caller must then leave the job locked."""
        if not self._may_hold(error, retry):
            return False
        key = build_job_key(job)
        is_excused = await self.outages.excuses(
            function,
            job,
            call,
            error,
            retry,
            has_untried=lambda: self._has_untried(function),
            was_at_fault=key in self._faulty_keys,
            name=key,
        )
        if is_excused:
            is_failed_probe = job in self._unanswered[function]
            if is_failed_probe:
                self._wants_scout.add(function)
            else:
                self._unanswered[function].append(job)
                self._held_since_s[job] = self._clock.now_s()
            self.held[job] = function
        elif retry._lists_as_outage(error):
            self._faulty_keys[key] = None
            if len(self._faulty_keys) > FAULTY_MAX:
                del self._faulty_keys[next(iter(self._faulty_keys))]
        return is_excused

    def note_success(self, job: LockedJob, function: str, call: Call) -> None:
        """Note that a call has done a job. If its function is closed, the next scout may start."""
        self.outages.note_success(function, call, job)
        if function in self.closed:
            self._wants_scout.add(function)
            self.on_change()

    def expects_outage(self, job: LockedJob, retry: Retry, error: Exception) -> bool:
        """Return whether `excuses` will probably return True for this failure of a running job. It changes nothing."""
        if not self._may_hold(error, retry) or build_job_key(job) in self._faulty_keys:
            return False
        function = self.held.get(job)
        if function is not None and job not in self._unanswered[function]:  # a success has counted since it failed
            return False
        return retry._lists_as_outage(error) or self._probes.concerns(error)

    # --- for the executor ----------------------------------------------------------------------------------------

    def admit(self, job: LockedJob, function: str | None) -> bool:
        """Return whether a job that is not held may start. If not, put it back into the queue."""
        if function not in self.closed:
            return True
        if function in self._wants_scout:
            may_pass_over = self._passed_over_counts[function] < PASSED_OVER_MAX
            if not (may_pass_over and self.outages.has_failed_before(function, build_job_key(job))):
                self._wants_scout.remove(function)
                del self._passed_over_counts[function]
                return True
            self._passed_over_counts[function] += 1
        self._put_back(job)
        return False

    def note_no_permit(self, function: str | None) -> None:
        """Let another scout start in place of one that a limit has refused."""
        if function in self.closed:
            self._wants_scout.add(function)

    def note_ended(self, job: LockedJob) -> None:
        """Let a held job wait for its next turn after its task has ended, or forget it if it is finished or lost."""
        function = self.held[job]
        if self._is_stopping:
            job.finish("return")
        if job.is_locked and self._clock.now_s() - self._held_since_s[job] >= HOLD_S:
            job.finish("return")
            self._release(job)
            self._handed_over[job] = function
            self._handovers.start(self._end_handover(job))
        elif job.is_locked:
            # As `job.task`, it is cancelled if the lock is lost.
            job.task = self._waiters[job] = asyncio.create_task(self._wait_for_turn(job), context=self._context.copy())
            job.task.add_done_callback(lambda waiter: self._end_wait(job, waiter))
            self._make_room(function)
        else:
            self._forget(job)
        self._update(function)

    def return_all(self) -> None:
        """Return the held jobs to the queue, because the app stops. Those that run now follow when they fail."""
        self._is_stopping = True
        self._handovers.cancel()
        for job in list(self._waiters):
            job.finish("return")
            self._forget(job)
        while self.turns:
            self.drop(self.turns.pop())

    def drop(self, turn: Turn) -> None:
        """Give up a job that has its turn, and return it to the queue unless its lock is lost."""
        if turn.permit is not None:
            turn.permit.release()
        turn.job.finish("return")
        self._forget(turn.job)

    # --- for the runner ------------------------------------------------------------------------------------------

    def list_outages(self) -> dict[str, dict[str, Any]]:
        """Return the oldest outage of each function that waits for one, in the form of `Outages.health`."""
        outages = {}
        function_of = self.held | self._handed_over
        for function in set(function_of.values()):
            jobs = [job for job in function_of if function_of[job] == function]
            if outage := self.outages.health(jobs):
                outages[function] = outage
        return outages

    def count_waiting(self) -> int:
        """Return how many held jobs do not run now."""
        return len(self._waiters) + len(self.turns)

    def is_resting(self) -> bool:
        """Return whether no held job can start before the clock moves or a call succeeds."""
        permit_wait_count = 0 if self.limiter is None else self.limiter.count_refused_renewals()
        return self.count_waiting() <= self.outages.count_resting() + permit_wait_count

    # --- inside --------------------------------------------------------------------------------------------------

    def _may_hold(self, error: Exception, retry: Retry) -> bool:
        """Return whether the options of a job let it run again after this error. It may have charged a card by now."""
        # With `TryAgain`, the function has chosen a delay, even if a listed error is its cause.
        if not self._can_hold or isinstance(error, TryAgain):
            return False
        return retry._lists_as_outage(error) or retry.again(1, error)

    async def _wait_for_turn(self, job: LockedJob) -> None:
        """Wait until a job may run again and has a permit, and add it to `turns`."""
        function = self.held[job]
        is_probe = await self.outages.wait_for_turn(job)
        # A probe does not wait for a permit. A faulty job would get them all, and no other job could succeed.
        while is_probe and not self._has_room(job):
            is_probe = await self.outages.wait_for_turn(job)
        if not is_probe:
            self._unanswered[function].remove(job)
            self._update(function)
        permit = None if self.limiter is None else await self.limiter.wait_for_permit(job)
        del self._waiters[job]
        self.turns.append(Turn(job, permit))
        self.on_change()

    def _end_wait(self, job: LockedJob, waiter: asyncio.Task[None]) -> None:
        """Forget a job whose wait has ended without a turn, as after the loss of its lock."""
        if self._waiters.get(job) is waiter:
            job.finish("return")
            self._forget(job)

    async def _end_handover(self, job: LockedJob) -> None:
        await self._clock.sleep(HANDOVER_S)
        del self._handed_over[job]
        self.outages.forget(job)

    def _has_room(self, job: LockedJob) -> bool:
        return self.limiter is None or self.limiter.has_room_for(job)

    def _make_room(self, function: str) -> None:
        """Put the oldest held jobs of a function back, until `HELD_MAX` are left. Another process may run them."""
        unanswered = self._unanswered[function]
        excess_count = max(0, len(unanswered) - HELD_MAX)
        resting_jobs = [job for job in unanswered if job in self._waiters]
        for job in resting_jobs[:excess_count]:
            self._put_back(job)
            self._forget(job)

    def _put_back(self, job: LockedJob) -> None:
        """Return a job to the queue with a delay. It loses no attempt."""
        now_ms = self._now_ms()
        delay_ms = min(max(DELAY_MS, self._last_due_ms + GAP_MS - now_ms), DELAY_MS_MAX)
        self._last_due_ms = now_ms + delay_ms
        self._put_back_count += 1
        job.finish("return", delay_ms // DELAY_STEP_MS * DELAY_STEP_MS)

    def _forget(self, job: LockedJob) -> None:
        self.outages.forget(job)
        self._release(job)

    def _release(self, job: LockedJob) -> None:
        """Stop holding a job. `outages` still knows it."""
        function = self.held.pop(job)
        del self._held_since_s[job]
        if job in self._unanswered[function]:
            self._unanswered[function].remove(job)
        if waiter := self._waiters.pop(job, None):
            waiter.cancel()
        self._update(function)

    def _update(self, function: str) -> None:
        """Close or open a function, by the number of its held jobs."""
        if len(self._unanswered[function]) >= HELD_MAX:
            self.closed.add(function)
        else:
            self.closed.discard(function)
            self._wants_scout.discard(function)
        if not self._is_stopping:
            self.on_change()

    def _now_ms(self) -> int:
        return round(self._clock.now_s() * 1000)
