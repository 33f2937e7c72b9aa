"""Keeps the jobs of one queue within `rate` and `max_running`, together with all other processes.

    lock ─► line_up ─► a free slot ─► take_permit ─► the job runs ─► its permit is given back
               │                          ├── no room for its function ─► parked
               └── behind a parked job ───┼───────────────────────────────► parked
                                          └── no room in the queue ─────► returned, and no more are locked

One task makes all calls for permits, one at a time. Each says how many jobs run here, asks for all jobs that want to
start, and returns how much room is left. A process that sees room wakes parked jobs.

With `max_running_per_key`, the same calls also ask for the keys of the jobs: see `key_limits.py`.
"""

import asyncio
import contextlib
import logging
import math
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import chain, count
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
from redbroker.base.folded_log import INTERVAL_S
from redbroker.base.troubles import Line, Troubles
from redbroker.client.consumer.wakeup import Wakeup
from redbroker.features.jobs.app.failed_calls import note_failed_call
from redbroker.features.jobs.app.limits.key_limits import KeyLimits
from redbroker.features.jobs.app.limits.parked_jobs import PROBE_S, WOKEN_AT_ONCE, ParkedJobs
from redbroker.features.jobs.app.locked_partition import LockedJob
from redbroker.features.jobs.app.locks import RENEWALS_PER_LOCK
from redbroker.features.jobs.app.membership import PERMISSION_DENIED_CODES
from redbroker.features.jobs.app.permit import Permit, compute_fresh_s
from redbroker.features.jobs.storage.limits import WHOLE_QUEUE, Limit
from redbroker.features.jobs.storage.repeated import BACKOFF_S
from redbroker.features.jobs.storage.store import PERMITS_PER_CALL_MAX

if TYPE_CHECKING:
    from redbroker.client.clock import Clock
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.app.limits.last_permits import RenewPermits
    from redbroker.features.jobs.app.membership import ShareMembership
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.work import Work
    from redbroker.features.jobs.storage.store import HeldLimit, QueueStore

log = logging.getLogger(__name__)

POLL_S = 0.5
"""How often a process asks whether others have given permits back, while it waits for one."""
ERROR_BACKOFF_S = 0.5


class Room(NamedTuple):
    """How many more jobs could start under a limit at the last call, and when its rate allows the next one."""

    jobs: int = 0
    rate_due_ms: int | None = None


class Request(NamedTuple):
    """A job that has a slot, and waits for the reply. `name` is that of its function's limit, or `WHOLE_QUEUE`."""

    job: Work
    name: str
    permit: asyncio.Future[Permit | None]
    key_names: tuple[str, ...]


class Limiter:
    """The limits of one queue in this process.

    limits          by function. The first is that of `WHOLE_QUEUE`, which may be `NO_LIMIT`
    keys            None without `max_running_per_key`
    waiting         the jobs that this process has locked, and that wait for a slot
    find_function   returns the name of a job's function, or None if this process does not have it
    on_room         is called when a reply says that the limit of the queue has room
    on_refused      is awaited after each reply, with the jobs that have got no permit
    """

    def __init__(
        self,
        queue: QueueOptions,
        store: QueueStore,
        clock: Clock,
        *,
        membership: ShareMembership,
        limits: Mapping[str, Limit],
        keys: KeyLimits | None,
        concurrency: int,
        waiting: Collection[LockedJob],
        find_function: Callable[[ConsumerRecord], str | None],
        on_room: Callable[[], None],
        troubles: Troubles,
        on_refused: Callable[[Sequence[LockedJob]], Awaitable[None]],
    ) -> None:
        self._queue = queue
        self._store = store
        self._clock = clock
        self._member_id = membership.member_id
        self._limits = limits
        self._concurrency = concurrency
        self._waiting = waiting
        self._find_function = find_function
        self._on_room = on_room
        self._on_refused = on_refused
        self._fresh_s = {name: compute_fresh_s([limit, limits[WHOLE_QUEUE]], clock) for name, limit in limits.items()}
        self._indexes = {name: index for index, name in enumerate(limits)}
        self._functions = [name for name in limits if name != WHOLE_QUEUE]
        self._limits_queue = any(limits[WHOLE_QUEUE])
        self._parked = ParkedJobs(queue, store, membership, self._functions)
        self._keys = keys
        self._rooms = dict.fromkeys(limits, Room())
        self._held_counts = Counter[str]()  # the permits of this process, by limit
        self._dropped_counts = Counter[str | None]()  # by limit, since its parked jobs were last woken
        self._requests = list[Request]()
        self._renewals = list[Request]()  # of jobs whose permit is spent. They stay here until they get a new one
        self._call_count = 0
        self._probed_s = -math.inf
        self._wakeup = Wakeup()
        self._exchange_lock = asyncio.Lock()
        self._troubles = troubles
        self._backoff = Backoff(ERROR_BACKOFF_S)
        self.is_at_limit = False
        """Whether some limit had no room at the last call."""

    @property
    def has_queue_room(self) -> bool:
        """Whether the limit of the queue lets another job start, as far as this process knows."""
        return not self._limits_queue or self._rooms[WHOLE_QUEUE].jobs > 0

    @property
    def has_requests(self) -> bool:
        """Whether jobs have a slot, and wait for the reply about their permit."""
        return bool(self._requests)

    # --- for the dispatcher --------------------------------------------------------------------------------------

    def count_lockable(self, max_jobs: int) -> int:
        """Return how many of `max_jobs` jobs should be locked: no more than the limit of the queue has room for."""
        if not self._limits_queue:
            return max_jobs
        unstarted_count = len(self._waiting) + len(self._requests)
        return max(0, min(max_jobs, self._rooms[WHOLE_QUEUE].jobs - unstarted_count))

    async def line_up_by_key(self, jobs: Sequence[LockedJob]) -> list[LockedJob]:
        """Let Redis park those new jobs of a partition that are behind others of their key.

        If that fails, return the jobs whose turn is unknown.
        """
        if self._keys is None:
            return []
        had_parked = self._keys.has_parked
        try:
            await self._keys.line_up(jobs)
        except KafkaError as error:
            self._report_failed_call(error)
            return [job for job in jobs if self.count_turns(job)]
        needs_more_sweeps = self._keys.has_parked and not had_parked
        if needs_more_sweeps or self._keys.needs_call:
            self._wakeup.wake()
        return []

    def count_turns(self, job: LockedJob) -> int:
        """Return how many jobs of a job's line may run at once, or 0 if it is in none."""
        if self._keys is None:
            return 0
        line = self._keys.names.find_line(job.record)
        return self._keys.names.get_front_size(line) if line else 0

    def step_aside(self, job: LockedJob) -> None:
        """Note that a job waits for an outage of its function, which must not hold up other functions of its key."""
        if self._keys is not None:
            self._keys.step_aside(job)
            self._wakeup.wake()

    async def find_lines(self, jobs: Sequence[LockedJob]) -> dict[LockedJob, str]:
        """Return those new jobs of a partition that would overtake a parked one of their function, with its line."""
        lines: dict[LockedJob, str] = {}
        if not self._parked.functions:
            return lines
        jobs_by_name = defaultdict[str | None, list["LockedJob"]](list)
        for job in jobs:
            jobs_by_name[self._find_limit_name(job)].append(job)
        for name in self._functions:
            if name in jobs_by_name:
                with contextlib.suppress(KafkaError):  # only the order suffers: each job still needs a permit
                    younger_jobs = await self._parked.select_younger(name, jobs_by_name[name])
                    lines.update(dict.fromkeys(younger_jobs, name))
        if not lines:
            self._wake_if_room()
        return lines

    def find_full_lines(
        self, refused_jobs: Collection[LockedJob], other_jobs: Collection[LockedJob]
    ) -> dict[LockedJob, str]:
        """Return the jobs that need a function or a key for which a refused job has found no room, with its line."""
        refused_names = set(map(self._find_limit_name, refused_jobs))
        full_functions = {name for name in self._functions if name in refused_names and not self._rooms[name].jobs}
        lines = {}
        if full_functions:
            for job in (*refused_jobs, *other_jobs):
                if (name := self._find_limit_name(job)) in full_functions:
                    lines[job] = name
        if self._keys is not None:  # the key wins, so that its backlog does not stand before the other keys
            lines |= self._keys.find_full_lines(refused_jobs, other_jobs)
        return lines

    async def park(self, line: str, jobs: Sequence[LockedJob]) -> None:
        """Let jobs wait in Redis in the line of their function or key. If that fails, they stay locked."""
        if self._keys is None or line in self._limits:
            await self._parked.park(line, jobs)
            self._wake_if_room()
        else:
            await self._keys.park(line, jobs)
            self._wakeup.wake()

    def _wake_if_room(self) -> None:
        """Let the next parked jobs follow, because a read may have taken those that were woken."""
        if any(self._rooms[name].jobs for name in self._parked.functions):
            self._wakeup.wake()

    # --- for the executor ----------------------------------------------------------------------------------------

    async def take_permit(self, job: Work) -> Permit | None:
        """Return a permit for a job, which the caller must release. Without room, return None."""
        name = self._find_limit_name(job)
        if name is None:
            return Permit(lambda: None, self._clock)
        return await self._ask(job, name, self._requests)

    def name_limits(self, work: Work) -> str:
        """Return a string that is the same for all work that needs the same limits."""
        key_names = () if self._keys is None else self._keys.names.list_names(work)
        return " ".join((self._find_limit_name(work) or "", *key_names))

    def note_dropped(self, job: LockedJob) -> None:
        """Note that a job ends without a permit. It may have been woken, so the next one of its key takes its turn."""
        name = self._find_limit_name(job)
        if name in self._parked.functions:
            self._dropped_counts[name] += 1
        if self._keys is not None:
            self._keys.check_soon(self._keys.names.list_names(job))
            self._wakeup.wake()

    def end_turn(self, job: LockedJob) -> None:
        """Note that the later jobs of its key need not wait for a job any more."""
        if self._keys is not None:
            self._keys.end_turn(job)
            if self._keys.needs_call:
                self._wakeup.wake()

    def has_room_for(self, job: LockedJob) -> bool:
        """Return whether the limits would let a job start, as far as this process knows."""
        name = self._find_limit_name(job)
        if name is None:
            return True
        if self._keys is not None and not self._keys.has_room_for(job):
            return False
        return self.has_queue_room and self._rooms[name].jobs > 0

    async def _take_again(self, job: Work, name: str) -> Permit:
        """Wait for a new permit for a job whose permit is spent. It comes before the other jobs of this process."""
        permit = await self._ask(job, name, self._renewals)
        assert permit is not None
        try:
            await job.confirm_lock()  # the function begins next, and this process may have stalled while it waited
        except asyncio.CancelledError:
            permit.release()
            raise
        return permit

    async def _ask(self, job: Work, name: str, requests: list[Request]) -> Permit | None:
        """Add a request for a permit to `requests`, and wait for the answer."""
        key_names = () if self._keys is None else self._keys.names.list_names(job)
        request = Request(job, name, asyncio.get_running_loop().create_future(), key_names)
        requests.append(request)
        self._wakeup.wake()
        try:
            return await request.permit
        except asyncio.CancelledError:
            if not request.permit.cancelled() and (permit := request.permit.result()):
                permit.release()
            raise

    def _find_limit_name(self, job: Work) -> str | None:
        """Return the name of the narrowest limit of a job, or None if it needs no permit."""
        function = self._find_function(job.record)
        if function is None:
            return None  # no function is called
        if function != WHOLE_QUEUE and function in self._limits:
            return function
        return WHOLE_QUEUE if self._limits_queue else None

    def _release(self, name: str, key_names: Sequence[str]) -> None:
        """Note that a job has ended. The next call reports it."""
        self._held_counts.subtract({name, WHOLE_QUEUE})
        if self._keys is not None:
            self._keys.release(key_names)
        if name != WHOLE_QUEUE and not self._rooms[name].jobs:
            self._parked.functions.add(name)  # another process may have parked jobs meanwhile
        self._wakeup.wake()

    # --- calls ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Call Redis whenever jobs want to start or have ended, and when there may be new room, until cancelled."""
        while True:
            await self.exchange()
            await self._wakeup.wait(self._sleep())

    async def exchange(self) -> None:
        """Report the running jobs, answer the requests for permits, and wake parked jobs for which there is room.

        Raises KafkaError if a permission is missing. After another error, no job starts until a call succeeds.
        """
        async with self._exchange_lock:
            self._renewals = [request for request in self._renewals if not request.permit.done()]
            keys = self._keys
            requests_max = PERMITS_PER_CALL_MAX
            checked_names = []
            if keys is not None:
                requests_max = min(requests_max, keys.count_askable())
                checked_names = keys.pop_unchecked()
            renewals = self._renewals[:requests_max]
            requests = self._requests[: requests_max - len(renewals)]
            try:
                refused = await self._request_permits([*renewals, *requests], checked_names)
                renewed_jobs = {request.job for request in renewals}
                refused_work = [request.job for request in refused if request.job not in renewed_jobs]
                await self._on_refused([work for work in refused_work if isinstance(work, LockedJob)])
                if keys is not None:
                    await self._wake_keys(keys, checked_names)
                await self._wake_parked()
            except KafkaError as error:
                self._report_failed_call(error)
                if keys is not None:
                    keys.check_soon(checked_names)
                await self._backoff.sleep()
                self._wakeup.wake()
            finally:
                for request in requests:
                    if not request.permit.done():
                        request.permit.set_result(None)
                self._requests = [request for request in self._requests if not request.permit.done()]
            if self._requests and len(renewals) < requests_max:
                self._wakeup.wake()

    def _report_failed_call(self, error: KafkaError) -> None:
        """Log an error that will not pass by itself. Raise it instead if a permission is missing."""
        if error.code in PERMISSION_DENIED_CODES:
            raise error
        if not error.retriable:
            message = "Queue %s: its limits cannot be checked, so the jobs wait. That is repeated: %s"
            line = Line(log, logging.WARNING, message, self._queue.name, error)
            note_failed_call(
                self._troubles,
                self._queue.name,
                line,
                cause="limits cannot be checked",
                error=error,
                remind_s=INTERVAL_S,
            )

    async def _request_permits(self, requests: Sequence[Request], checked_names: Sequence[str]) -> list[Request]:
        """Make one call, give their permits to the requests that get one, and return the others."""
        # Both times count from the request: this process may stall, and the clock of a test may jump, before the reply.
        sent_s = self._clock.now_s()
        sent_ms = self._clock.now_ms()
        grants, rooms = await self._call_store(requests, checked_names)
        for name, (job_count, wait_ms) in zip(self._limits, rooms, strict=True):
            self._rooms[name] = Room(job_count, sent_ms + wait_ms if wait_ms else None)
        self.is_at_limit = any(room.jobs == 0 for room in self._rooms.values())
        if self._limits_queue and self.has_queue_room:
            self._on_room()
        refused = []
        for request, is_granted in zip(requests, grants, strict=True):
            if not is_granted:
                refused.append(request)
                continue
            self._held_counts.update({request.name, WHOLE_QUEUE})
            if self._keys is not None:
                self._keys.hold(request.key_names)
            permit = Permit(
                partial(self._release, request.name, request.key_names),
                self._clock,
                requested_s=sent_s,
                lease_s=self._queue.lock_ms / 1000,
                fresh_s=self._fresh_s[request.name],
                take_again=partial(self._take_again, request.job, request.name),
            )
            if request.permit.cancelled():
                permit.release()
            else:
                request.permit.set_result(permit)
        self._requests = [request for request in self._requests if not request.permit.done()]
        return refused

    async def _call_store(
        self, requests: Sequence[Request], checked_names: Sequence[str]
    ) -> tuple[list[bool], list[tuple[int, int]]]:
        """Ask for permits, and return what `Calls.take_permits` does. Note the room of the keys, if there are any."""
        backoff = Backoff(BACKOFF_S, POLL_S)  # short, because no other process can start the keys of these jobs
        self._call_count += 1
        limits = self._list_held_limits()
        wanted = [self._indexes[request.name] for request in requests]
        arguments = self._member_id, self._call_count, self._queue.lock_ms, limits, wanted
        if self._keys is None:
            return await backoff.retry(partial(self._store.take_permits, *arguments))
        held_keys = self._keys.list_held(chain(checked_names, *(request.key_names for request in requests)))
        key_indexes = {name: index for index, (name, _, _) in enumerate(held_keys)}
        wanted_keys = [[key_indexes[name] for name in request.key_names] for request in requests]
        call = partial(self._store.take_key_permits, *arguments, held_keys, wanted_keys)
        grants, rooms, key_rooms = await backoff.retry(call)
        self._keys.rooms = dict(zip(key_indexes, key_rooms, strict=True))
        return grants, rooms

    def _list_held_limits(self) -> list[HeldLimit]:
        return [(name, *limit.totals, self._held_counts[name]) for name, limit in self._limits.items()]

    def build_last_renewal(self) -> RenewPermits | None:
        """Return a call that renews the current permits from any thread, once `run` has ended; None without permits."""
        if not self._held_counts[WHOLE_QUEUE]:
            return None
        limits = self._list_held_limits()
        held_keys = [] if self._keys is None else self._keys.list_held(())
        sequences = count(self._call_count + 1)

        def renew(store: QueueStore, lease_ms: int) -> Awaitable[object]:
            arguments = self._member_id, next(sequences), lease_ms, limits
            if held_keys:
                return store.take_key_permits(*arguments, wanted=[], held_keys=held_keys, wanted_keys=[])
            return store.take_permits(*arguments, wanted=[])

        return renew

    async def _wake_keys(self, keys: KeyLimits, checked_names: Sequence[str]) -> None:
        """Wake parked jobs of the keys that the last call has checked, and see to it that the next ones are checked."""
        await keys.wake(checked_names, jobs_max=self._concurrency)
        await keys.sweep_if_due()
        self.is_at_limit = self.is_at_limit or keys.has_parked
        if keys.needs_call:
            self._wakeup.wake()

    async def _wake_parked(self) -> None:
        """Wake as many parked jobs as the limits have room for, and as this process could run."""
        if self._clock.now_s() >= self._probed_s + PROBE_S:
            self._probed_s = self._clock.now_s()
            self._parked.functions.update(self._functions)
        functions = [name for name in self._parked.functions if self._rooms[name].jobs]
        if not functions or not self.has_queue_room:
            return
        unstarted_counts = Counter(map(self._find_limit_name, self._waiting))
        unstarted_counts.update(request.name for request in self._requests if not request.permit.done())
        counts = {}
        for name in functions:
            room = min(self._rooms[name].jobs, self._rooms[WHOLE_QUEUE].jobs, self._concurrency)
            if room > unstarted_counts[name]:
                counts[name] = room - unstarted_counts[name]
                counts[name] += min(WOKEN_AT_ONCE, 2 * self._dropped_counts.pop(name, 0))  # they have used no room
        await self._parked.wake(counts)

    # --- waiting -------------------------------------------------------------------------------------------------

    @property
    def _awaited_names(self) -> set[str]:
        """The limits under which jobs are parked, or wait for a new permit."""
        renewal_names = {request.name for request in self._renewals if not request.permit.done()}
        return renewal_names | self._parked.functions

    @property
    def next_room_ms(self) -> int | None:
        """When a rate for which jobs may wait has room again; None if there is no such rate."""
        due_times_ms = [self._rooms[name].rate_due_ms for name in (WHOLE_QUEUE, *self._awaited_names)]
        return min((due_ms for due_ms in due_times_ms if due_ms is not None), default=None)

    async def _sleep(self) -> None:
        """Sleep until the lease must be renewed, a rate has room, or other processes may have made room."""
        awaited_names = self._awaited_names
        if not self.has_queue_room:
            awaited_names.add(WHOLE_QUEUE)
        needs_poll = any(self._rooms[name].rate_due_ms is None for name in awaited_names)
        sleep_s = POLL_S if needs_poll else PROBE_S
        # Also without permits: those of a dead process run out only while another one calls.
        sleep_s = min(sleep_s, self._queue.lock_ms / 1000 / RENEWALS_PER_LOCK)
        if (room_ms := self.next_room_ms) is not None:
            sleep_s = min(sleep_s, max(1, room_ms - self._clock.now_ms()) / 1000)
        if self._keys is not None:
            sleep_s = min(sleep_s, max(POLL_S, self._keys.next_sweep_s - self._clock.now_s()))
        await self._clock.sleep_at_least(sleep_s)
