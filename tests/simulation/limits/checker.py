"""Compares the history of a run with what limits promise. It knows nothing of how they are stored.

| anomaly | what it is |
|---|---|
| above-rate | more attempts began in a span than its rate allows |
| too-many-running | more jobs ran than `max_running`, without those of a process that had outlived its lock |
| too-many-of-key | more jobs of one key ran than `max_running_per_key`, with the same exception |
| overtaken | with `max_running_per_key=1`, a job began before an older one of its key, function and priority |
| idle-room | a job waited although all its limits and a process had room, for example behind another function or key |
| unfinished-job | at the end, a job has neither returned nor was it cancelled, or the queue is not empty |
| lost-attempt | a job has skipped an attempt, or has repeated one, and no fault explains that |
| cancelled-job-ran | a job began after it was cancelled |
| locked-while-waiting | `queue list` counted more running jobs than ran, for longer than a process may hold one |
| shown-as-retrying | `queue list` counted more retrying jobs than had failed |
| changed-end | the status of a job changed after its end, or its attempt went back |
| stale-result | the result is that of an attempt whose job another process had taken over |
| error | a process has failed, or its event loop has reported an exception |
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator
from itertools import combinations, pairwise

from tests.simulation.limits.history import Call, History, Status
from tests.simulation.limits.program import BACKOFF_S, FUNCTIONS, LOCK_S, Limit, Program
from tests.system.faults.verdict import Verdict

WAY_S = 0.05
"""Without a fault, what Redis decides has its effect in a process within this time."""
IDLE_S_MAX = 1.5
HELD_S_MAX = 2.5
"""A process returns the jobs that it has locked, but cannot start, within this time."""
STEP_S = 0.1
ENDS = ("succeeded", "failed", "cancelled")


class LimitChecker:
    """Checks one history."""

    def __init__(self, program: Program, history: History) -> None:
        self._program = program
        self._history = history
        self._verdict = Verdict()
        self._calls_by_job = defaultdict[int, list[Call]](list)
        for call in history.calls:
            self._calls_by_job[call.job].append(call)

    def check(self) -> Verdict:
        """Return all anomalies."""
        for limit, functions in self._program.list_limits():
            self._check_rate(limit, self._list_calls(functions))
            self._check_running("too-many-running", limit.max_running, self._list_calls(functions))
            for key in {job.key for job in self._program.jobs}:
                self._check_running("too-many-of-key", limit.max_running_per_key, self._list_key_calls(functions, key))
        for function, key in dict.fromkeys((job.function, job.key) for job in self._program.jobs):
            self._check_use_of_room(function, key)
            self._check_order(function, key)
        for number in self._history.sent_s:
            self._check_attempts(number)
            self._check_statuses(number)
        self._check_rows()
        for error in self._history.errors:
            self._report("error", error)
        return self._verdict

    # --- no limit is exceeded ------------------------------------------------------------------------------------

    def _check_rate(self, limit: Limit, calls: list[Call]) -> None:
        if limit.starts is None:
            return
        allowed_from_s = [self._find_earliest_permission_s(call) for call in calls]
        for first_s in allowed_from_s:
            span_calls = []
            for call, from_s in zip(calls, allowed_from_s, strict=True):
                if from_s >= first_s and call.began_s < first_s + limit.span_s:
                    span_calls.append(call)
            if len(span_calls) > limit.starts:
                self._report("above-rate", limit, span_calls)

    def _find_earliest_permission_s(self, call: Call) -> float:
        """Return from when on Redis can have allowed a call. Only a stall that keeps the locks may lie in between."""
        for fault in self._history.faults:
            is_short_stall = fault.kind == "stall" and not fault.ends_locks
            if is_short_stall and fault.process == call.process and 0 <= call.began_s - fault.ended_s <= WAY_S:
                return fault.began_s - WAY_S
        return call.began_s - WAY_S

    def _check_running(self, anomaly: str, running_max: int | None, calls: list[Call]) -> None:
        if running_max is None:
            return
        ends_s = [self._find_end_of_permit_s(call) for call in calls]
        for index, new_call in enumerate(calls):
            running = [call for call, end_s in zip(calls[:index], ends_s, strict=False) if end_s > new_call.began_s]
            if len(running) >= running_max:
                self._report(anomaly, running_max, new_call, running)

    def _find_end_of_permit_s(self, call: Call) -> float:
        """Return until when a call surely counts. Half of a lock is left when its process begins to stall."""
        for fault in self._history.faults:
            if fault.ends_locks and fault.hits(call.process) and call.began_s <= fault.began_s < call.ended_s:
                return min(call.ended_s, fault.began_s + LOCK_S / 2)
        return call.ended_s

    def _check_order(self, function: str, key: str | None) -> None:
        limits = [limit for limit, functions in self._program.list_limits() if function in functions]
        if not any(limit.max_running_per_key == 1 for limit in limits):
            return
        sent_s = self._history.sent_s
        started_numbers = dict.fromkeys(call.job for call in self._list_key_calls([function], key))
        started_jobs = [self._program.jobs[number] for number in started_numbers]
        for job, next_job in combinations(started_jobs, 2):
            is_comparable = job.priority == next_job.priority and bool(job.unique) == bool(next_job.unique)
            if (
                is_comparable
                and not next_job.delay_s
                and sent_s[next_job.number] < self._history.send_began_s.get(job.number, 0)
            ):
                self._report("overtaken", next_job, job)

    # --- limits are used -----------------------------------------------------------------------------------------

    def _check_use_of_room(self, function: str, key: str | None) -> None:
        starts_s = [call.began_s for call in self._list_key_calls([function], key)]
        idle_since_s = math.inf
        for now_s in self._iter_times_s():
            has_started = any(now_s - STEP_S <= start_s <= now_s for start_s in starts_s)
            waiting_jobs = self._list_waiting_jobs(function, key, now_s)
            if has_started or not waiting_jobs or not self._has_room(function, key, now_s):
                idle_since_s = math.inf
                continue
            idle_since_s = min(idle_since_s, now_s)
            if now_s - idle_since_s > IDLE_S_MAX:
                self._report("idle-room", function, key, f"from {idle_since_s:.1f} to {now_s:.1f}", waiting_jobs)
                idle_since_s = math.inf

    def _iter_times_s(self) -> Iterator[float]:
        now_s = min(self._history.sent_s.values())
        while now_s < self._history.ended_s:
            yield now_s
            now_s += STEP_S

    def _list_waiting_jobs(self, function: str, key: str | None, now_s: float) -> list[int]:
        """Return the jobs of a function and key that are due, and that are never cancelled."""
        waiting_jobs = []
        for number, sent_s in self._history.sent_s.items():
            job = self._program.jobs[number]
            if (job.function, job.key) != (function, key) or number in self._history.cancelled_s:
                continue
            calls = [call for call in self._calls_by_job[number] if call.began_s <= now_s]
            if any(call.outcome == "returned" for call in calls):
                continue
            due_s = max([sent_s + (job.delay_s or 0)] + [call.ended_s + BACKOFF_S for call in calls])
            if due_s <= now_s:
                waiting_jobs.append(number)
        return waiting_jobs

    def _has_room(self, function: str, key: str | None, now_s: float) -> bool:
        """Return whether a job of this function and key can surely start."""
        limits = [(limit, functions) for limit, functions in self._program.list_limits() if function in functions]
        # A process can die with jobs and permits that no function has seen.
        if self._is_disturbed(now_s, longer_s=max(limit.span_s for limit, _ in limits)):
            return False
        slot_count = self._program.concurrency * len(self._program.through_worker)
        for limit, functions in [(Limit(max_running=slot_count), FUNCTIONS), *limits]:
            calls = [call for call in self._list_calls(functions) if call.began_s <= now_s]
            running_count = sum(now_s < call.ended_s + WAY_S for call in calls)
            started_count = sum(now_s < call.began_s + limit.span_s for call in calls)
            if running_count >= (limit.max_running or math.inf) or started_count >= (limit.starts or math.inf):
                return False
            key_calls = self._list_key_calls(functions, key)
            key_running_count = sum(call.began_s <= now_s < call.ended_s + WAY_S for call in key_calls)
            if key_running_count >= (limit.max_running_per_key or math.inf):
                return False
        return True

    def _is_disturbed(self, now_s: float, longer_s: float = 0) -> bool:
        """Return whether a fault lasts, or whether what a process held at its fault can still count."""
        for fault in self._history.faults:
            held_s = max(LOCK_S, longer_s) if fault.ends_locks else longer_s
            if fault.began_s <= now_s <= max(fault.ended_s, fault.began_s + held_s) + WAY_S:
                return True
        return False

    # --- jobs ----------------------------------------------------------------------------------------------------

    def _check_attempts(self, number: int) -> None:
        history = self._history
        calls = self._calls_by_job[number]
        cancelled_s = history.cancelled_s.get(number, math.inf)
        if cancelled_s == math.inf and not any(call.outcome == "returned" for call in calls):
            self._report("unfinished-job", self._program.jobs[number], calls)
        previous = Call(number, "", "", attempt=0, began_s=history.sent_s[number] - WAY_S, outcome="raised")
        for call in calls:
            # A lock that was taken before the previous call has ended by then.
            faults = [fault for fault in history.faults if previous.began_s <= fault.began_s <= call.began_s]
            lost_locks = sum(fault.ends_locks for fault in faults)
            was_stopped = previous.outcome == "cancelled"
            fewest = previous.attempt if was_stopped or lost_locks else previous.attempt + 1
            most = previous.attempt + 1 + lost_locks
            if not fewest <= call.attempt <= most or (previous.outcome == "returned" and not lost_locks):
                self._report("lost-attempt", previous, call)
            if self._find_earliest_permission_s(call) > cancelled_s:
                self._report("cancelled-job-ran", call)
            previous = call

    def _check_statuses(self, number: int) -> None:
        statuses = [status for status in self._history.statuses if status.job == number]
        for earlier, later in pairwise(statuses):
            has_changed_end = earlier.state in ENDS and (later.state, later.result) != (earlier.state, earlier.result)
            if has_changed_end or later.attempt < earlier.attempt:
                self._report("changed-end", earlier, later)
        if statuses:
            self._check_last_status(statuses[-1])

    def _check_last_status(self, status: Status) -> None:
        is_cancelled = status.state == "cancelled" and status.job in self._history.cancelled_s
        if status.state != "succeeded":
            if not is_cancelled:
                self._report("unfinished-job", status)
            return
        calls = self._calls_by_job[status.job]
        ends_s = [call.ended_s for call in calls if call.attempt == status.result and call.outcome == "returned"]
        later_starts_s = [call.began_s for call in calls if call.attempt > (status.result or 0)]
        if not ends_s or min(later_starts_s, default=math.inf) < min(ends_s):
            self._report("stale-result", status, calls)

    # --- what operators see --------------------------------------------------------------------------------------

    def _check_rows(self) -> None:
        held_since_s = math.inf
        for now_s, row in self._history.rows:
            if row["running"] is None and self._is_disturbed(now_s):  # while Redis restarts, a row has no numbers
                held_since_s = math.inf
                continue
            calls = [call for call in self._history.calls if call.began_s <= now_s + WAY_S]
            running_count = sum(now_s < call.ended_s + WAY_S for call in calls)
            if row["running"] <= running_count or self._is_disturbed(now_s):
                held_since_s = math.inf
            else:
                held_since_s = min(held_since_s, now_s)
            if now_s - held_since_s > HELD_S_MAX:
                self._report("locked-while-waiting", f"{running_count} ran at {now_s:.1f}", row)
            has_lost_locks = any(fault.ends_locks and fault.began_s <= now_s for fault in self._history.faults)
            failed_jobs = {call.job for call in calls if call.outcome == "raised"}
            finished_jobs = {call.job for call in calls if call.outcome == "returned" and call.ended_s < now_s - WAY_S}
            if row["retrying"] > len(failed_jobs - finished_jobs) and not has_lost_locks:
                self._report("shown-as-retrying", f"at {now_s:.1f}", row)
        _, last_row = self._history.rows[-1]
        if last_row["waiting"] or last_row["running"] or last_row["retrying"] or last_row["dead_letters"]:
            self._report("unfinished-job", last_row)

    def _list_calls(self, functions: Collection[str]) -> list[Call]:
        return [call for call in self._history.calls if call.function in functions]

    def _list_key_calls(self, functions: Collection[str], key: str | None) -> list[Call]:
        return [call for call in self._list_calls(functions) if self._program.jobs[call.job].key == key]

    def _report(self, anomaly: str, *facts: object) -> None:
        self._verdict.add(anomaly, fatal=True, example=", ".join(map(str, facts)))
