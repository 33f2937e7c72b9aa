"""The delayed jobs that a process has stored in one partition, and whether Redis still has them.

`engine/log/lost_writes.py` asks for them after a restart or a failover, and warns.

A restart or a failover can only take the latest writes. So if Redis has one job of a call, it has all that were stored
before that call. A call is therefore forgotten when its jobs are due, or when a later call shows its loss, too.
"""

import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from redbroker.engine.log.written_partition import WrittenPartition

CALLS_MAX = 1_000
"""With more calls, the oldest are joined, and their jobs can no longer be looked up."""
CALLS_BEFORE_CHECK = 100
"""With more calls, the partition is checked, which lets this process forget some."""
NO_ID = ""

HasJobs = Callable[[Sequence[str]], Awaitable[bool]]
"""Returns whether the partition has the jobs with these ids. Raises KafkaError."""


class StoreCall(NamedTuple):
    """A call that has stored delayed jobs. Its times are by the event loop, and `due_s` is that of its latest job."""

    job_id: str
    is_new: bool
    """False if the job was there before: it has the same unique key."""
    began_s: float
    ended_s: float
    due_s: float

    def covers(self, earlier: StoreCall) -> bool:
        """Return whether the job of this call was written after those of `earlier`, and waits at least as long."""
        return self.is_new and earlier.ended_s <= self.began_s and earlier.due_s <= self.due_s


class DelayedJobs:
    """The calls whose jobs may still wait. `sent_ms` is the Unix time of the first one."""

    __slots__ = ("_calls", "_first_due_s", "_has_jobs", "are_doubtful", "sent_ms")
    noun = "jobs"

    def __init__(self, sent_ms: int, has_jobs: HasJobs) -> None:
        self.sent_ms = sent_ms
        self.are_doubtful = False  # Redis may have failed since they were last known to be stored
        self._has_jobs = has_jobs
        self._calls: deque[StoreCall] = deque()
        self._first_due_s = math.inf

    @property
    def is_empty(self) -> bool:
        """Whether all calls are forgotten."""
        return not self._calls

    def add(self, call: StoreCall) -> None:
        """Remember a call that has just ended."""
        self._calls.append(call)
        self._first_due_s = min(self._first_due_s, call.due_s)
        if len(self._calls) > CALLS_MAX:
            oldest = self._calls.popleft()
            second = self._calls[0]
            self._calls[0] = second._replace(job_id=NO_ID, is_new=False, due_s=max(oldest.due_s, second.due_s))

    def needs_check(self, checked_s: float, now_s: float) -> bool:
        """Return whether the jobs must be looked up, or a check after that at `checked_s` can forget calls."""
        if self.are_doubtful or self._first_due_s < now_s:
            return True
        return len(self._calls) > CALLS_BEFORE_CHECK and self._calls[-1].ended_s >= checked_s

    def forget_needless(self, checked_s: float) -> None:
        """Forget the calls that are due or covered. Redis must have had all jobs at `checked_s`."""
        kept: deque[StoreCall] = deque()
        witness = None
        for call in reversed(self._calls):
            if call.ended_s < checked_s:
                if call.due_s < checked_s or (witness and witness.covers(call)):
                    continue
                if call.is_new and (witness is None or call.due_s > witness.due_s):
                    witness = call
            kept.appendleft(call)
        self._calls = kept
        self._first_due_s = min((call.due_s for call in kept), default=math.inf)

    async def are_stored(self) -> bool:
        """Ask Redis, and return whether it is certain that it has all jobs. Raises KafkaError."""
        job_ids = [call.job_id for call in self._calls]
        return NO_ID not in job_ids and await self._has_jobs(job_ids)


def note_delayed_jobs(written: WrittenPartition, call: StoreCall, sent_ms: int, has_jobs: HasJobs) -> None:
    """Remember a call that has stored jobs beside the log of a partition, at the Unix time `sent_ms`."""
    jobs = written.delayed_jobs
    if not isinstance(jobs, DelayedJobs):
        jobs = DelayedJobs(sent_ms, has_jobs)
        written.delayed_jobs = jobs
    jobs.add(call)
