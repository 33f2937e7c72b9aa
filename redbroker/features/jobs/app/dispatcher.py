"""Carries out `start_rule.py` for the jobs of one queue: it alone starts jobs, and gives them back.

The rule is asked when a job arrives, when a slot is free, when a permit is refused, each second, and at a stop.
docs/internals/jobs.md draws the life of a job.
"""

import asyncio
import contextvars
from collections import defaultdict
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.base.background import start_own_task
from redbroker.features.jobs.app.locked_partition import LockedJob
from redbroker.features.jobs.app.result_waits import IN_LENT_SLOT
from redbroker.features.jobs.app.start_rule import HOLD_S_MAX, Facts, GiveBack, Keep, Slot, decide

if TYPE_CHECKING:
    from redbroker.features.jobs.app.held_jobs import HeldJobs
    from redbroker.features.jobs.app.job_processor import JobProcessor
    from redbroker.features.jobs.app.lending.awaited_jobs import AwaitedJobs
    from redbroker.features.jobs.app.lending.lent_slots import LentSlots
    from redbroker.features.jobs.app.lending.search_pace import SearchPace
    from redbroker.features.jobs.app.limits.limiter import Limiter
    from redbroker.features.jobs.app.outages.job_outages import JobOutages
    from redbroker.features.jobs.app.work import Work

RESTING_MAX = 1_000_000
"""So many jobs of a partition can wait for an outage before they hold up newer ones."""
AFTER_FAILED_CALL = GiveBack(delay_ms=1_000)


class Dispatcher:
    """Moves the `jobs` of one queue from waiting to running, or back to the queue.

    run_job       runs a job that has got a slot, and calls `note_ended` of the dispatcher that it gets
    has_room      is set when `refill_threshold` is reached, or may have been. The fetcher clears it
    suspect_from  the lowest attempt number that can be a job's last
    """

    def __init__(
        self,
        jobs: HeldJobs,
        *,
        run_job: Callable[[LockedJob, Dispatcher], Coroutine[Any, Any, None]],
        has_room: asyncio.Event,
        concurrency: int,
        suspect_from: int,
        lent_slots: LentSlots,
        awaited_jobs: AwaitedJobs,
        search_pace: SearchPace,
        processor: JobProcessor,
        limiter: Limiter | None,
        outages: JobOutages,
    ) -> None:
        self._run_job = run_job
        self._suspect_from = suspect_from
        self._processor = processor
        self._limiter = limiter
        self._outages = outages
        self._context = contextvars.copy_context()
        self._loop = asyncio.get_running_loop()
        self._hold_timer: asyncio.TimerHandle | None = None
        self._suspect_job: LockedJob | None = None
        self.jobs = jobs
        self.lent_slots = lent_slots
        self.awaited_jobs = awaited_jobs
        self.search_pace = search_pace
        self.concurrency = concurrency
        self.ended_count = 0
        """The number of jobs whose task has ended."""
        self.refill_threshold = concurrency - 1
        """If no more jobs than this wait or run, more should be locked. The fetcher adjusts it."""
        self.has_room = has_room
        self.offer_to_requests: Callable[[], None] = lambda: None
        """Lets the replier claim the free slots."""
        self.on_job_ended: Callable[[], None] = lambda: None
        """Lets the replier claim the slot and the permit of a job."""

    # --- what the fetcher asks -----------------------------------------------------------------------------------

    def count_wanted(self, max_jobs: int) -> int:
        """Return how many of `max_jobs` jobs are worth locking now."""
        if not self._outages.can_start_any or self._holds_suspect_job():
            return 0
        return max_jobs if self._limiter is None else self._limiter.count_lockable(max_jobs)

    def count_resting(self) -> int:
        """Return how many jobs may wait in the queue for the end of an outage, or for another version of the app."""
        return RESTING_MAX if self._outages.resting.functions else self._processor.unknown_job_count

    # --- events --------------------------------------------------------------------------------------------------

    async def accept(self, jobs: list[LockedJob]) -> int:
        """Take the jobs that a read has locked in one partition. Return how many were set aside without a slot."""
        locked_count = len(jobs)
        try:
            if self._limiter is not None:
                await self._line_up(self._limiter, jobs)
                jobs = [job for job in jobs if job.is_locked]
        finally:  # at a stop, the waiting jobs are given back
            self._hold(jobs)
        earlier_resting_count = self._outages.resting.added_count
        self.start_waiting_jobs()
        return locked_count - len(jobs) + self._outages.resting.added_count - earlier_resting_count

    def start_waiting_jobs(self) -> None:
        """Offer the free and the lent slots to the waiting jobs. Jobs whose lock was lost meanwhile are dropped."""
        waiting = self.jobs.waiting
        running = self.jobs.running
        while waiting and len(running) + self.jobs.claimed_count < self.concurrency:
            job = waiting.popleft()
            if not job.is_locked:
                continue
            if self._outages.paces:
                self._carry_out(job, self._ask_outages(job, Facts(Slot.FREE)))
            else:  # the free slot is the only fact, so the answer is known. This runs for each job
                self._start(job, self._context.copy())
        if self.lent_slots.waits:
            self._fill_lent_slots()
        if waiting and self._hold_timer is None:
            self._hold_timer = self._loop.call_later(HOLD_S_MAX, self._review_held_jobs)

    def offer_lent_slots(self) -> None:
        """Fill the lent slots with jobs that wait here, and let the fetcher search for more."""
        self._fill_lent_slots()
        self.offer_to_requests()
        self.search_pace.delay_s = 0.0
        self.has_room.set()

    async def note_refused(self, refused_jobs: Sequence[LockedJob]) -> None:
        """Give back the jobs that have got no permit, and those that wait here for the same limits."""
        assert self._limiter is not None
        waiting = self.jobs.waiting
        full_lines = self._limiter.find_full_lines(refused_jobs, waiting)
        is_queue_full = not self._limiter.has_queue_room
        facts = {job: Facts(full_line=full_lines.get(job), lacks_permit=True) for job in refused_jobs}
        if full_lines or is_queue_full:
            facts |= {job: Facts(full_line=full_lines.get(job), lacks_permit=is_queue_full) for job in waiting}
            self._keep_held(facts)
        await self._give_back_or_park(self._limiter, facts)

    def note_ended(self, work: Work) -> None:
        """Free the slot of a job or request whose task ends. Offer it first to the other of these kinds."""
        self.jobs.running.discard(work)
        if work in self.lent_slots.waits:
            self.lent_slots.forget(work)
        if isinstance(work, LockedJob):
            self.ended_count += 1
            self.on_job_ended()
            self.note_slots_changed()
        else:
            self.note_slots_changed()
            self.offer_to_requests()

    def note_slots_changed(self) -> None:
        """Start waiting jobs in the free slots, and let the fetcher lock more if there is room."""
        if self.jobs.waiting:
            self.start_waiting_jobs()
        if self.jobs.held_count <= self.refill_threshold or self.lent_slots.waits:
            self.has_room.set()

    def stop(self) -> None:
        """Give back all jobs that do not run."""
        if self._hold_timer is not None:
            self._hold_timer.cancel()
        while self.jobs.waiting:
            self._carry_out(self.jobs.waiting.pop(), Facts(is_stopping=True))

    # --- collecting facts ----------------------------------------------------------------------------------------

    async def _line_up(self, limiter: Limiter, jobs: Sequence[LockedJob]) -> None:
        """Park the jobs that would overtake older ones under a limit."""
        for job in await limiter.line_up_by_key(jobs):
            self.give_back(job, AFTER_FAILED_CALL)
        jobs = [job for job in jobs if job.is_locked]
        if self._outages.paces:  # jobs that wait for an outage must not stand in line before newer ones
            for job in jobs:
                self._carry_out(job, self._ask_outages(job, Facts()))
        lines = await limiter.find_lines([job for job in jobs if job.is_locked and not self._is_suspect(job)])
        await self._give_back_or_park(limiter, {job: Facts(full_line=line) for job, line in lines.items()})

    def _hold(self, jobs: Sequence[LockedJob]) -> None:
        """Add jobs to the waiting ones. A suspect goes first, because no others are locked until it has ended."""
        waiting = self.jobs.waiting
        for job in jobs:
            if not job.follows_expired_lock or not self._is_suspect(job):  # the first test saves a call for each job
                waiting.append(job)
            elif self._carry_out(job, Facts(is_second_suspect=self._holds_suspect_job())) is Keep.HOLD:
                self._suspect_job = job
                waiting.appendleft(job)

    def _fill_lent_slots(self) -> None:
        while self.jobs.waiting and self.lent_slots.count_free():
            job = self.jobs.waiting.popleft()
            if not job.is_locked:
                continue
            facts = self._ask_lent_slots(job)
            if facts.may_borrow:
                facts = self._ask_outages(job, facts)
            if self._carry_out(job, facts) is Keep.START:
                self.search_pace.note_found()
            elif not facts.may_borrow:
                self.search_pace.note_returned(job.record)

    def _ask_lent_slots(self, job: LockedJob) -> Facts:
        """Return the facts for a lent slot. A job can be awaited itself, or stand before an awaited one of its key."""
        if self.lent_slots.may_borrow(job):
            return Facts(Slot.LENT, may_borrow=True)
        turn_count = 0 if self._limiter is None else self._limiter.count_turns(job)
        if not turn_count or not self.awaited_jobs.may_have_key_of(job):
            return Facts(Slot.LENT)
        # With several turns, it could take the last permit of its key, and then wait like the others.
        return Facts(Slot.LENT, may_borrow=turn_count == 1, may_be_overtaken=turn_count > 1)

    def _review_held_jobs(self) -> None:
        """Ask the rule about each waiting job. Set the timer again if some stay."""
        self._hold_timer = None
        waiting = self.jobs.waiting
        now_s = self._loop.time()
        for _ in range(len(waiting)):
            job = waiting.popleft()
            facts = Facts(held_s=now_s - job.since_s, expects_lent_slot=self.lent_slots.should_keep(job))
            if self._carry_out(job, facts) is Keep.HOLD:
                waiting.append(job)
        self.has_room.set()
        if waiting:
            self._hold_timer = self._loop.call_later(HOLD_S_MAX, self._review_held_jobs)

    def _ask_outages(self, job: LockedJob, facts: Facts) -> Facts:
        """Add to the facts whether a job waits for an outage. If not, it may have used up a turn to try."""
        function = self._processor.find_function(job.record)
        if function is None or function not in self._outages.paces or self._processor.has_expired(job):
            return facts
        has_room = self._limiter is None or self._limiter.has_room_for(job)
        rest_ms = self._outages.admit(job, function, has_room=has_room, slot_count=self.concurrency)
        if rest_ms is not None and self._limiter is not None:
            self._limiter.note_dropped(job)
            if not self._outages.is_away(function):
                self._limiter.step_aside(job)
        return facts._replace(rest_ms=rest_ms)

    def _is_suspect(self, job: LockedJob) -> bool:
        """Return whether a job may have killed its last process, and may have no attempt after this one."""
        return job.follows_expired_lock and job.attempt >= self._suspect_from

    def _holds_suspect_job(self) -> bool:
        """Return whether a suspect is here, so that other jobs would risk an attempt. One that waits may need them."""
        job = self._suspect_job
        return job is not None and job.is_locked and not self.lent_slots.is_lender(job)

    # --- carrying out --------------------------------------------------------------------------------------------

    def give_back(self, job: LockedJob, decision: GiveBack) -> None:
        """Return a job to its queue, unless this process has finished it, or has lost its lock."""
        job.finish("return", decision.delay_ms)
        if decision.ends_turn and self._limiter is not None:
            self._limiter.end_turn(job)

    def _carry_out(self, job: LockedJob, facts: Facts) -> Keep | GiveBack:
        """Ask the rule, start or return the job, and return the decision. Jobs for a line are left to the caller."""
        decision = decide(facts)
        if decision is Keep.START:
            context = self._context.copy()
            if facts.slot is Slot.LENT:
                context.run(IN_LENT_SLOT.set, True)
            self._start(job, context)
        elif isinstance(decision, GiveBack) and decision.line is None:
            self.give_back(job, decision)
        return decision

    def _start(self, job: LockedJob, context: contextvars.Context) -> None:
        self.jobs.running.add(job)
        job.since_s = self._loop.time()
        job.task = start_own_task(self._run_job(job, self), context=context)

    def _keep_held(self, facts_by_job: Mapping[LockedJob, Facts]) -> None:
        """Remove the jobs that the rule does not hold from the waiting ones."""
        waiting = self.jobs.waiting
        held_jobs = [job for job in waiting if decide(facts_by_job[job]) is Keep.HOLD]
        waiting.clear()
        waiting.extend(held_jobs)

    async def _give_back_or_park(self, limiter: Limiter, facts_by_job: Mapping[LockedJob, Facts]) -> None:
        """Carry out the rule for many jobs. Those of one line are parked together, or returned if that fails."""
        jobs_by_line = defaultdict[str, list["LockedJob"]](list)
        for job, facts in facts_by_job.items():
            decision = self._carry_out(job, facts)
            if isinstance(decision, GiveBack) and decision.line is not None:
                jobs_by_line[decision.line].append(job)
        for line, jobs in jobs_by_line.items():
            await limiter.park(line, jobs)
            for job in jobs:
                self.give_back(job, AFTER_FAILED_CALL)
