"""Compares the history of a run with what the guides promise. It knows nothing of how sets and jobs are stored.

| anomaly | what it is |
|---|---|
| unclosed-set-ran | a job of a set began before the end of its block, or although its `unique` key was taken |
| unfinished | a closed set has not finished, its final job has never returned, or a queue is not empty at the end |
| second-final | the queue has the final job of a set twice, or its creator has closed two sets |
| early-final | the final job began before a member had ended |
| wrong-members | a set lacks a member, lists one twice or out of order, miscounts, or has changed without a repair |
| missed-repair | a set lists a member as failed after the success of its redrive was stored |
| wrong-outcome | the state or the result of a job is not what has happened to it |
| ran-twice | a job ran again after its end, or repeated an attempt, and no fault of its process explains that |
| expired-job-ran | a job first began after it had expired |
| dropped-job | a job was dropped although it had begun or had not expired, or a redriven one has not run |
| cancelled-job-ran | a job began after it or its set was cancelled |
| too-many-of-key | two jobs of one key ran at once |
| missed-change | no job began after a `send` with `unique_until="start"` |
| wrong-on-failure | `on_failure` was not called for a dead letter, or without one, or twice without a fault |
| leftover | a month later, Redis still has something of a set or a job |
| error | a process or a function has failed, or an event loop has reported an exception |

A repair is the only change of an outcome: a failed member becomes succeeded, with the result of a redriven call.
"""

import math
from collections import Counter
from dataclasses import replace
from itertools import pairwise

from redbroker import JobSetMember
from tests.simulation.limits.checker import WAY_S
from tests.simulation.sets.history import SeenSet, SetCall, SetHistory, Span
from tests.simulation.sets.program import ATTEMPTS, QUEUES, DrawnJob, DrawnSet, Program
from tests.system.faults.verdict import Verdict

ENDS = ("succeeded", "failed", "expired", "cancelled")
STORED_S = 0.5
"""While Redis is up, a process has stored the end of a call within this time."""
RECONNECT_S = 3


class SetChecker:
    """Checks one history."""

    def __init__(self, program: Program, history: SetHistory) -> None:
        self._program = program
        self._history = history
        self._verdict = Verdict()

    def check(self) -> Verdict:
        """Return all anomalies."""
        for drawn_set in self._program.sets:
            self._check_set(drawn_set)
        for job in self._program.jobs:
            self._check_starts(job)
            self._check_failure(job)
            if job.function == "refresh":
                self._check_change(job)
            elif job.set is None:
                self._check_single_job(job)
        self._check_keys()
        if self._history.is_stuck:
            self._report("unfinished", "a set runs, or a queue is not empty")
        if self._history.leftovers:
            self._report("leftover", *self._history.leftovers)
        for error in self._history.errors:
            self._report("error", error)
        return self._verdict

    # --- sets ----------------------------------------------------------------------------------------------------

    def _check_set(self, drawn_set: DrawnSet) -> None:
        seen = self._history.sets[drawn_set.number]
        jobs = [job for job in self._program.jobs if job.set == drawn_set.number]
        member_calls = [call for job in jobs for call in self._list_calls(job)]
        final_calls = self._list_all_calls("finish", drawn_set.number)
        for call in member_calls + final_calls:
            if call.began_s < seen.closing.began_s or seen.is_duplicate or not seen.statuses:
                self._report("unclosed-set-ran", drawn_set, call)
        if drawn_set.creator != "job" and seen.closing.ended_s == math.inf and not seen.statuses:
            return
        if seen.final_records > 1 or len(seen.statuses) > 1:
            self._report("second-final", drawn_set, seen.final_records, seen.statuses)
            return
        is_finished = [status.state for status in seen.statuses] == ["finished"]
        if not (is_finished and seen.final_records and has_returned(final_calls)):
            self._report("unfinished", drawn_set, seen.statuses, final_calls)
            return
        self._check_repetitions([call for call in final_calls if not call.is_redriven])
        for call in member_calls:
            if call.ended_s > final_calls[0].began_s:
                self._report("early-final", call, final_calls[0])
        self._check_listings(drawn_set, jobs)
        for member in seen.listings[0]:
            if not self._is_repaired(member, seen.listed[0]):
                self._check_member(member, final_calls[0].began_s)
        self._check_repairs(seen)

    def _check_listings(self, drawn_set: DrawnSet, jobs: list[DrawnJob]) -> None:
        seen = self._history.sets[drawn_set.number]
        members = seen.listings[-1]
        numbers = [member.arguments["number"] for member in members]
        if tuple(numbers[: len(drawn_set.members)]) != drawn_set.members:
            self._report("wrong-members", drawn_set, numbers)
        for job in jobs:
            sending = self._get_sending(job)
            fewest = int(sending.ended_s < math.inf or bool(self._list_calls(job)))
            most = int(sending.began_s < math.inf)
            if not fewest <= numbers.count(job.number) <= most:
                self._report("wrong-members", job, numbers)
        if any(len(listing) != len(members) for listing in seen.listings):
            self._report("wrong-members", seen.listings)
        [status] = seen.statuses
        counts = Counter({state: getattr(status, state) for state in ENDS})
        if status.total != len(members) or counts != Counter(member.state for member in members):
            self._report("wrong-members", status, members)
        cancel_s = seen.cancel.began_s if status.is_cancelled else seen.cancel.ended_s
        if status.is_cancelled != (cancel_s < math.inf):
            self._report("wrong-outcome", status, seen.cancel)

    def _check_repairs(self, seen: SeenSet) -> None:
        previous = seen.listings[0]
        for members, listed in zip(seen.listings, seen.listed, strict=True):
            for earlier, member in zip(previous, members, strict=False):
                repaired = replace(earlier, state="succeeded", result=member.result, error=None)
                is_repair = earlier.state == "failed" and member == repaired and self._is_repaired(member, listed)
                if member != earlier and not is_repair:
                    self._report("wrong-members", earlier, member)
                for call in self._list_repairs(member):
                    is_stored = self._find_stored_s(call) < listed.began_s and not self._may_be_lost(call)
                    if is_stored and member.state == "failed":
                        self._report("missed-repair", member, call)
            previous = members

    def _list_repairs(self, member: JobSetMember) -> list[SetCall]:
        """Return the calls of a member that have returned after a redrive."""
        calls = self._list_all_calls(member.function, member.arguments["number"])
        return [call for call in calls if call.is_redriven and call.outcome == "returned"]

    def _is_repaired(self, member: JobSetMember, listed: Span) -> bool:
        """Return whether a member is listed with the success of a redriven call that had ended by then."""
        results = [call.began_s for call in self._list_repairs(member) if call.ended_s <= listed.ended_s]
        return member.state == "succeeded" and member.result in results and not member.error

    def _check_member(self, member: JobSetMember, final_s: float) -> None:
        job = self._program.jobs[member.arguments["number"]]
        calls = self._list_calls(job)
        results = [None]
        if member.state == "succeeded":
            results = [call.began_s for call in calls if call.outcome == "returned"]
        has_right_details = member.result in results and bool(member.error) == (member.state == "failed")
        if not has_right_details or member.state not in self._list_possible_ends(job, final_s):
            anomaly = "dropped-job" if member.state == "expired" else "wrong-outcome"
            self._report(anomaly, member.id, member.state, member.result, member.error, job, calls[-2:])

    # --- jobs ----------------------------------------------------------------------------------------------------

    def _list_possible_ends(self, job: DrawnJob, now_s: float) -> set[str]:
        """Return each state in which a job can have ended by now, apart from redrives."""
        history = self._history
        calls = self._list_calls(job)
        ends = set()
        if has_returned(calls):
            ends.add("succeeded")
        if not calls and self._compute_expiry(job).began_s <= now_s:
            ends.add("expired")
        has_surely_ended = bool(calls) and is_last(calls[-1]) and not self._may_be_lost(calls[-1])
        if has_surely_ended:
            now_s = self._find_stored_s(calls[-1])
        if self._find_cancel(job).began_s <= now_s or self._may_be_emptied(job, now_s):
            ends.add("cancelled")
        # A process can die with a job that no function has seen, which costs an attempt.
        attempts = max((call.attempt for call in calls), default=0) + sum(f.kind != "stop" for f in history.faults)
        has_surely_succeeded = has_surely_ended and calls[-1].outcome == "returned"
        if history.dead_letters[job.number] and attempts >= ATTEMPTS and not has_surely_succeeded:
            ends.add("failed")
        return ends

    def _check_single_job(self, job: DrawnJob) -> None:
        ends = self._list_possible_ends(job, self._history.ended_s)
        state = self._history.states.get(job.number)
        if not ends or (state == "expired" and state not in ends):
            self._report("dropped-job", job, self._list_calls(job))
        elif state and state not in ends and "failed" not in ends:  # a redrive changes the status
            self._report("wrong-outcome", state, job, self._list_calls(job))

    def _check_starts(self, job: DrawnJob) -> None:
        calls = self._list_calls(job)
        if not calls:
            return
        self._check_repetitions(calls)
        # It is unknown whether a job has begun in a process that died with its lock. So it does not expire.
        follows_kill = any(fault.kind == "kill" and fault.began_s < calls[0].began_s for fault in self._history.faults)
        can_expire = calls[0].attempt == 1 or not follows_kill
        if can_expire and calls[0].began_s > self._compute_expiry(job).ended_s + WAY_S:
            self._report("expired-job-ran", job, self._compute_expiry(job), calls[0])
        if calls[-1].began_s > self._find_cancel(job).ended_s + WAY_S:
            self._report("cancelled-job-ran", job, self._find_cancel(job), calls[-1])

    def _check_repetitions(self, calls: list[SetCall]) -> None:
        for earlier, later in pairwise(calls):
            is_retry = earlier.outcome == "raised" and earlier.attempt < later.attempt <= ATTEMPTS
            if later.began_s < earlier.ended_s or not (is_retry or self._may_be_lost(earlier)):
                self._report("ran-twice", earlier, later)

    def _check_failure(self, job: DrawnJob) -> None:
        history = self._history
        dead_letters = history.dead_letters[job.number]
        call_count = history.failure_calls[job.number]
        if bool(call_count) != bool(dead_letters) or call_count > 1 + len(history.faults):
            self._report("wrong-on-failure", job, f"{call_count} calls for {dead_letters} dead letters")
        redriven_calls = [call for call in self._list_all_calls(job.function, job.number) if call.is_redriven]
        may_be_removed = self._may_be_emptied(job, math.inf) or history.cancels[job.number].began_s < math.inf
        if dead_letters and not has_returned(redriven_calls) and not may_be_removed:
            self._report("dropped-job", "after its redrive", job)

    def _check_change(self, job: DrawnJob) -> None:
        sent_s = self._history.sends[job.number].began_s
        if not has_returned([call for call in self._list_key_calls("refresh", job.key) if call.began_s >= sent_s]):
            self._report("missed-change", job, sent_s)

    def _check_keys(self) -> None:
        for function, key in ("index", "a"), ("index", "b"), ("refresh", "a"):
            for earlier, later in pairwise(self._list_key_calls(function, key)):
                if later.began_s < earlier.ended_s:
                    self._report("too-many-of-key", earlier, later)

    # --- what is known -------------------------------------------------------------------------------------------

    def _list_all_calls(self, function: str, number: int) -> list[SetCall]:
        return [call for call in self._history.calls if (call.function, call.job) == (function, number)]

    def _list_calls(self, job: DrawnJob) -> list[SetCall]:
        """Return the calls of a job, without those after a redrive."""
        return [call for call in self._list_all_calls(job.function, job.number) if not call.is_redriven]

    def _list_key_calls(self, function: str, key: str) -> list[SetCall]:
        calls = [call for call in self._history.calls if call.function == function]
        return [call for call in calls if self._program.jobs[call.job].key == key]

    def _get_sending(self, job: DrawnJob) -> Span:
        if job.set is not None and job.number in self._program.sets[job.set].members:
            return self._history.sets[job.set].closing
        return self._history.sends[job.number]

    def _compute_expiry(self, job: DrawnJob) -> Span:
        """Return the earliest and the latest time at which a job expires."""
        if job.expires_s is None:
            return Span()
        if deadlines_s := self._history.deadlines_s[job.number]:
            return Span(min(deadlines_s), max(deadlines_s))
        sending = self._get_sending(job)
        wait_s = (job.delay_s or 0) + job.expires_s
        return Span(sending.began_s + wait_s, sending.ended_s + wait_s)

    def _find_cancel(self, job: DrawnJob) -> Span:
        """Return when a job or its set was first cancelled."""
        own = self._history.cancels[job.number]
        of_set = Span() if job.set is None else self._history.sets[job.set].cancel
        return Span(min(own.began_s, of_set.began_s), min(own.ended_s, of_set.ended_s))

    def _may_be_emptied(self, job: DrawnJob, now_s: float) -> bool:
        sent_s = self._get_sending(job).began_s - STORED_S
        return QUEUES[job.function] == "pages" and any(sent_s <= at_s <= now_s for at_s in self._history.emptied_s)

    def _find_stored_s(self, call: SetCall) -> float:
        """Return by when a living process has stored the end of a call."""
        stored_s = call.ended_s + STORED_S
        for fault in self._history.faults:
            if fault.kind == "restart" and fault.began_s <= stored_s:
                stored_s = max(stored_s, fault.ended_s + RECONNECT_S)
        return stored_s

    def _may_be_lost(self, call: SetCall) -> bool:
        """Return whether a stop has interrupted a call, or a kill may have come before its end was stored."""
        for fault in self._history.faults:
            is_in_time = fault.process == call.process and fault.began_s <= self._find_stored_s(call)
            if is_in_time and (fault.kind == "kill" or (fault.kind == "stop" and call.outcome == "cancelled")):
                return True
        return False

    def _report(self, anomaly: str, *facts: object) -> None:
        self._verdict.add(anomaly, fatal=True, example=", ".join(map(str, facts)))


def has_returned(calls: list[SetCall]) -> bool:
    return any(call.outcome == "returned" for call in calls)


def is_last(call: SetCall) -> bool:
    """Return whether a call ends its job."""
    return call.outcome == "returned" or (call.outcome == "raised" and call.attempt >= ATTEMPTS)
