"""Parks the jobs of functions and keys whose limit has no room, and wakes them again, the oldest first.

A parked job is in Redis, and no process has locked it: see `lua/parked_jobs.lua`.
"""

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.folded_log import INTERVAL_S
from redbroker.base.troubles import Line, Troubles
from redbroker.base.types import split_into_chunks
from redbroker.features.jobs.app.failed_calls import SLOW_REPEAT_S, note_failed_call
from redbroker.features.jobs.rules.key_names import build_key_prefix, get_key_prefix
from redbroker.features.jobs.rules.levels import PriorityOrder
from redbroker.features.jobs.storage.parking import LISTED_KEYS_MAX, NONE_PARKED
from redbroker.features.jobs.storage.repeated import call_with_retries
from redbroker.features.jobs.storage.store import LIMITED_FUNCTIONS_MAX, PARKED_PER_CALL_MAX

if TYPE_CHECKING:
    from redbroker.client.clock import Clock
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.app.locked_partition import LockedJob
    from redbroker.features.jobs.app.membership import ShareMembership
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.storage.store import QueueStore

log = logging.getLogger(__name__)


CALLS_PER_LOCK = 6
TIMEOUT_S_MIN = 2.0
PROBE_S = 5.0
"""How often a process looks for jobs that other processes have parked."""
WOKEN_AT_ONCE = 1_000
"""Woken jobs come before all others, so the backlog of a removed limit is woken in steps."""
WAKE_INTERVAL_S = 0.5
KEY_PROBES = 2
"""So many probes look for keys after the members have changed. A member that has just left can still park jobs."""


class ParkedJobs:
    """The parked jobs of one queue. `functions` are those that have a limit."""

    def __init__(
        self, queue: QueueOptions, store: QueueStore, membership: ShareMembership, functions: Collection[str]
    ) -> None:
        self._queue = queue
        self._store = store
        self._membership = membership
        self._priority_order = PriorityOrder(len(queue.levels))
        # The caller also renews the permits, which must not end because one partition is unreachable.
        self._timeout_s = max(TIMEOUT_S_MIN, queue.lock_ms / 1000 / CALLS_PER_LOCK)
        self._wake_count = 0
        self._park_count = 0
        self.scan_cursors = dict[tuple[str, int], str]()
        """The last name that `scan_keys` has returned, for each topic and partition that has more."""
        self.functions = set(functions)
        """The functions that may have parked jobs, as far as this process knows."""

    async def call[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Make a call of the store, and repeat it for a short time if it fails."""
        return await call_with_retries(call, self._timeout_s, setting="")

    async def park(self, function: str, jobs: Iterable[LockedJob]) -> None:
        """Park jobs of one function, and note that it has some."""
        await self.park_under(function, jobs)
        self._park_count += 1
        self.functions.add(function)

    async def park_under(self, name: str, jobs: Iterable[LockedJob]) -> None:
        """Give up the locks of jobs of one function or key, and let them wait in Redis. They lose no attempt."""
        jobs_by_partition = defaultdict[tuple["Topic", int], list["LockedJob"]](list)
        for job in jobs:
            if job.is_locked:
                job.abandon()  # first, because a read can lock it again before the reply arrives
                jobs_by_partition[job.partition.share.topic_partition].append(job)
        for (topic, partition), partition_jobs in jobs_by_partition.items():
            for chunk in split_into_chunks(partition_jobs, PARKED_PER_CALL_MAX):
                await self._park_chunk(topic, partition, name, chunk)

    async def _park_chunk(self, topic: Topic, partition: int, name: str, jobs: Sequence[LockedJob]) -> None:
        """Park jobs with one call. If that fails, they are locked by this process again."""
        offsets = [job.record.offset for job in jobs]
        park = partial(self._store.park, topic, partition, self._membership.member_id, name, offsets)
        try:
            await self.call(park)
        except KafkaError as error:
            log.warning("Queue %s: jobs that wait for a limit are returned instead: %s", self._queue.name, error)
            for job in jobs:
                job.take_back()

    async def select_younger(self, function: str, jobs: Sequence[LockedJob]) -> list[LockedJob]:
        """Return those jobs of one partition before which an older job of their function is parked."""
        if function not in self.functions:
            return []
        topic, partition = jobs[0].partition.share.topic_partition
        [(_, first_offset)] = await self._store.wake(topic, partition, {function: 0})
        if first_offset == NONE_PARKED:
            return []
        return [job for job in jobs if job.record.offset > first_offset]

    async def scan_keys(self) -> list[str]:
        """Return names of keys under which jobs may be parked. If there are many, the next call continues."""
        all_names = []
        for topic, partition in list(self._membership.partitions):
            after = self.scan_cursors.pop((topic.name, partition), "")
            list_keys = partial(self._store.parked_keys, topic, partition, after)
            names = await self.call(list_keys)
            if len(names) == LISTED_KEYS_MAX:
                self.scan_cursors[topic.name, partition] = names[-1]
            all_names += names
        return all_names

    async def wake_keys(self, counts: Mapping[str, int]) -> None:
        """Wake jobs of each key until so many can be locked, in their turn or not."""
        for chunk in split_into_chunks(list(counts.items()), LIMITED_FUNCTIONS_MAX):
            await self._wake_in(self.order_partitions(), dict(chunk))

    async def wake(self, counts: Mapping[str, int]) -> None:
        """Wake up to so many jobs of each function, for any process, and note which functions have more."""
        partitions = self.order_partitions()
        if not partitions or not counts:
            return
        park_count = self._park_count
        still_parked = await self._wake_in(partitions, counts)
        if park_count == self._park_count:  # otherwise the replies may be out of date
            self.functions -= counts.keys()
        self.functions |= still_parked

    async def _wake_in(self, partitions: Iterable[tuple[Topic, int]], counts: Mapping[str, int]) -> set[str]:
        """Wake up to so many jobs of each function or key in all these partitions. Return the names that have more."""
        left_counts = dict(counts)
        still_parked = set[str]()
        for topic, partition in partitions:
            wake = partial(self._store.wake, topic, partition, dict(left_counts))
            results = await self.call(wake)
            for name, (used_count, first_offset) in zip(counts, results, strict=True):
                left_counts[name] -= used_count
                if first_offset != NONE_PARKED:
                    still_parked.add(name)
        return still_parked

    def order_partitions(self) -> list[tuple[Topic, int]]:
        """Return the partitions in the order in which they get room: by priority as for reads, and then in turns."""
        self._wake_count += 1
        ordered = []
        for level in self._priority_order.choose_order():
            name = self._queue.topics[level]
            partitions = [(topic, partition) for topic, partition in self._membership.partitions if topic.name == name]
            first_index = self._wake_count % max(1, len(partitions))
            ordered += partitions[first_index:] + partitions[:first_index]
        return ordered


class RemovedLimits:
    """Wakes jobs that other processes have parked, if their `functions` have no limit here, as after a deploy.

    `keyless_functions` are those without `max_running_per_key`. They can include `WHOLE_QUEUE`.
    """

    def __init__(
        self,
        queue: QueueOptions,
        store: QueueStore,
        clock: Clock,
        *,
        membership: ShareMembership,
        functions: Sequence[str],
        keyless_functions: Iterable[str],
        troubles: Troubles,
    ) -> None:
        self._queue = queue
        self._store = store
        self._clock = clock
        self._membership = membership
        self._functions = functions
        self._key_prefixes = set(map(build_key_prefix, keyless_functions))
        self._key_probes_left = 0
        self._parked = ParkedJobs(queue, store, membership, functions=())
        self._troubles = troubles

    async def run(self) -> None:
        """Wake parked jobs for as long as any process has limits, or had them lately. Runs until cancelled.

        A queue without limits is not polled: they can only come with a new member, which changes the group's epoch.
        """
        while True:
            await self._membership.has_new_epoch.wait()
            self._membership.has_new_epoch.clear()
            self._key_probes_left = KEY_PROBES
            while await self._probe():
                await self._clock.sleep_at_least(PROBE_S)

    async def _probe(self) -> bool:
        """Wake all parked jobs of the functions. Return whether to look again, because there may be more later."""
        try:
            if not await self._store.has_limits():
                return False
            await self._wake_all()
            await self._probe_keys()
        except KafkaError as error:
            if not error.retriable:
                message = "Queue %s: looking for jobs that wait for a removed limit failed, and is repeated: %s"
                line = Line(log, logging.WARNING, message, self._queue.name, error)
                cause = "jobs that wait for a removed limit cannot be found"
                note_failed_call(
                    self._troubles,
                    self._queue.name,
                    line,
                    cause=cause,
                    error=error,
                    remind_s=INTERVAL_S,
                    repeated_within_s=SLOW_REPEAT_S,
                )
        return True

    async def _probe_keys(self) -> None:
        """Wake the jobs of keys without a limit, if the members have changed lately.

        At other times, a process that has parked such jobs still runs, and wakes them itself.
        """
        if self._membership.has_new_epoch.is_set():
            self._membership.has_new_epoch.clear()
            self._key_probes_left = KEY_PROBES
        if not self._key_probes_left:
            return
        while await self._wake_some_keys():
            await self._clock.sleep_at_least(WAKE_INTERVAL_S)
        self._key_probes_left -= 1

    async def _wake_some_keys(self) -> bool:
        """Wake some jobs of each key without a limit, and return whether there was such a key."""
        has_found_keys = False
        unfinished = {(topic.name, partition) for topic, partition in self._membership.partitions}
        self._parked.scan_cursors.clear()
        while unfinished:
            parked_names = await self._parked.scan_keys()
            unfinished &= self._parked.scan_cursors.keys()
            if names := [name for name in parked_names if get_key_prefix(name) in self._key_prefixes]:
                has_found_keys = True
                await self._parked.wake_keys(dict.fromkeys(names, max(1, WOKEN_AT_ONCE // len(names))))
        return has_found_keys

    async def _wake_all(self) -> None:
        """Wake jobs in steps, until none of the functions has a parked one."""
        functions = self._functions
        while functions:
            for chunk in split_into_chunks(functions, LIMITED_FUNCTIONS_MAX):
                await self._parked.wake(dict.fromkeys(chunk, WOKEN_AT_ONCE))
            functions = sorted(self._parked.functions)
            if functions:
                await self._clock.sleep_at_least(WAKE_INTERVAL_S)
