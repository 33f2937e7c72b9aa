"""The part of `Limiter` for `max_running_per_key`. Each key is a limit of its own, which exists only while it is used.

No process remembers under which keys jobs are parked. Instead, it *checks* a key: the next call for permits asks for
its room, and so many of its parked jobs are woken. That happens

- when a job of the key has ended here, so that the next one starts at once;
- when jobs were parked here, because the running job may have ended just before;
- in a regular sweep over the parked keys, because a process may have died, or a woken job may have been cancelled.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING

from redbroker.app.jobs.limits.parked_jobs import PROBE_S, WOKEN_AT_ONCE, ParkedJobs
from redbroker.base.errors import KafkaError
from redbroker.engine.shares.key_names import KEY_NAME_LENGTH, build_key_name, build_key_prefix, get_key_prefix
from redbroker.engine.shares.limits import WHOLE_QUEUE, Limit
from redbroker.jobs.store import CHECKED_KEYS_MAX, HELD_KEYS_MAX, HeldKey

if TYPE_CHECKING:
    from redbroker.app.jobs.limits.job_keys import KeyTemplate
    from redbroker.app.jobs.locked_partition import LockedJob
    from redbroker.client.clock import Clock
    from redbroker.client.types import ConsumerRecord

SWEEP_S = 1.0
"""The interval of sweeps while jobs are parked. Otherwise it is `PROBE_S`."""
NAMES_PER_JOB_MAX = 2


class KeyLimits:
    """The keys of one queue in this process. `limits` and `templates` are by function.

    A *name* stands for one key under the limit of one function, or of the queue: see `engine/shares/key_names.py`.

    Jobs are parked in a *line*, which is usually just the name. But for a key of the queue, each function with limits
    of its own has a separate line. Otherwise its backlog would hold up the other functions while the key is free.
    """

    def __init__(
        self,
        parked: ParkedJobs,
        clock: Clock,
        *,
        limits: Mapping[str, Limit],
        templates: Mapping[str, KeyTemplate],
        find_function: Callable[[ConsumerRecord], str | None],
    ) -> None:
        self._parked = parked
        self._clock = clock
        self._templates = templates
        self._find_function = find_function
        self._prefixes = {function: build_key_prefix(function) for function in limits if limits[function].per_key_max}
        self._max_by_prefix = {prefix: limits[function].per_key_max for function, prefix in self._prefixes.items()}
        self._line_suffixes = {function: build_key_prefix(function).strip("/") for function in limits}
        self._line_suffixes[WHOLE_QUEUE] = ""
        self._held_counts = Counter[str]()
        self._unchecked_names = dict[str, None]()  # a set that keeps its order
        self._swept_s = -math.inf
        self.rooms = dict[str, int]()
        """How many more jobs could start, for each name in the last call for permits."""
        self.has_parked = False
        """Whether jobs wait for their key, as far as this process knows."""
        self.parked_counts = Counter[str | None]()
        """How many jobs of each function were parked for their key, since `Limiter` has taken that number."""

    def list_names(self, job: LockedJob) -> tuple[str, ...]:
        """Return the names under which a job needs room: first that for its function, then that for the queue."""
        function = self._find_function(job.record)
        if function is None:
            return ()
        owners = [owner for owner in dict.fromkeys((function, WHOLE_QUEUE)) if owner in self._prefixes]
        if not owners:
            return ()
        key = self._find_key(function, job.record)
        return tuple(build_key_name(self._prefixes[owner], key) for owner in owners)

    def _list_lines(self, job: LockedJob) -> tuple[str, ...]:
        """Return the line in which a job would wait, for each of its names."""
        names = self.list_names(job)
        if not names or WHOLE_QUEUE not in self._prefixes:
            return names
        suffix = self._line_suffixes.get(self._find_function(job.record) or WHOLE_QUEUE, "")
        return *names[:-1], names[-1] + suffix

    def _find_key(self, function: str, record: ConsumerRecord) -> bytes:
        """Return the key of a job. One from a sender that does not know the limit has none, but must not escape it."""
        key: bytes | None = record.key
        if key is None and function in self._templates:
            with contextlib.suppress(ValueError):
                key = self._templates[function].fill(record.value)
        return key or b""

    def has_room_for(self, job: LockedJob) -> bool:
        """Return whether the key of a job would let it start, as far as this process knows."""
        return all(self.rooms.get(name) != 0 for name in self.list_names(job))

    # --- permits -------------------------------------------------------------------------------------------------

    @property
    def needs_call(self) -> bool:
        """Whether keys wait for their check."""
        return bool(self._unchecked_names)

    def count_askable(self) -> int:
        """Return for how many jobs the next call may ask, so that later calls can still name all held keys."""
        return (HELD_KEYS_MAX - len(self._held_counts)) // NAMES_PER_JOB_MAX

    def pop_unchecked(self) -> list[str]:
        """Remove and return the names that the next call checks. If it fails, a sweep finds them again."""
        names = list(islice(self._unchecked_names, CHECKED_KEYS_MAX))
        for name in names:
            del self._unchecked_names[name]
        return names

    def list_held(self, other_names: Iterable[str]) -> list[HeldKey]:
        """Return the `held_keys` for a call: those of the running jobs, and `other_names`."""
        names = dict.fromkeys((*self._held_counts, *other_names))
        return [(name, self._max_by_prefix[get_key_prefix(name)], self._held_counts[name]) for name in names]

    def hold(self, names: Iterable[str]) -> None:
        """Note that a job has got its permit."""
        self._held_counts.update(names)

    def give_back(self, names: Iterable[str]) -> None:
        """Note that a job has ended."""
        for name in names:
            self._held_counts[name] -= 1
            if not self._held_counts[name]:
                del self._held_counts[name]
            self._unchecked_names[name] = None

    # --- parking -------------------------------------------------------------------------------------------------

    async def find_lines(self, jobs: Sequence[LockedJob]) -> dict[LockedJob, str]:
        """Return those jobs of one partition that would overtake a parked one of their key, each with its line."""
        lines_by_job = {job: lines for job in jobs if (lines := self._list_lines(job))}
        if not lines_by_job:
            return {}
        all_lines = {line for lines in lines_by_job.values() for line in lines}
        topic, partition = jobs[0].partition.share.topic_partition
        try:
            first_offsets = await self._parked.load_first_offsets(topic, partition, sorted(all_lines))
        except KafkaError:
            return {}  # only the order suffers: each job still needs a permit
        chosen_lines = {}
        for job, lines in lines_by_job.items():
            for line in lines:
                if job.record.offset > first_offsets.get(line, math.inf):
                    chosen_lines[job] = line
                    break
        return chosen_lines

    def find_full_lines(
        self, refused_jobs: Collection[LockedJob], other_jobs: Collection[LockedJob]
    ) -> dict[LockedJob, str]:
        """Return the jobs of each key for which a refused job has found no room, with their lines."""
        full_names = {name for job in refused_jobs for name in self.list_names(job) if self.rooms.get(name) == 0}
        if not full_names:
            return {}
        chosen_lines = {}
        for job in (*refused_jobs, *other_jobs):
            for line in self._list_lines(job):
                if line[:KEY_NAME_LENGTH] in full_names:
                    chosen_lines[job] = line
                    break
        return chosen_lines

    async def park(self, line: str, jobs: Sequence[LockedJob]) -> None:
        """Park jobs in a line, and check it again: the running job may have ended just before."""
        self.parked_counts.update(self._find_function(job.record) for job in jobs)
        await self._parked.park_under(line, jobs)
        self.has_parked = True
        self.check_soon([line])

    def check_soon(self, lines: Iterable[str]) -> None:
        """Let the next call check these lines or names. What does not fit is left to later sweeps."""
        free_count = max(0, CHECKED_KEYS_MAX - len(self._unchecked_names))
        for line in islice(lines, free_count):
            self._unchecked_names[line[:KEY_NAME_LENGTH]] = None

    # --- waking --------------------------------------------------------------------------------------------------

    async def wake(self, checked_names: Iterable[str], unstarted_jobs: Iterable[LockedJob], jobs_max: int) -> None:
        """Wake up to `jobs_max` jobs of each line, for the room that the `unstarted_jobs` of this process leave."""
        counts = Counter[str]()
        for name in checked_names:
            is_of_queue = get_key_prefix(name) == self._prefixes.get(WHOLE_QUEUE)
            suffixes = self._line_suffixes.values() if is_of_queue else [""]
            for suffix in suffixes:
                counts[name + suffix] = min(self.rooms[name], jobs_max)
        if counts.total():
            counts -= Counter(line for job in unstarted_jobs for line in self._list_lines(job))
            await self._parked.wake_keys(counts)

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
        self.has_parked = bool(parked_lines)
        lines = [line for line in parked_lines if get_key_prefix(line) in self._max_by_prefix]
        self.check_soon(lines)
        # After a deploy, jobs can be in the line of a function that has no limit any more. Woken, they change lines.
        known_suffixes = set(self._line_suffixes.values())
        if old_lines := [line for line in lines if line[KEY_NAME_LENGTH:] not in known_suffixes]:
            await self._parked.wake_keys(dict.fromkeys(old_lines, max(1, WOKEN_AT_ONCE // len(old_lines))))
