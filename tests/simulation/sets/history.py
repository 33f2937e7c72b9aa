"""What the users of job sets have seen in one run. Times are those of the virtual clock, and infinite for never."""

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field

from redbroker import JobSetMember, JobSetStatus
from tests.simulation.limits.history import Call, History


@dataclass
class SetCall(Call):
    """A call, whose result is its `began_s`. For `split` and `finish`, `job` is the number of the set."""

    is_redriven: bool = False


@dataclass
class Span:
    """From when something was first tried, until when it was first confirmed."""

    began_s: float = math.inf
    ended_s: float = math.inf


@dataclass
class SeenSet:
    """One set.

    ids            each id that a block has got, unless that was the id of another set with the same `unique` key
    closing        the end of its block
    listings       what `members()` has yielded in each call of the final job, and at the end of the run
    listed         when each of the listings was read
    statuses       at the end of the run, of each id that is closed
    final_records  how often its queue has the final job, without redrives
    """

    ids: list[str] = field(default_factory=list)
    closing: Span = field(default_factory=Span)
    cancel: Span = field(default_factory=Span)
    is_duplicate: bool = False
    listings: list[list[JobSetMember]] = field(default_factory=list)
    listed: list[Span] = field(default_factory=list)
    statuses: list[JobSetStatus] = field(default_factory=list)
    final_records: int = 0


@dataclass
class SetHistory(History):
    """All observations, by the number of the set or job.

    sends          the calls of `send`, or of `add` in a member
    deadlines_s    the times that were passed as `expires`
    states         before the last redrive, of the jobs with a status and without a set
    failure_calls  how often `on_failure` has returned
    leftovers      the keys of Redis that still name a set or a job a month later
    """

    sets: dict[int, SeenSet] = field(default_factory=lambda: defaultdict(SeenSet))
    sends: dict[int, Span] = field(default_factory=lambda: defaultdict(Span))
    cancels: dict[int, Span] = field(default_factory=lambda: defaultdict(Span))
    deadlines_s: dict[int, list[float]] = field(default_factory=lambda: defaultdict(list))
    job_ids: dict[int, str] = field(default_factory=dict)
    states: dict[int, str] = field(default_factory=dict)
    failure_calls: Counter[int] = field(default_factory=Counter)
    dead_letters: Counter[int] = field(default_factory=Counter)
    emptied_s: list[float] = field(default_factory=list)
    leftovers: list[str] = field(default_factory=list)
    is_stuck: bool = False
