"""Keeps the jobs of each key in the order of the log.

    lock ─► line_up ─► in the front ─► the job runs ─► advance: it leaves, and the next one is woken
               └─────► behind it: parked

`lua/lib/key_lines.lua` describes the lines.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from redbroker.base.types import split_into_chunks
from redbroker.features.jobs.app.limits.key_names import NO_LINE, KeyNames
from redbroker.features.jobs.storage.store import (
    LEFT_PER_LINE_MAX,
    LINES_PER_CALL_MAX,
    PARKED_PER_CALL_MAX,
    LinedJob,
    LineStep,
)

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.app.limits.parked_jobs import ParkedJobs
    from redbroker.features.jobs.app.locked_partition import LockedJob
    from redbroker.features.jobs.app.records import JobLog
    from redbroker.features.jobs.storage.store import QueueStore

ONLY_READ = 0
"""In place of the size of a front, for a job that this process does not want to start."""
WOKEN_MAX = 2_000

LockJobs = Callable[[int], Awaitable[list[int]]]
"""Locks up to so many jobs for their first attempt, and returns their sorted offsets."""
TakeJobs = Callable[["Topic", int, LockJobs], Awaitable[None]]
"""`JobFetcher.take_jobs`."""


class Moves:
    """The offsets of the jobs of a partition that leave a line, or step aside into it, by that line."""

    def __init__(self) -> None:
        self.left = defaultdict[str, list[int]](list)
        self.aside = defaultdict[str, list[int]](list)


class KeyLines:
    """The lines of one queue."""

    def __init__(
        self,
        store: QueueStore,
        parked: ParkedJobs,
        job_log: JobLog,
        *,
        member_id: str,
        lock_ms: int,
        take_jobs: TakeJobs,
        names: KeyNames,
    ) -> None:
        self._store = store
        self._parked = parked
        self._job_log = job_log
        self._member_id = member_id
        self._lock_ms = lock_ms
        self._take_jobs = take_jobs
        self._names = names
        self._has_waiting = False  # in the lines of the current `advance`
        self._woken = OrderedDict[tuple[str, int, int], bool]()  # these jobs are in a front, so they need no call
        self._moves = defaultdict[tuple[str, int], Moves](Moves)  # by topic and partition

    async def line_up(self, jobs: Sequence[LockedJob]) -> list[LockedJob]:
        """Park those new jobs of a partition whose turn it is not. Return those in side lines. Raises KafkaError."""
        lines = {}
        for job in jobs:
            record = job.record
            if not self._woken.pop((record.topic, record.partition, record.offset), False):
                lines[job] = self._names.find_line(record)
        await self._line_up_in(lines)
        side_lines = {job: line for job in jobs if job.is_locked and (line := self._names.find_side_line(job.record))}
        await self._line_up_in(side_lines)
        return [job for job in side_lines if not job.is_locked]

    async def _line_up_in(self, lines: Mapping[LockedJob, str]) -> None:
        if not any(lines.values()):
            return
        for chunk in split_into_chunks(list(lines.items()), PARKED_PER_CALL_MAX):
            await self._line_up_chunk(dict(chunk))

    def leave(self, job: LockedJob, lines: Iterable[str]) -> None:
        """Let the next `advance` take a job out of its lines."""
        record = job.record
        for line in filter(None, lines):
            self._moves[record.topic, record.partition].left[line].append(record.offset)

    def step_aside(self, job: LockedJob, side_line: str) -> None:
        """Let the next `advance` move a job to its side line."""
        record = job.record
        self._moves[record.topic, record.partition].aside[side_line].append(record.offset)

    async def advance(self, counts: Mapping[str, int]) -> bool:
        """Wake up to so many jobs of each line, and return whether others still wait there. Raises KafkaError."""
        moves = self._moves
        self._moves = defaultdict(Moves)
        unused_counts = defaultdict(int, counts)
        self._has_waiting = False
        for topic, partition in self._parked.order_partitions() if counts or moves else ():
            await self._advance_in(topic, partition, unused_counts, moves[topic.name, partition])
        return self._has_waiting

    async def _line_up_chunk(self, lines: Mapping[LockedJob, str]) -> None:
        """Make the calls for some jobs. This process keeps those that may start, or all after an error."""
        locked_partition = next(iter(lines)).partition
        rows = [
            (job.record.offset, line, self._names.get_front_size(line) if line else ONLY_READ)
            for job, line in lines.items()
        ]
        kept_jobs = [job for job, line in lines.items() if line and job.is_locked]
        for job in kept_jobs:
            job.abandon()  # a renewal would take a parked job for lost
        try:
            offsets = await self._find_turns(*locked_partition.share.topic_partition, rows)
            kept_jobs = [job for job in kept_jobs if job.record.offset in offsets]
        finally:
            for job in kept_jobs:
                job.take_back()

    async def _find_turns(self, topic: Topic, partition: int, rows: list[LinedJob]) -> Collection[int]:
        """Return the offsets of the jobs that may start.

        Older jobs must join their lines first. Their process may be slow or dead, so this one reads them itself.
        """
        older_rows = list[LinedJob]()
        while True:  # each round moves the mark towards the last row
            call = partial(self._store.line_up, topic, partition, self._member_id, sorted(older_rows + rows))
            is_complete, offsets = await self._parked.call(call)
            if is_complete:
                return set(offsets)
            lines = dict.fromkeys(offsets, NO_LINE)  # an offset can lack a record
            async for record in self._job_log.read(topic, partition, offsets):
                lines[record.offset] = self._names.find_line(record)
            older_rows = [(offset, line, ONLY_READ) for offset, line in lines.items()]

    async def _advance_in(self, topic: Topic, partition: int, counts: defaultdict[str, int], moves: Moves) -> None:
        """Advance the lines of one partition, and lower `counts` by the woken jobs."""
        all_lines = dict.fromkeys((*moves.aside, *counts, *moves.left))
        for lines in split_into_chunks(list(all_lines), LINES_PER_CALL_MAX):
            steps = []
            for line in lines:
                left_offsets = moves.left[line][:LEFT_PER_LINE_MAX]  # others leave when they are acknowledged
                aside_offsets = moves.aside[line][:LEFT_PER_LINE_MAX]
                steps.append((line, self._names.get_front_size(line), counts[line], left_offsets, aside_offsets))
            lock_jobs = partial(self._send_steps, topic, partition, steps, counts)
            await self._parked.call(partial(self._take_jobs, topic, partition, lock_jobs))

    async def _send_steps(
        self, topic: Topic, partition: int, steps: list[LineStep], counts: dict[str, int], lock_max: int
    ) -> list[int]:
        """Make one call, and return the offsets of the jobs that it has locked."""
        are_locked, results = await self._store.advance_lines(
            topic, partition, steps, self._member_id, self._lock_ms, lock_max
        )
        woken_offsets = []
        for (line, *_), (has_more, offsets) in zip(steps, results, strict=True):
            self._has_waiting |= has_more
            counts[line] = max(0, counts[line] - len(offsets))
            woken_offsets += offsets
        for offset in woken_offsets:
            self._woken[topic.name, partition, offset] = True
            if len(self._woken) > WOKEN_MAX:  # another process has taken that job
                self._woken.popitem(last=False)
        return sorted(set(woken_offsets)) if are_locked else []
