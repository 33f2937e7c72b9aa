"""Lets the jobs of one queue wait for an outage. They rest in the queue: no process holds them, so any can try them.

    a job is locked ──► admit ──► it runs, and fails ──► excuse ──► it uses an attempt
                          └──► put back with a delay ◄─────┘

`OutageWatch` decides which failures use an attempt, and `OutagePace` which jobs start meanwhile.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Hashable
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.outage_watch import DELAYS_S, PROBED, QUIET_S, FailureOutcome, OutageWatch, compute_delay_s
from redbroker.base.errors import ErrorCode, NotStoredError
from redbroker.base.periodic import repeat_after
from redbroker.base.troubles import Owner, Troubles
from redbroker.client.consumer.wakeup import Wakeup
from redbroker.features.jobs.app.job import TryAgain
from redbroker.features.jobs.app.outages.outage_pace import JobName, OutagePace
from redbroker.features.jobs.app.outages.resting_jobs import RestingJobs

if TYPE_CHECKING:
    from redbroker.app.calls.fault_rule import Call
    from redbroker.app.calls.probes import Probes
    from redbroker.app.retries import Retry
    from redbroker.client.clock import Clock
    from redbroker.features.jobs.app.locked_partition import LockedJob

OVERDUE_S = 10.0
"""A job that is so late in coming back is probably with another process."""


class JobOutages:
    """The outages of one queue in this process.

    name          begins its log lines
    functions     the names of all functions of the queue
    can_return    False if each job that is returned has had an attempt. Then no failure is excused
    on_change     called when an outage begins or ends
    on_room       called when `can_start_any` may have become true
    """

    def __init__(
        self,
        name: str,
        clock: Clock,
        probes: Probes,
        *,
        functions: Collection[str],
        can_return: bool,
        on_change: Callable[[], object],
        on_room: Callable[[], object],
        troubles: Troubles,
        owner: Owner,
    ) -> None:
        self.watch = OutageWatch(
            name, clock, probes, on_change=on_change, on_due=self._make_due, troubles=troubles, owner=owner
        )
        self._name = name
        self._clock = clock
        self._probes = probes
        self._function_count = len(functions)
        self._can_return = can_return
        self._on_change = on_change
        self._on_room = on_room
        self.paces = dict[str, OutagePace]()
        """For the functions whose jobs have failed. While it is empty, only `excuse` needs to be called."""
        self.resting = RestingJobs()
        self._away = set[str]()  # the functions that wait until the probes succeed
        self._slow_jobs: dict[LockedJob, str] = {}  # admitted, although their key fails slowly, with their functions
        self._probe_count = 0  # since such a function has succeeded
        self._wakeup = Wakeup()
        self.is_probing = False

    @property
    def can_start_any(self) -> bool:
        """Whether it makes sense to lock jobs."""
        return not self._away or len(self._away) < self._function_count

    def is_away(self, function: str) -> bool:
        """Return whether a probe has confirmed the outage of a function, so that no job of it is to blame."""
        return function in self._away

    def admit(self, job: LockedJob, function: str, *, has_room: bool, slot_count: int) -> int | None:
        """Return None if a job of a function in `paces` may start, and otherwise for how many ms it rests."""
        pace = self.paces[function]
        name = build_job_name(job, function)
        now_s = self._clock.now_s()
        pace.note_offer(name, slot_count)
        if function in self._away:
            until_probe_s = compute_delay_s(self._probe_count) / 2
            return self.add_resting(job, function, max(until_probe_s, pace.rest(name, now_s)))
        key = pace.find_key(name)
        may_time_out = pace.fails_slowly and key in pace.waits
        if may_time_out and self._count_slow_jobs(besides=job) >= max(1, slot_count // 2):  # half is for good keys
            delay_s: float | None = pace.rest(name, now_s)
        elif self.watch.is_accused(function, key):
            delay_s = None
        else:
            delay_s = pace.admit(name, now_s, has_room=has_room)
        if delay_s is not None:
            return self.add_resting(job, function, delay_s)
        if may_time_out:
            self._drop_ended_slow_jobs()
            self._slow_jobs[job] = function
        return None

    def add_resting(self, job: LockedJob, function: str, delay_s: float) -> int:
        """Count a job that the caller gives back, and return its delay in ms."""
        if function not in self.resting.functions:
            self._on_change()
        self.resting.add(function, job.record.timestamp_ms, due_s=self._clock.now_s() + delay_s)
        # In steps of 10 ms, because neighbouring jobs with the same delay are stored together.
        return math.ceil(delay_s * 100) * 10

    async def excuse(
        self, job: LockedJob, function: str, call: Call, error: Exception, retry: Retry, *, uses_database: bool
    ) -> float | None:
        """Return the delay with which to give back a job that has failed, or None if it has used an attempt.

        `uses_database` says that the function has `inbox=`.
        """
        if not self._may_run_again(error, retry):
            self.note_answer(job, function)
            return None
        name = build_job_name(job, function)
        key = self._find_key(name, function)
        outcome = await self.watch.judge(function, key, call, error, retry, uses_database=uses_database, work=name)
        if outcome is FailureOutcome.COUNTS and not self.watch.is_at_fault(key):
            self.note_answer(job, function)
            return None
        if function not in self.paces:
            self.paces[function] = OutagePace(self.watch.forget)
            self._wakeup.wake()
        pace = self.paces[function]
        now_s = self._clock.now_s()
        if asyncio.get_running_loop().time() - job.since_s >= QUIET_S:
            pace.fails_slowly = True
        if outcome is FailureOutcome.SUSPECT:
            if key != name and key in pace.waits and not pace.has_failed(name):
                self.watch.note_busy(key)
            return pace.note_failure(name, key, now_s)
        if outcome is FailureOutcome.AWAY:
            if not self._away:
                self._wakeup.wake()
            self._away.add(function)
            pace.keep(name, now_s)
            return pace.rest(name, now_s)
        if key == name and not retry.again(job.attempt, error):
            pace.forget(key)
        else:  # its next attempt, and the other jobs of its key, need no new evidence
            pace.keep(key, now_s + retry.pause_s(job.attempt))
        return None

    def note_answer(self, job: LockedJob, function: str, success: Call | None = None) -> None:
        """Note that a call has ended without an error of an outage. Pass it as `success` if it has done the job."""
        pace = self.paces.get(function)
        if pace is None:
            return
        name = build_job_name(job, function)
        if success is not None:
            self._probe_count = 0
            # Only a job that has failed itself shows that there was an outage. A key can have good and bad jobs.
            key = pace.find_key(name)
            if key != name and not pace.has_failed(name):
                self.watch.forget(key)
            self.watch.note_success(function, key, success)
        pace.note_answer(name)

    def expects_outage(self, job: LockedJob, function: str, retry: Retry, error: Exception) -> bool:
        """Return whether `excuse` will probably excuse this failure of a running job. It changes nothing."""
        key = self._find_key(build_job_name(job, function), function)
        if not self._may_run_again(error, retry) or self.watch.is_accused(function, key):
            return False
        return retry._lists_as_outage(error) or self._probes.concerns(error)

    def excuses_refusals(self, retry: Retry) -> bool:
        """Return whether a job with this policy runs again, in the same attempt, after a refused send."""
        return self._may_run_again(NotStoredError(ErrorCode.KAFKA_STORAGE_ERROR), retry)

    def list_outages(self) -> dict[str, dict[str, Any]]:
        """Return the outage of each function whose jobs wait for one, in the form of `OutageWatch.health`."""
        outages = {}
        for function in self.resting.functions:
            if outage := self.watch.health(function) or self.watch.health(PROBED):
                outages[function] = outage
        return outages

    def health(self) -> dict[str, Any] | None:
        """Return the oldest of `list_outages`, or None."""
        return min(self.list_outages().values(), key=lambda outage: outage["since_ms"], default=None)

    async def run(self) -> None:
        """Ask the probes while a function waits for them, and forget jobs that do not come back, until cancelled."""
        await repeat_after(f"{self._name}: the probe of an outage", self._check, self._sleep)

    async def _sleep(self) -> None:
        if not self.paces:
            await self._wakeup.wait(asyncio.Event().wait())
        if not self._away:
            await self._wakeup.wait(self._clock.sleep(DELAYS_S[-1]))
        if self._away:
            await self._clock.sleep(compute_delay_s(self._probe_count))

    async def _check(self) -> None:
        self._forget_absent()
        if not self._away:
            return
        self._probe_count += 1
        self.is_probing = True
        try:
            if await self.watch.can_serve():
                self._away.clear()
                self._on_room()
        finally:
            self.is_probing = False

    def _forget_absent(self) -> None:
        self._keep_slow_jobs()
        overdue_s = self._clock.now_s() - OVERDUE_S
        if self.resting.forget_due(overdue_s, keep=self._away):
            self._on_change()
        for function in self.paces.keys() - self._away:
            pace = self.paces[function]
            for key in pace.check_absent(overdue_s):
                self.watch.note_absent(key)
            if not pace.waits and function not in self.resting.functions:
                del self.paces[function]

    def _keep_slow_jobs(self) -> None:
        """Note that the jobs which still wait for their timeout are not absent."""
        self._drop_ended_slow_jobs()
        for job, function in self._slow_jobs.items():
            if pace := self.paces.get(function):
                key = pace.find_key(build_job_name(job, function))
                if key in pace.waits:
                    pace.keep(key, self._clock.now_s())

    def _drop_ended_slow_jobs(self) -> None:
        self._slow_jobs = {job: function for job, function in self._slow_jobs.items() if job.is_locked}

    def _count_slow_jobs(self, *, besides: LockedJob) -> int:
        return sum(job.is_locked for job in self._slow_jobs if job is not besides)

    def _find_key(self, name: JobName, function: str) -> Hashable:
        pace = self.paces.get(function)
        return (name.key or name) if pace is None else pace.find_key(name)

    def _make_due(self, keys: list[Hashable]) -> None:
        for pace in self.paces.values():
            for key in keys:
                pace.make_due(key)

    def _may_run_again(self, error: Exception, retry: Retry) -> bool:
        """Return whether the options of a job let it run again after this error. It may have charged a card by now."""
        # With `TryAgain`, the function has chosen a delay, even if a listed error is its cause.
        if not self._can_return or isinstance(error, TryAgain):
            return False
        return retry._lists_as_outage(error) or retry.again(1, error)


def build_job_name(job: LockedJob, function: str) -> JobName:
    record = job.record
    key = (function, record.key) if record.key else ()
    return JobName(record.timestamp_ms, record.offset, record.partition, record.topic, key)
