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
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING

from redbroker.app.jobs.parked_jobs import PROBE_S, ParkedJobs
from redbroker.base.errors import KafkaError
from redbroker.engine.shares.key_names import build_key_name, build_key_prefix, get_key_prefix
from redbroker.engine.shares.limits import WHOLE_QUEUE, Limit
from redbroker.jobs.store import CHECKED_KEYS_MAX, HELD_KEYS_MAX, HeldKey

if TYPE_CHECKING:
    from collections import deque

    from redbroker.app.jobs.job_keys import KeyTemplate
    from redbroker.app.jobs.locked_partition import LockedJob
    from redbroker.client.clock import Clock
    from redbroker.client.types import ConsumerRecord

SWEEP_S = 1.0
"""The interval of sweeps while jobs are parked. Otherwise it is `PROBE_S`."""
NAMES_PER_JOB_MAX = 2


class KeyLimits:
    """The keys of one queue in this process. `limits` and `templates` are by function.

    A *name* stands for one key under the limit of one function, or of the queue: see `engine/shares/key_names.py`.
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
        self._held_counts = Counter[str]()
        self._unchecked_names = dict[str, None]()  # a set that keeps its order
        self._swept_s = -math.inf
        self.rooms = dict[str, int]()
        """How many more jobs could start, for each name in the last call for permits."""
        self.has_parked = False
        """Whether jobs wait for their key, as far as this process knows."""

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

    async def line_up(self, jobs: Sequence[LockedJob]) -> int:
        """Park those jobs of one partition that would overtake a parked one of their key, and return their number."""
        names_by_job = {job: names for job in jobs if (names := self.list_names(job))}
        if not names_by_job:
            return 0
        all_names = {name for names in names_by_job.values() for name in names}
        topic, partition = jobs[0].partition.share.topic_partition
        try:
            first_offsets = await self._parked.load_first_offsets(topic, partition, sorted(all_names))
        except KafkaError:
            return 0  # only the order suffers: each job still needs a permit
        awaited_names = {}
        for job, names in names_by_job.items():
            for name in names:
                if job.record.offset > first_offsets.get(name, math.inf):
                    awaited_names[job] = name
                    break
        await self._park(awaited_names)
        return len(awaited_names)

    async def park_refused(self, refused_jobs: Collection[LockedJob], waiting: deque[LockedJob]) -> None:
        """Park the refused jobs whose key has no room. Also take the jobs of these keys out of `waiting` for that."""
        full_names = {name for job in refused_jobs for name in self.list_names(job) if not self.rooms[name]}
        if not full_names:
            return
        awaited_names = {}
        for job in (*refused_jobs, *waiting):
            for name in self.list_names(job):
                if name in full_names:
                    awaited_names[job] = name
                    break
        other_jobs = [job for job in waiting if job not in awaited_names]
        waiting.clear()
        waiting.extend(other_jobs)
        await self._park(awaited_names)

    async def _park(self, awaited_names: Mapping[LockedJob, str]) -> None:
        """Park each job under its name."""
        jobs_by_name = defaultdict[str, list["LockedJob"]](list)
        for job, name in awaited_names.items():
            jobs_by_name[name].append(job)
        for name, jobs in jobs_by_name.items():
            await self._parked.park_under(name, jobs)
            self.has_parked = True
            self._check_soon([name])
            self.pass_on(jobs[:1])

    def pass_on(self, parked_jobs: Iterable[LockedJob]) -> None:
        """Let other functions use the keys of jobs that may have been woken, but now wait for their own function."""
        if WHOLE_QUEUE in self._prefixes:
            self._check_soon(self.list_names(job)[-1] for job in parked_jobs)

    def _check_soon(self, names: Iterable[str]) -> None:
        """Let the next call check these names. What does not fit is left to later sweeps."""
        free_count = max(0, CHECKED_KEYS_MAX - len(self._unchecked_names))
        self._unchecked_names.update(dict.fromkeys(islice(names, free_count)))

    # --- waking --------------------------------------------------------------------------------------------------

    async def wake(self, checked_names: Iterable[str], unstarted_jobs: Iterable[LockedJob], jobs_max: int) -> None:
        """Wake up to `jobs_max` jobs of each name, for the room that the `unstarted_jobs` of this process leave."""
        counts = Counter({name: min(self.rooms[name], jobs_max) for name in checked_names})
        if counts.total():
            counts -= Counter(name for job in unstarted_jobs for name in self.list_names(job))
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
        names = await self._parked.scan_keys()
        self.has_parked = bool(names)
        self._check_soon(name for name in names if get_key_prefix(name) in self._max_by_prefix)
