"""Finds the anomalies of share groups and delayed records.

| anomaly | what it is | tolerated |
|---|---|---|
| lost-job | a job of the final log was neither accepted nor copied to the dead-letter topic | never |
| revived-job | a member got a job after another one had accepted it | from an old master, until it is replaced |
| stuck-job | at the end, a partition has jobs that are not finished, or not in the log yet | never |
| idle-member | after the last fault, a member got nothing while others got many jobs | never |
| early-job, late-job | a member got a delayed job before its time, or much later without a fault | never |
| shared-job | a member got a job while another one had it locked | if a failover can have lost the lock |
| attempts-back | a later delivery of a job has no higher number | if a failover can have lost the first one |
| refused-job | a member could not acknowledge a job that it had locked | the same, or if it was sent twice |
| needless-letter | a dead letter of an accepted job, or of one with attempts left | after such a failover |
| doubled-key, refused-key | two jobs with one unique key at once; or none, but the key was not free | never |

Redis confirms acknowledgements, but not locks, to all copies: a failover can lose the last locks. The same is true for
members with Kafka's protocol if their worker disappears: then their locks end at once.

A busy process of the SDK begins a job seconds after it was locked. So its lock counts from when the member fetched it.
If that is not recorded, it counts from when the job was sent or due, or when its previous attempt ended.

The SDK does not begin a job whose lock it has lost. That counts as an attempt, if the member has logged a loss.

A delayed job joins the end of its log when it is stored and due. It is not late while members get jobs that were ready
before it, also for another attempt.

A member can get its own job again when the lock has ended. What it acknowledges first is then for both deliveries.
If the reply with the second one is lost, only a `lock` line of the simulated Redis shows it.

A late acknowledgement of a finished job can be confirmed without an effect. A worker does that, as Kafka does. The
engine does it only if the job is also deleted, which a `delete` line must show. The job must never run again.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import combinations
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.engine.redis.acked_pipeline import WAIT_SLICE_MS
from tests.system.faults.clocks import Jumps
from tests.system.faults.place import ATTEMPTS, JOBS, LOCK_S
from tests.system.faults.verdict import Verdict

if TYPE_CHECKING:
    from tests.system.faults.checker import FinalLog

HARMLESS = (
    "kill-member", "kill-streams", "pause-streams", "flush-scripts", "late-requests", "abandon-transaction", "reshard",
    "kill-replica", "pause-replica", "slow-replica", "isolate-replica", "restart-replica", "cancel-move",
    "update-app", "restore-app", "late-replies", "lose-replies", "break-connections", "jump-clock", "fill-memory",
)  # fmt: skip
"""Faults that lose no locks."""
REPEATING = ("break-connections", "lose-replies")
"""After these faults, an acknowledgement of their target can run twice. The second one is refused."""
REPLICA = "-replica"
"""An acknowledgement that waits for a replica is sent again if the master's replication id is new to its connection."""
LOST_LOCK = "has ended before the job"
REPORT_S = 60.0
"""How long after the end of a lock its loss is logged at the latest."""
WORKER = "worker"
BEFORE_S = 2.0
AFTER_S = 3.0
"""How long before its line, and after the repair, a fault can have effects."""
LATE_S = 10.0
MANY = 200
ENDLESS = float("inf")


@dataclass(slots=True)
class Delivery:
    """A job that a member got. It was locked after `began` and before `at`, at least until `lock_end`.

    The SDK has 0 for `began`, and also for `lock_end` if it has not recorded its fetch.
    """

    by: str
    began: float
    at: float
    lock_end: float
    attempts: int
    asked: float = ENDLESS
    """When the member sent its last acknowledgement."""
    answered: float = ENDLESS
    """When that one was confirmed or refused."""
    ended: float = ENDLESS
    """When the member sent one that ends the lock, or died."""
    finished: float = ENDLESS
    """When the member accepted or rejected the job, unless that was refused."""
    held: bool = False
    """An acknowledgement was confirmed."""


@dataclass(slots=True)
class Job:
    """What happened to one record. `accepts` has who accepted it, and when that was confirmed."""

    deliveries: list[Delivery] = field(default_factory=list)
    locks: list[tuple[str, int, float]] = field(default_factory=list)
    """For whom Redis has locked it again, for which attempt, and when."""
    value: str = ""
    accepts: list[tuple[str, float]] = field(default_factory=list)
    late: list[tuple[Delivery, str, float]] = field(default_factory=list)
    """Confirmed acknowledgements that had no effect if the job was finished: whose, their kind, and when."""
    perhaps: bool = False
    """A member has asked to accept it."""
    rejected: bool = False
    letters: list[int] = field(default_factory=list)
    """The attempts in its dead letters."""
    unstarted: list[int] = field(default_factory=list)
    """The attempts that a member has not begun, because it had lost their locks."""

    def confirm(self, delivery: Delivery, kind: str, at: float) -> None:
        """An acknowledgement has had its effect."""
        delivery.held = True
        if kind == "renew":
            # As in Kafka, a lock belongs to a member. If that has got the job again, it has renewed the later lock.
            renewed = self._find_newest_delivery(delivery.by, until=at)
            renewed.lock_end = max(renewed.lock_end, delivery.asked + LOCK_S)
        elif kind == "accept":
            self.accepts.append((delivery.by, at))

    def _find_newest_delivery(self, member: str, until: float) -> Delivery:
        """Return the last delivery that a member has got up to this time."""
        of_member = [delivery for delivery in self.deliveries if delivery.by == member]
        received = [delivery for delivery in of_member if delivery.at <= until]
        return max(received, key=lambda delivery: delivery.at)

    def infer_lock_ends(self, ready_s: float) -> None:
        """Set each unknown `lock_end` to the earliest possible time. No member could get the job before `ready_s`."""
        for delivery in sorted(self.deliveries, key=lambda delivery: delivery.attempts):
            if delivery.lock_end:
                continue
            previous_attempts = [other for other in self.deliveries if other.attempts == delivery.attempts - 1]
            free_s = min((min(other.ended, other.lock_end) for other in previous_attempts), default=ready_s)
            delivery.lock_end = min(free_s, delivery.at) + LOCK_S

    @property
    def first_delivery(self) -> Delivery:
        """The delivery that a member wrote down first."""
        return min(self.deliveries, key=lambda delivery: delivery.at)

    def finished_by(self, late: Delivery, at: float) -> str | None:
        """The member with which the job can have ended before a late acknowledgement was confirmed.

        It has accepted or rejected the job, or had its last attempt. A release or its death finishes no other attempt.
        """
        found = [each for each in self.deliveries if (each.began or each.at) < at]  # the SDK does not know `began`
        if not any(attempts >= ATTEMPTS for attempts in self.letters):
            own = max(each.attempts for each in found if each.by == late.by)
            found = [each for each in found if each is not late and each.attempts >= own and each.finished < at]
        return max(found, key=lambda each: (each.attempts, each.at)).by if found else None


class Progress(NamedTuple):
    """When a member got the job at an offset, and from when the job was ready for its first attempt."""

    at: float
    offset: int
    ready_s: float


class QueueChecker:
    """`add` each operation in order, then `check` once."""

    def __init__(self, verdict: Verdict) -> None:
        self._verdict = verdict
        self._jobs: dict[tuple[str, int], Job] = defaultdict(Job)
        self._logs: set[str] = set()
        self._markers: set[tuple[str, int]] = set()
        self._starts: dict[str, int] = defaultdict(int)
        """For each log, the offset before which all jobs are known to be deleted by now."""
        self._direct: dict[str, bool] = {}
        """Members, and whether they use the engine. The others use a worker."""
        self._faults: list[list[float]] = []
        """Beginning and end of the faults that can delay jobs."""
        self._disturbed: list[list[Any]] = []
        """Beginning, end, name and target of the faults that can lose locks."""
        self._places: dict[str, tuple[str, int]] = {}
        """Log and offset of each value that a member got. The log may not have it any more."""
        self._progress: dict[str, list[Progress]] = defaultdict(list)
        """The deliveries of each log."""
        self._sent: dict[str, float] = {}
        """When the sending of each job began, by value."""
        self._delayed: dict[str, dict[str, Any]] = {}
        self._stored: dict[str, float] = {}
        """When it was confirmed that a delayed job is stored, by value."""
        self._refused: list[tuple[dict[str, Any], float]] = []
        """Jobs whose unique key was in use, and the time of the answer."""
        self._quiet: float | None = None
        self._busy: set[str] = set()
        """Members that got jobs after the last fault, or had left before."""
        self._late_deliveries = 0
        self._jumps = Jumps()
        self._repeating: list[list[Any]] = []
        self._replica_faults: list[list[float]] = []
        self._lock_losses: dict[str, list[float]] = defaultdict(list)
        """When each member has logged that it lost locks."""
        self._is_service = False
        self._flushed = -ENDLESS
        """Behind a service, lost functions look like a failover, so the calls in flight run twice."""

    def add(self, op: dict[str, Any]) -> None:
        """Remember an operation."""
        self._jumps.add(op)
        match op["f"], op["type"]:
            case "open", _ if op["role"] == "member":
                self._direct[op["by"]] = op["direct"]
            case "run", _:
                self._is_service = op.get("service", False)
            case "close", _ if self._quiet is None:
                self._busy.add(op["by"])
            case "acquire", _:
                self._acquired(op)
            case "lock", _:
                for offset in range(op["first"], op["last"] + 1):
                    self._jobs[op["log"], offset].locks.append((op["by"], op["attempts"], op["at"]))
            case "acknowledge", _:
                self._acknowledged(op)
            case "log", _ if LOST_LOCK in op["text"]:
                self._lock_losses[op["by"]].append(op["at"])
            case "unstarted", _:
                if any(op["until"] <= at < op["until"] + REPORT_S for at in self._lock_losses[op["by"]]):
                    self._jobs[op["log"], op["offset"]].unstarted.append(op["attempts"])
            case "delete", _:
                self._starts[op["log"]] = max(self._starts[op["log"]], op["start"])
            case "send", "invoke" if op["log"].startswith(f"{JOBS}:"):
                self._sent |= dict.fromkeys(op["values"], op["at"])
            case "delay", "invoke":
                self._delayed[op["value"]] = op
            case "delay", "ok":
                self._stored[op["value"]] = op["at"]
            case "delay", "fail":
                self._refused.append((self._delayed.pop(op["value"]), op["at"]))
            case "letter", _:
                self._jobs[op["log"], op["offset"]].letters.append(op["attempts"])
            case "markers", _:
                self._markers |= {(op["log"], offset) for offset in op["offsets"]}
            case "share", _:
                self._logs.add(op["log"])
                self._verdict.counts["jobs"] += op["next"]
                if op["in_flight"] or op["waiting"] or not op["first"] == op["next"] == op["end"]:
                    self._verdict.add("stuck-job", True, f"{op['log']}: {op}")
            case "fault", "invoke":
                self._broken(op)
            case "healed", _:
                self._end_faults(op["at"] + AFTER_S)
            case "quiet", _:
                self._quiet = op["at"]
            case "ended", _:
                self._quiet = None

    def _end_faults(self, end: float) -> None:
        """Set the end of each fault that has no earlier one."""
        for faults in (self._disturbed, self._faults, self._repeating, self._replica_faults):
            for fault in faults:
                fault[1] = min(fault[1], end)

    def _broken(self, op: dict[str, Any]) -> None:
        """A fault begins."""
        if "member" not in op["name"]:  # without a replica, delayed records are not appended
            self._faults.append([op["at"] - BEFORE_S, ENDLESS])
        if op["name"] not in HARMLESS:
            self._disturbed.append([op["at"] - BEFORE_S, ENDLESS, op["name"], op["target"]])
        if op["name"] in REPEATING:
            self._repeating.append([op["at"], ENDLESS, op["target"]])
        if op["name"].endswith(REPLICA):
            self._replica_faults.append([op["at"], ENDLESS])
        if op["name"] == "flush-scripts" and self._is_service:
            self._flushed = op["at"]
        if op["name"] == "kill-member":
            for job in self._jobs.values():
                for each in job.deliveries:
                    if each.by == op["target"]:
                        each.ended = min(each.ended, op["at"] - BEFORE_S)

    def _acquired(self, op: dict[str, Any]) -> None:
        for offset, attempts, value in op["jobs"]:
            job = self._jobs[op["log"], offset]
            place = (op["log"], offset)
            job.deliveries.append(Delivery(op["by"], op["began"], op["at"], op["until"], attempts))
            if (first := self._places.setdefault(value, place)) != place:
                self._verdict.add("duplicate", True, f"{value} at {first} and {place}")
            if job.value not in ("", value):
                self._verdict.add("inconsistent-offsets", True, f"{value} and {job.value} at {place}")
            job.value = value
        if self._quiet is not None:
            self._busy.add(op["by"])
            self._late_deliveries += len(op["jobs"])

    def _acknowledged(self, op: dict[str, Any]) -> None:
        by = op["by"]
        kind = op["kind"]
        refused = []
        has_waited_for_replica = False
        for offset, attempts in op["jobs"]:
            job = self._jobs[op["log"], offset]
            delivery = next(each for each in reversed(job.deliveries) if (each.by, each.attempts) == (by, attempts))
            delivery.answered = op["at"] if op["type"] in ("ok", "fail") else ENDLESS
            if op["type"] == "invoke":
                delivery.asked = op["at"]
                job.perhaps |= kind == "accept"
                job.rejected |= kind == "reject"
                if kind != "renew":
                    delivery.ended = min(delivery.ended, op["at"])
                if kind in ("accept", "reject"):
                    delivery.finished = op["at"]
            elif op["type"] == "ok":
                deleted = offset < self._starts[op["log"]]
                if op["at"] >= delivery.lock_end and (deleted or not self._direct.get(by, True)):
                    job.late.append((delivery, kind, op["at"]))
                else:
                    job.confirm(delivery, kind, op["at"])
            elif op["type"] == "fail":
                delivery.finished = ENDLESS
                own = [each for each in job.deliveries if each.by == by and each is not delivery]
                again = any(each.asked <= op["at"] and each.answered > delivery.began for each in own)
                refused.append(op["at"] < delivery.lock_end and not again)
                has_waited_for_replica = self._has_waited_for_replica(delivery.asked, op["at"])
        if refused and all(refused):
            repeated = any(target == by and op["at"] < end + AFTER_S for _, end, target in self._repeating)
            repeated |= op["at"] < self._flushed + AFTER_S
            repeated |= has_waited_for_replica
            fatal = not (repeated or self._may_lose_locks(by, op["at"] - LATE_S, op["at"]))
            self._verdict.add("refused-job", fatal, f"{by} in {op['log']}: {kind} {op['jobs'][:5]} at {op['at']}")

    def _has_waited_for_replica(self, asked: float, answered: float) -> bool:
        """Whether a call has needed more than one WAIT while a replica was broken."""
        if answered - asked <= WAIT_SLICE_MS / 1000:
            return False
        return any(begin < answered and asked < end for begin, end in self._replica_faults)

    def _may_lose_locks(self, by: str, since: float, until: float) -> bool:
        """Whether a fault can have ended locks of a member."""
        return any(
            begin < until
            and since < end
            and not (name == "pause-member" and target != by)
            and not (WORKER in name and self._direct.get(by, False))
            for begin, end, name, target in self._disturbed
        )

    def _master_fails(self, at: float) -> bool:
        """Whether a failover can have lost a delivery of that time. Then the member before it still has the job."""
        return any(
            begin < at < end and name != "pause-member" and WORKER not in name
            for begin, end, name, _ in self._disturbed
        )

    # --- the passes ------------------------------------------------------------------------------------------

    def check(self, final: Mapping[str, FinalLog]) -> None:
        """Compare the jobs with the final logs."""
        for (log, offset), job in self._jobs.items():
            ends = []
            for delivery, kind, at in job.late:
                if (by := job.finished_by(delivery, at)) is None:
                    job.confirm(delivery, kind, at)
                elif kind == "accept":
                    ends.append((by, at))
            if job.deliveries:
                ready_s = self._find_ready_time(job)
                job.infer_lock_ends(ready_s)
                self._progress[log] += [Progress(delivery.at, offset, ready_s) for delivery in job.deliveries]
            for one, other in combinations(sorted(job.deliveries, key=lambda each: (each.attempts, each.at)), 2):
                self._pair(f"{log} at {offset}", one, other)
            self._finished(f"{log} at {offset}", job, [*job.accepts, *ends])
        for log in self._logs:
            for offset in range(final[log].end):  # also those that were finished and deleted
                job = self._jobs[log, offset]
                is_marker = (log, offset) in self._markers and not job.deliveries
                if not (job.perhaps or job.letters or is_marker):
                    got = ", ".join(f"{each.by} attempt {each.attempts}" for each in job.deliveries)
                    self._verdict.add("lost-job", True, f"{log} at {offset}, {job.value}: {got}")
        for deliveries in self._progress.values():
            deliveries.sort()
        self._times()
        self._unique()
        if self._late_deliveries > MANY:
            for by in self._direct.keys() - self._busy:
                self._verdict.add("idle-member", True, by)

    def _pair(self, place: str, one: Delivery, other: Delivery) -> None:
        """Compare two deliveries of a job. `other` has the higher number, or is later."""
        words = f"{place}: {one.by} attempt {one.attempts} at {one.at}, {other.by} {other.attempts} at {other.at}"
        since = min(one.at, other.at)
        until = max(one.at, other.at)
        fatal = not self._may_lose_locks(one.by, max(one.began, since - LATE_S), until)
        if one.by != other.by and one.at < other.at < min(one.lock_end, one.ended):
            self._verdict.add("shared-job", fatal, words)
        if one.attempts == other.attempts or other.at < one.began:
            self._verdict.add("attempts-back", fatal, words)

    def _finished(self, place: str, job: Job, ends: list[tuple[str, float]]) -> None:
        """`ends` has who finished the job, and until when."""
        for by, confirmed in ends:
            attempts = max(each.attempts for each in job.deliveries if each.by == by and each.began <= confirmed)
            attempts = max([attempts, *(number for who, number, at in job.locks if who == by and at <= confirmed)])
            for each in job.deliveries:
                if each.began > confirmed or (each.by != by and each.attempts > attempts):
                    lost = self._may_lose_locks(each.by, confirmed, each.at) or self._master_fails(each.at)
                    fatal = each.held or not lost
                    self._verdict.add("revived-job", fatal, f"{place}: {by} finished it until {confirmed}, then {each}")
        for attempts in job.letters:
            # A member may have died before it wrote one down.
            tried = len(job.deliveries) + len(self._find_excused_attempts(job)) >= ATTEMPTS - 1
            if job.accepts or not (job.rejected or (attempts >= ATTEMPTS and tried)):
                at = [each.at for each in job.deliveries]
                fatal = not any(self._may_lose_locks(each.by, min(at), max(at) + LATE_S) for each in job.deliveries)
                self._verdict.add("needless-letter", fatal, f"{place}: after {attempts} attempts: {job}")

    def _find_excused_attempts(self, job: Job) -> set[int]:
        """Return the attempts without a delivery that a lost lock explains, or a fault before the first delivery."""
        excused = set(job.unstarted)
        if job.deliveries:
            first = job.first_delivery
            if self._may_lose_locks(first.by, self._find_ready_time(job), first.at):
                excused.update(range(1, first.attempts))
        delivered = {delivery.attempts for delivery in job.deliveries}
        return excused - delivered

    def is_over(self, log: str, offset: int, value: str) -> bool:
        """Whether a member got this value there, and the job has ended. Then a compaction may have deleted it."""
        job = self._jobs.get((log, offset))
        return job is not None and job.value == value and bool(job.perhaps or job.letters)

    def offset_of(self, value: str, otherwise: int) -> int:
        """Where a member got this value. The log may not have it any more."""
        return self._places[value][1] if value in self._places else otherwise

    def _times(self) -> None:
        for value in self._delayed.keys() & self._places.keys():
            job = self._jobs[self._places[value]]
            due = self._delayed[value]["due"]
            first = job.first_delivery
            words = f"{value}: due {due}, {first.by} got it at {first.at}"
            if first.at < due - self._jumps.between(self._delayed[value]["at"], first.at):
                self._verdict.add("early-job", True, words)
            disturbed = any(begin < first.at and due < end for begin, end in self._faults)
            if first.at > due + LATE_S and not disturbed and not self._is_behind_backlog(value):
                self._verdict.add("late-job", True, words)

    def _find_ready_time(self, job: Job) -> float:
        """Return the time before which no member can have got a job. The job must have a delivery."""
        if job.value not in self._delayed:
            return self._sent.get(job.value, 0.0)
        delay = self._delayed[job.value]
        due_s: float = delay["due"]
        return due_s - self._jumps.between(delay["at"], job.first_delivery.at)

    def _is_behind_backlog(self, value: str) -> bool:
        """Return whether members got older jobs of its log while a delayed job was due, without a pause of `LATE_S`.

        A job that was ready only later does not count: it is ahead only because the delayed one was appended late.
        """
        log, offset = self._places[value]
        due_s = max(self._delayed[value]["due"], self._stored.get(value, 0.0))
        delivered_s = self._jobs[log, offset].first_delivery.at
        deliveries = self._progress[log]
        progress_s = due_s
        while progress_s + LATE_S < delivered_s:
            first = bisect_right(deliveries, progress_s, key=attrgetter("at"))
            last = bisect_right(deliveries, progress_s + LATE_S, key=attrgetter("at"))
            for delivery in reversed(deliveries[first:last]):
                if delivery.offset < offset and delivery.ready_s <= due_s:
                    progress_s = delivery.at
                    break
            else:
                return False
        return True

    def _unique(self) -> None:
        """Compare the times in which jobs with the same key certainly were, or were not, unfinished."""
        jobs = {value: self._jobs[place] for value, place in self._places.items()}
        keys: dict[str, list[str]] = defaultdict(list)
        for value, asked in self._delayed.items():
            keys[asked["key"]].append(value)
        keys.pop("", None)

        def used_until(value: str) -> float:
            if value not in jobs:
                return ENDLESS
            times = [each.at if jobs[value].letters else each.ended for each in jobs[value].deliveries]
            return min(times)

        def free_from(value: str) -> float:
            return min((at for _, at in jobs[value].accepts), default=ENDLESS) if value in jobs else ENDLESS

        for key, values in keys.items():
            for one, other in combinations([each for each in values if each in self._stored], 2):
                if max(self._stored[one], self._stored[other]) < min(used_until(one), used_until(other)):
                    self._verdict.add("doubled-key", True, f"{key}: {one} and {other}")
        for refused, answered in self._refused:
            others = keys[refused["key"]]
            if all(free_from(each) < refused["at"] or self._delayed[each]["at"] > answered for each in others):
                self._verdict.add("refused-key", True, f"{refused['key']}: {refused['value']} at {answered}")
