"""Decides which jobs of one function start while some fail with an error of an outage. It has no clock, and no I/O.

A job that may not start rests in the queue, and is offered again. It rests in one of three lines:

    FAILED    it has failed, and runs again when `make_due` says so
    SAME_KEY  other jobs of its key have failed
    UNTRIED   `FAILURES_IN_A_ROW_MAX` other jobs have failed in a row. Any success ends that

Each round tries the next job of each line, one failed job in rotation, and two more untried jobs: the newest, and one
that is drawn. So it finds good jobs behind very many bad ones, and between them.

A failed job that stops coming back is *absent*. Another process may have it, or this one is too slow to take it.
"""

import bisect
import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from enum import IntEnum, auto
from typing import NamedTuple

from redbroker.app.calls.outage_watch import FAILURES_IN_A_ROW_MAX, compute_delay_s

KEY_FAILURES_MAX = 3
"""After so many, the other jobs of a key wait, too. One bad job need not hold them up."""
REPEATS_MAX = 2
"""After so many calls in a row in which a job has failed again, the failed jobs yield the next permit to the others."""
OFFERS_PER_S = 2_000
"""So many jobs of a line come back in a second. This bounds what a long line costs."""
WAITS_MAX = 10_000
MISSED_OFFERS_MAX = 30
"""A job that has not come back for so many rests is absent. It is forgotten after so many other jobs for each slot."""
ABSENT_S_MAX = 3_600.0
"""After so long, an absent job is forgotten even if no others have come."""


class JobName(NamedTuple):
    """Identifies a job. Newer jobs are greater."""

    timestamp_ms: int
    offset: int
    partition: int
    topic: str
    key: tuple[str, bytes] | tuple[()]
    """Its function and key, if it has one."""


class Line(IntEnum):
    """Why a job rests."""

    FAILED = auto()
    SAME_KEY = auto()
    UNTRIED = auto()


@dataclass(slots=True)
class Wait:
    """What is known of a key that has failed. A job without a key is its own key."""

    failed_jobs: dict[JobName, None] = field(default_factory=dict)
    is_due: bool = False
    keep_until_s: float = 0.0
    absent_since_offers: float | None = None
    """The count of offers for each slot when the key became absent, or None while its jobs come back."""


class OutagePace:
    """Paces the calls of one function. `on_forget` gets each key whose failures no longer count against it."""

    def __init__(self, on_forget: Callable[[Hashable], object]) -> None:
        self._on_forget = on_forget
        self.waits = OrderedDict[Hashable, Wait]()
        self.fails_slowly = False
        """Whether a failure has kept its slot for long, as a timeout does, since a failed job has last got through."""
        self._line_ends_s = dict.fromkeys(Line, 0.0)
        self._offers_per_slot = 0.0  # all jobs that have come, divided by the slots
        self._round_count = 0
        self._round_s = 0.0  # when the last round has begun, or one of its jobs has failed
        self._turns = set[Line]()  # the lines whose next job may start
        self._chosen = dict[JobName, None]()  # these may start, until they have run
        self._newest = list[JobName]()  # of the untried jobs that rest, sorted
        self._drawn: JobName | None = None  # among those that have come since the last turn
        self._repeat_count = 0  # calls in a row in which a failed job has failed again
        self._yields_until_s = 0.0  # until then, the failed jobs rest, so that another job gets the permit
        # The failures of a backlog must not hold up the jobs that come after it, so each side has its count.
        self._backlog_end_ms = 0
        self._failures_in_a_row = Counter[bool]()  # by `_is_in_backlog`

    def find_key(self, job: JobName) -> Hashable:
        """Return the key under which a job is judged."""
        return job if job in self.waits or not job.key else job.key

    def note_offer(self, job: JobName, slot_count: int) -> None:
        """Note that a job has come to this process. The failures of absent jobs say nothing about it."""
        self._offers_per_slot += 1 / slot_count
        key = self.find_key(job)
        wait = self.waits.get(key)
        if wait is not None and wait.absent_since_offers is not None and job not in wait.failed_jobs:
            self._on_forget(key)  # only the evidence goes: without the wait, the failed jobs would look untried

    def admit(self, job: JobName, now_s: float, *, has_room: bool = True) -> float | None:
        """Return None if a job may start, and otherwise for how many seconds it rests.

        Unless its limits have room, it gets no turn: failing jobs would get all permits, and none could succeed.
        """
        if has_room and self._repeat_count >= REPEATS_MAX:
            self._repeat_count = 0
            self._yields_until_s = now_s + compute_delay_s(self._round_count) / 4  # it ends before the next round
        wait = self.waits.get(self.find_key(job))
        line = self._find_line(job, wait)
        if line is Line.FAILED and now_s < self._yields_until_s:
            return self.rest(job, now_s)
        if line is None or job in self._chosen:
            return None
        # A round may begin a little early, so that the jobs which are due at its time do not just miss it.
        if now_s >= self._round_s + 0.9 * compute_delay_s(self._round_count):
            self._round_count += 1
            self._round_s = now_s
            self._turns = set(Line)
        if wait is not None and wait.is_due:
            wait.is_due = False
        elif has_room and line in self._turns:
            self._take_turn(line)
        else:
            return self.rest(job, now_s, line)
        remember(self._chosen, job)
        return None

    def note_failure(self, job: JobName, key: Hashable, now_s: float) -> float:
        """Note a failure that uses no attempt, and return for how many seconds the job rests."""
        if job in self._chosen or not self.waits:
            self._round_s = now_s  # so probes that fail slowly leave time for other jobs
        self._note_tried(job)
        wait = self.keep(key, now_s)
        self.waits.move_to_end(key)
        if job in wait.failed_jobs:
            self._repeat_count += 1
        else:
            self._repeat_count = 0
            if len(wait.failed_jobs) < KEY_FAILURES_MAX:
                self._count_failure(job)
            remember(wait.failed_jobs, job)
        return self.rest(job, now_s)

    def note_answer(self, job: JobName) -> None:
        """Note that a call has ended without an error of an outage. The failed jobs of its key now each stand alone."""
        was_chosen = job in self._chosen
        self._note_tried(job)
        self._failures_in_a_row.clear()
        self._repeat_count = 0
        if self._newest:
            self._backlog_end_ms = max(self._backlog_end_ms, self._newest[-1].timestamp_ms)
        if was_chosen:
            self._round_count = 0
            while self._newest:
                remember(self._chosen, self._newest.pop(0))
        key = self.find_key(job)
        wait = self.waits.get(key)
        self.forget(key)
        if wait is not None:
            self.fails_slowly = False
            for other in wait.failed_jobs:
                if other != job:
                    self.waits[other] = Wait({other: None}, is_due=True, keep_until_s=wait.keep_until_s)

    def rest(self, job: JobName, now_s: float, line: Line = Line.FAILED) -> float:
        """Put a job at the end of its line, and return its delay. The newest untried jobs stay within reach instead."""
        rest_s = compute_delay_s(self._round_count) / 2
        if line is Line.UNTRIED:
            self._drawn = min(job, self._drawn or job, key=compute_lot)
        if line is Line.UNTRIED and self._add_to_newest(job):
            return round_up(now_s, rest_s / 2) - now_s
        end_s = max(self._line_ends_s[line], now_s) + 1 / OFFERS_PER_S
        self._line_ends_s[line] = end_s
        delay_s = round_up(end_s, rest_s) - now_s
        key = self.find_key(job)
        if key in self.waits:
            self.keep(key, now_s + MISSED_OFFERS_MAX * max(rest_s, delay_s))
        return delay_s

    def has_failed(self, job: JobName) -> bool:
        """Return whether this very job has failed, and not only another one of its key."""
        wait = self.waits.get(self.find_key(job))
        return wait is not None and job in wait.failed_jobs

    def make_due(self, key: Hashable) -> None:
        """Let the next job of a key start."""
        if key in self.waits:
            self.waits[key].is_due = True

    def keep(self, key: Hashable, until_s: float) -> Wait:
        """Remember a key at least until this time. Beyond `WAITS_MAX`, forget others for it."""
        if key not in self.waits:
            while len(self.waits) >= WAITS_MAX:
                self.forget(next(iter(self.waits)))
            self.waits[key] = Wait()
        wait = self.waits[key]
        wait.keep_until_s = max(wait.keep_until_s, until_s)
        wait.absent_since_offers = None
        return wait

    def forget(self, key: Hashable) -> None:
        """Drop what is known of a key."""
        self.waits.pop(key, None)
        self._on_forget(key)

    def check_absent(self, now_s: float) -> list[Hashable]:
        """Return the keys whose jobs have just become absent, and forget those that another process must have.

        Time alone does not show that: slow jobs or a low rate can keep this process from taking any job.
        """
        newly_absent = []
        for key, wait in list(self.waits.items()):
            if wait.keep_until_s >= now_s:
                continue
            if wait.absent_since_offers is None:
                wait.absent_since_offers = self._offers_per_slot
                newly_absent.append(key)
            missed_offers = self._offers_per_slot - wait.absent_since_offers
            if missed_offers >= MISSED_OFFERS_MAX or now_s - wait.keep_until_s >= ABSENT_S_MAX:
                self.forget(key)
        return newly_absent

    def _find_line(self, job: JobName, wait: Wait | None) -> Line | None:
        """Return the line of a job, or None if nothing holds it up."""
        if wait is not None and job in wait.failed_jobs:
            return Line.FAILED
        if wait is not None and len(wait.failed_jobs) >= KEY_FAILURES_MAX:
            return Line.SAME_KEY
        is_in_backlog = self._is_in_backlog(job)
        if self._failures_in_a_row[is_in_backlog] >= FAILURES_IN_A_ROW_MAX:
            return Line.UNTRIED
        if is_in_backlog and len(self.waits) >= WAITS_MAX:  # a key that is forgotten could never be found at fault
            return Line.UNTRIED
        return None

    def _is_in_backlog(self, job: JobName) -> bool:
        """Return whether a job is no newer than an untried one that rested at the last success."""
        return job.timestamp_ms <= self._backlog_end_ms

    def _count_failure(self, job: JobName) -> None:
        is_in_backlog = self._is_in_backlog(job)
        self._failures_in_a_row[is_in_backlog] += 1
        if self._failures_in_a_row[is_in_backlog] == FAILURES_IN_A_ROW_MAX:
            self._round_count = 0  # untried jobs begin to wait

    def _take_turn(self, line: Line) -> None:
        """Use up the turn of a line, and choose further jobs: the next one of a line may always be a bad one."""
        self._turns.remove(line)
        if line is Line.UNTRIED:
            if self._newest:
                remember(self._chosen, self._newest.pop())
            if self._drawn is not None:
                remember(self._chosen, self._drawn)
            self._drawn = None
        elif line is Line.FAILED:
            key = next(iter(self.waits))
            self.waits.move_to_end(key)
            if failed_jobs := self.waits[key].failed_jobs:
                job = next(iter(failed_jobs))
                remember(failed_jobs, job)
                remember(self._chosen, job)

    def _note_tried(self, job: JobName) -> None:
        self._chosen.pop(job, None)
        if job in self._newest:
            self._newest.remove(job)

    def _add_to_newest(self, job: JobName) -> bool:
        """Remember a job if it is among the newest untried ones, and return whether it is."""
        index = bisect.bisect_left(self._newest, job)
        if self._newest[index : index + 1] != [job]:
            self._newest.insert(index, job)
            del self._newest[:-FAILURES_IN_A_ROW_MAX]
        return job >= self._newest[0]


def compute_lot(job: JobName) -> float:
    """Return a number below 1. With the golden ratio, the jobs with the lowest ones are spread evenly."""
    return job.offset * 0.6180339887 % 1


def round_up(time_s: float, step_s: float) -> float:
    """Return the next multiple of a step that is not too near. Jobs that are due together need only one read."""
    return math.ceil(time_s / step_s + 0.25) * step_s


def remember(jobs: dict[JobName, None], job: JobName) -> None:
    """Put a job at the end of an ordered set, and drop the first one if that is full."""
    jobs.pop(job, None)
    jobs[job] = None
    if len(jobs) > 2 * FAILURES_IN_A_ROW_MAX:
        del jobs[next(iter(jobs))]
