"""The part of `Limiter` for `max_running_per_key`. Each key is a limit of its own, which exists only while it is used.

No process remembers under which keys jobs are parked. Instead, it *checks* a key: the next call for permits asks for
its room, and so many jobs in the front of its line are woken (`key_lines.py`). That happens

- when a job of the key has ended here, so that the next one starts at once;
- when a job was parked here for lack of a permit, because the running job may have ended just before;
- in a regular sweep over the parked keys, because a process may have died, or a woken job may have been cancelled.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import islice
from typing import TYPE_CHECKING

from redbroker.features.jobs.app.limits.parked_jobs import PROBE_S, WOKEN_AT_ONCE, ParkedJobs
from redbroker.features.jobs.rules.key_names import KEY_NAME_LENGTH
from redbroker.features.jobs.storage.store import CHECKED_KEYS_MAX, HELD_KEYS_MAX, HeldKey

if TYPE_CHECKING:
    from redbroker.client.clock import Clock
    from redbroker.features.jobs.app.limits.key_lines import KeyLines
    from redbroker.features.jobs.app.limits.key_names import KeyNames
    from redbroker.features.jobs.app.locked_partition import LockedJob

SWEEP_S = 1.0
"""The interval of sweeps while jobs are parked. Otherwise it is `PROBE_S`."""
NAMES_PER_JOB_MAX = 2


class KeyLimits:
    """The keys of one queue in this process."""

    def __init__(self, names: KeyNames, lines: KeyLines, parked: ParkedJobs, clock: Clock) -> None:
        self.names = names
        self._lines = lines
        self._parked = parked
        self._clock = clock
        self._held_counts = Counter[str]()
        self._unchecked_names = dict[str, None]()  # a set that keeps its order
        self._swept_s = -math.inf
        self.rooms = dict[str, int]()
        """How many more jobs could start, for each name in the last call for permits."""
        self.has_parked = False
        """Whether jobs wait for their key, as far as this process knows."""
        self._is_sweeping = False

    def has_room_for(self, job: LockedJob) -> bool:
        """Return whether the key of a job would let it start, as far as this process knows."""
        return all(self.rooms.get(name) != 0 for name in self.names.list_names(job))

    # --- permits -------------------------------------------------------------------------------------------------

    @property
    def needs_call(self) -> bool:
        """Whether keys wait for their check."""
        return bool(self._unchecked_names)

    def count_askable(self) -> int:
        """Return for how many jobs the next call may ask, so that later calls can still name all held keys."""
        return (HELD_KEYS_MAX - len(self._held_counts)) // NAMES_PER_JOB_MAX

    def pop_unchecked(self) -> list[str]:
        """Remove and return the names that the next call checks."""
        names = list(islice(self._unchecked_names, CHECKED_KEYS_MAX))
        for name in names:
            del self._unchecked_names[name]
        return names

    def list_held(self, other_names: Iterable[str]) -> list[HeldKey]:
        """Return the `held_keys` for a call: those of the running jobs, and `other_names`."""
        names = dict.fromkeys((*self._held_counts, *other_names))
        return [(name, self.names.get_max(name), self._held_counts[name]) for name in names]

    def hold(self, names: Iterable[str]) -> None:
        """Note that a job has got its permit."""
        self._held_counts.update(names)

    def release(self, names: Iterable[str]) -> None:
        """Note that a job has ended."""
        for name in names:
            self._held_counts[name] -= 1
            if not self._held_counts[name]:
                del self._held_counts[name]
            self._unchecked_names[name] = None

    # --- parking -------------------------------------------------------------------------------------------------

    async def line_up(self, jobs: Sequence[LockedJob]) -> None:
        """Park those new jobs of a partition that would overtake an older one of their key. Raises KafkaError."""
        for job in await self._lines.line_up(jobs):
            self.check_soon(self.names.list_names(job))  # it has left the shared line
        if not all(job.is_locked for job in jobs):
            self.has_parked = True

    def end_turn(self, job: LockedJob) -> None:
        """Let the jobs behind one that has had its run, or was dropped, move up."""
        lines = self.names.list_lines(job.record)
        self._lines.leave(job, [*lines, self.names.find_side_line(job.record)])
        self.check_soon(lines)

    def step_aside(self, job: LockedJob) -> None:
        """Let the other functions pass a job that waits for an outage, if they share its line."""
        if side_line := self.names.find_side_line(job.record):
            self._lines.step_aside(job, side_line)
            self.check_soon([side_line])

    def find_full_lines(
        self, refused_jobs: Collection[LockedJob], other_jobs: Collection[LockedJob]
    ) -> dict[LockedJob, str]:
        """Return the jobs of each key for which a refused job has found no room, with their lines."""
        full_names = {name for job in refused_jobs for name in self.names.list_names(job) if self.rooms.get(name) == 0}
        if not full_names:
            return {}
        chosen_lines = {}
        for job in (*refused_jobs, *other_jobs):
            for line in self.names.list_lines(job.record):
                if line[:KEY_NAME_LENGTH] in full_names:
                    chosen_lines[job] = line
                    break
        return chosen_lines

    async def park(self, line: str, jobs: Sequence[LockedJob]) -> None:
        """Park jobs in a line, and check it again: the running job may have ended just before."""
        await self._parked.park_under(line, jobs)
        self.has_parked = True
        self.check_soon([line])

    def check_soon(self, lines: Iterable[str]) -> None:
        """Let the next call check these lines or names. What does not fit is left to later sweeps."""
        free_count = max(0, CHECKED_KEYS_MAX - len(self._unchecked_names))
        for line in islice(lines, free_count):
            self._unchecked_names[line[:KEY_NAME_LENGTH]] = None

    # --- waking --------------------------------------------------------------------------------------------------

    async def wake(self, checked_names: Iterable[str], jobs_max: int) -> None:
        """Wake up to `jobs_max` jobs of each line, as far as its key has room."""
        counts = {}
        for name in checked_names:
            for line in self.names.list_lines_of(name):
                counts[line] = min(self.rooms[name], jobs_max)
        has_waiting = await self._lines.advance(counts)
        if has_waiting or self._is_sweeping:  # only a sweep looks at the lines of all keys
            self.has_parked = has_waiting
        self._is_sweeping = False

    @property
    def next_sweep_s(self) -> float:
        """When `sweep_if_due` should be called, by the app's clock."""
        return self._swept_s + (SWEEP_S if self.has_parked else PROBE_S)

    async def sweep_if_due(self) -> None:
        """Let the next call check some of the keys under which jobs are parked. Raises KafkaError."""
        if self._clock.now_s() < self.next_sweep_s:
            return
        self._swept_s = self._clock.now_s()
        parked_lines = await self._parked.scan_keys()
        lines = [line for line in parked_lines if self.names.get_max(line)]
        self.check_soon(lines)
        self._is_sweeping = bool(lines)
        self.has_parked &= bool(parked_lines)
        # After a deploy, jobs can be in the line of a function that has no limit any more. Woken, they change lines.
        if old_lines := [line for line in lines if line not in self.names.list_lines_of(line[:KEY_NAME_LENGTH])]:
            await self._parked.wake_keys(dict.fromkeys(old_lines, max(1, WOKEN_AT_ONCE // len(old_lines))))
