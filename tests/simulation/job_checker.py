"""Finds the anomalies of job functions. None is ever tolerated.

| anomaly | what it is |
|---|---|
| unfinished-job | a job was sent, and has not ended, or is unknown. It may be delayed if it is not due |
| doubled-job | one `send` has made two jobs, or one although it said that its `unique` text is in use |
| early-job | a job began before its delay had passed, and no operator had started it |
| wrong-result | a result is not that of the job, or no attempt has succeeded |
| changed-result | a job has succeeded, and then has another state |
| needless-failure | a job has failed or was cancelled, although it had attempts left and no client cancelled it |
| cancelled-job-ran | a job began although it was cancelled before it was due, or before its process asked |
| doubled-key | two unfinished jobs have one `unique` text |
| refused-key | a `unique` text was in use, although its job was seen to have ended, or all had ended long before |
| wrong-list, wrong-count | at the end, the lists or counts of the queue are not those of its jobs |
| doubled-tick, no-tick | a schedule has two jobs for a time that Redis' clock showed once; or none at the end |
"""

import math
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import combinations
from typing import Any

from tests.system.faults.clocks import Jumps
from tests.system.faults.place import ATTEMPTS
from tests.system.faults.verdict import Verdict

FREE_S = 90.0
"""The key of a job that has ended is free after this time, even if its process was paused beyond its session."""
TICK_S_MAX = 10.0
PARKED_S = 86_400
"""A job with this delay is due after the run."""
WAY_S = 0.1
"""Without a fault, a reply of Redis has its effect within this time."""


@dataclass
class Job:
    """What happened to one call of `send`. Times are infinite if it did not happen."""

    sent: float
    delay_s: float
    key: str | None
    ids: set[str] = field(default_factory=set)
    stored: float = math.inf
    refused: float = math.inf
    began: float = math.inf
    attempts: int = 0
    has_succeeded: bool = False
    cancelling: float = math.inf
    cancelled: float = math.inf
    hurrying: float = math.inf
    hurried: bool = False
    holder: str = ""
    """The id of the job that had its key."""
    ended: float = math.inf
    """When its sender knew that."""
    result: str | None = None
    state: str | None = None

    @property
    def may_wait(self) -> bool:
        """Whether it can still be delayed at the end."""
        return self.delay_s == PARKED_S and not self.hurried and self.cancelled == math.inf


class JobChecker:
    """`add` each operation in order, then `check` once."""

    def __init__(self, verdict: Verdict) -> None:
        self._verdict = verdict
        self._jumps = Jumps()
        self._jobs: dict[str, Job] = {}
        self._ticks: dict[int, str] = {}
        self._set_back: list[tuple[float, float]] = []  # the times in ms that the clock of Redis can show twice
        self._tick_at = 0.0
        self._end_at = 0.0
        self._faults: list[list[Any]] = []  # the process, or "failover"; beginning, end

    def ids(self) -> dict[str, str]:
        """The id of each job that was stored or has begun, by value."""
        return {value: min(job.ids) for value, job in self._jobs.items() if job.ids}

    def add(self, op: dict[str, Any]) -> None:
        """Check an operation against the earlier ones."""
        self._jumps.add(op)
        at = op["at"]
        value = op.get("value", "")
        if (op["f"], op["type"]) == ("job", "invoke"):
            self._jobs[value] = Job(at, op["delay_s"], op["key"])
        elif op["f"] == "tick":
            self._tick_at = at
            twice = any(first <= op["time_ms"] <= last for first, last in self._set_back)
            self._expect(self._ticks.setdefault(op["time_ms"], op["id"]) == op["id"] or twice, "doubled-tick", op)
        elif op["f"] == "clock":
            self._set_back.append((op["to_ms"], op["from_ms"]))
        elif op["f"] == "settled":
            self._end_at = at
        elif op["f"] == "fault":
            self._faults.append(["failover" if op.get("name") == "failover" else op.get("target"), at, math.inf])
        elif op["f"] == "healed":
            for each in self._faults:
                each[2] = min(each[2], at)
        elif op["f"] == "queue":
            self._check_queue(op)
        elif value in self._jobs:
            self._update(self._jobs[value], op)

    def _update(self, job: Job, op: dict[str, Any]) -> None:
        at = op["at"]
        match op["f"], op["type"]:
            case "job", "ok":
                job.stored = at
                job.ids.add(op["id"])
            case "job", "fail":
                job.refused = at
                job.holder = op["id"]
            case "run", "invoke":
                job.ids.add(op["id"])
                job.began, job.attempts = min(job.began, at), max(job.attempts, op["attempt"])
                due = min(job.hurrying, job.sent + job.delay_s - self._jumps.between(job.sent, at))
                self._expect(at >= due, "early-job", op)
                had_asked = at < job.cancelled + WAY_S or self._was_disturbed(op.get("by"), job.cancelled, at)
                self._expect(job.cancelled >= due and had_asked, "cancelled-job-ran", op)
            case "run", "ok":
                job.has_succeeded = True
            case "cancel", "invoke":
                job.cancelling = min(job.cancelling, at)
            case "cancel", "ok":
                job.cancelled = min(job.cancelled, at)
            case "hurry", kind:
                job.hurrying = min(job.hurrying, at)
                job.hurried = job.hurried or kind == "ok"
            case "has-ended", _:
                job.ended = at
            case "result", kind:
                job.ended, job.result = at, op.get("result")
                self._expect(kind == "fail" or self._is_right(job, op), "wrong-result", op)
            case "status", _:
                job.state = op["state"]
                self._expect(job.state != "succeeded" or self._is_right(job, op), "wrong-result", op)
                self._expect(job.state == "succeeded" or job.result is None, "changed-result", op)
        self._expect(len(job.ids) + (job.refused < math.inf) <= 1, "doubled-job", op)

    def check(self) -> None:
        """Check the last states, and the `unique` texts."""
        by_key = defaultdict[str | None, list[Job]](list)
        for value, job in self._jobs.items():
            by_key[job.key].append(job)
            if job.stored < math.inf:
                self._verdict.counts["functions"] += 1
                has_ended = job.state in ("succeeded", "failed", "cancelled")
                self._expect(has_ended or (job.may_wait and job.state == "delayed"), "unfinished-job", (value, job))
                used_up = job.attempts >= ATTEMPTS - 1  # a process may have died before it wrote one down
                self._expect(job.state != "failed" or used_up, "needless-failure", (value, job))
                self._expect(job.state != "cancelled" or job.cancelling < math.inf, "needless-failure", (value, job))
        by_key.pop(None, None)
        for jobs in by_key.values():
            for one, other in combinations([each for each in jobs if each.stored < math.inf], 2):
                may_end = min(one.began, one.cancelling, other.began, other.cancelling)
                self._expect(max(one.stored, other.stored) >= may_end, "doubled-key", (one, other))
            for job in [each for each in jobs if each.refused < math.inf]:
                holders = [each for each in jobs if each.refused == math.inf and each.sent < job.refused]
                self._expect(any(each.ended + FREE_S > job.sent for each in holders), "refused-key", job)
                for each in [each for each in holders if job.holder in each.ids and each.ended < job.sent]:
                    was_undone = self._was_disturbed("failover", each.ended, each.ended)
                    self._expect(was_undone, "refused-key", (job, each))
        if self._jobs:
            self._expect(self._tick_at > self._end_at - TICK_S_MAX, "no-tick", f"the last one at {self._tick_at}")

    def _check_queue(self, op: dict[str, Any]) -> None:
        """Only parked jobs are left. A cancellation without a reply may be done in part."""
        delayed = op["lists"]["delayed"]
        self._expect(sum(map(len, op["lists"].values())) == len(set(delayed)), "wrong-list", op)
        for value, job in self._jobs.items():
            self._expect(job.may_wait if value in delayed else job.state != "delayed", "wrong-list", (value, job))
        self._expect(op["counts"] == {state: len(each) for state, each in op["lists"].items()}, "wrong-count", op)
        self._expect(op["dead"] >= sum(job.state == "failed" for job in self._jobs.values()), "wrong-count", op)

    def _was_disturbed(self, target: str | None, since: float, until: float) -> bool:
        """Whether one fault has lasted for all this time."""
        return any(
            each == target and begin < since + WAY_S and until < end + WAY_S for each, begin, end in self._faults
        )

    def _is_right(self, job: Job, op: dict[str, Any]) -> bool:
        return job.has_succeeded and op["result"] == op["value"].upper()

    def _expect(self, holds: bool, anomaly: str, example: object) -> None:
        if not holds:
            self._verdict.add(anomaly, True, str(example))
