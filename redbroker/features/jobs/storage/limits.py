"""The limits of queues and of their functions, across all processes: `JobParts.limits`.

`lua/take_permits.lua` describes the data. The limits come with each call, from the code of the process.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import value_or_raise
from redbroker.base.types import split_into_chunks
from redbroker.engine.keys import GroupKeys
from redbroker.engine.scripts import script
from redbroker.features.jobs import LUA
from redbroker.features.jobs.rules.key_names import build_key_prefix
from redbroker.features.jobs.storage.parking import count_parked

if TYPE_CHECKING:
    from redbroker.engine.log.log import Log
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.shares import Shares

WHOLE_QUEUE = ""
"""In place of the name of a function."""
DECLARED_MS = 600_000
"""Limits stay stored for so long after the last call of a process that has them."""
SPAN_UNITS_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}


class Limit(NamedTuple):
    """At most `starts_max` attempts start within any `span_ms`, and at most `running_max` run. 0 means no limit.

    At most `per_key_max` of the running jobs have the same key.
    """

    starts_max: int = 0
    span_ms: int = 0
    running_max: int = 0
    per_key_max: int = 0

    @property
    def totals(self) -> tuple[int, int, int]:
        """The numbers that apply to the jobs of all keys together."""
        return self.starts_max, self.span_ms, self.running_max

    @property
    def rate(self) -> str | None:
        """The rate as users write it, such as `100/m` or `10/5m`; None without one."""
        if not self.starts_max:
            return None
        unit = next(unit for unit, unit_ms in SPAN_UNITS_MS.items() if self.span_ms % unit_ms == 0)
        unit_count = self.span_ms // SPAN_UNITS_MS[unit]
        span = unit if unit_count == 1 else f"{unit_count}{unit}"
        return f"{self.starts_max}/{span}"


NO_LIMIT = Limit()


class LimitState(NamedTuple):
    """A limit, and how much of it is used.

    function   its name, or None for the limit of the whole queue
    running    the jobs that run under this limit
    started    the attempts that have started within the span of the rate; 0 without a rate
    waiting    the parked jobs of the function, or all waiting jobs of the queue. While only keys hold jobs back,
               it counts these jobs
    """

    function: str | None
    rate: str | None
    max_running: int | None
    running: int
    started: int
    waiting: int
    is_reached: bool
    max_running_per_key: int | None = None
    waits_for_keys: bool = False

    @property
    def is_waited_for(self) -> bool:
        """Whether jobs wait, and this limit lets none of them start."""
        return self.is_reached and self.waiting > 0


class Limits:
    """The limits of all queues. All calls can be repeated, and raise KafkaError.

    `track_expiry` is `Expiry.track_expiry`: a Redis that evicts keys must not forget what has started.
    """

    def __init__(self, shares: Shares, log: Log, track_expiry: Callable[[bytes, int], int]) -> None:
        self._shares = shares
        self._storage = shares.storage
        self._log = log
        self._track_expiry = track_expiry

    async def take_permits(
        self,
        queue: str,
        member: str,
        sequence: int,
        lease_ms: int,
        limits: Sequence[tuple[str, int, int, int, int]],
        wanted: Sequence[int | str],
    ) -> tuple[list[bool], list[tuple[int, int]]]:
        """Store how many jobs a member runs, and let it start more. The script describes the arguments."""
        key = GroupKeys(self._shares.prefix, queue).limits
        has_no_expiry = self._track_expiry(key, DECLARED_MS)
        args: list[str | int] = [member, sequence, lease_ms, " ".join(map(str, wanted)), DECLARED_MS, has_no_expiry]
        for limit in limits:
            args += limit
        grants, *rooms = await self._storage.run(script("take_permits", LUA), (key,), args)
        return [grant == "1" for grant in grants.decode()], [(room, wait_ms) for room, wait_ms, *_ in rooms]

    async def are_declared(self, queue: str) -> bool:
        """Return whether a process with limits has run within `DECLARED_MS`. No job stays parked for longer."""
        return bool(await self._load_declared(GroupKeys(self._shares.prefix, queue).limits))

    async def load_states(
        self, queue: str, topics: Sequence[Topic], limits: Mapping[str, Limit] | None = None
    ) -> list[LimitState]:
        """Return how much of each limit is used. `topics` are those of the queue's priorities.

        `limits` are by function. The default is those of the last call for permits, if that is within `DECLARED_MS`.
        """
        key = GroupKeys(self._shares.prefix, queue).limits
        if limits is None:
            limits = await self._load_declared(key)
        if not limits:
            return []
        args: list[str | int] = ["", 0, 0, "", 0, 0]  # without a member, the script only reads
        for function, limit in limits.items():
            args += (function, *limit.totals, 0)
        _, *rooms = await self._storage.run(script("take_permits", LUA), (key,), args)
        states = []
        for (function, limit), (room, _, running, started) in zip(limits.items(), rooms, strict=True):
            if limit == NO_LIMIT:
                continue
            state = LimitState(
                function=function or None,
                rate=limit.rate,
                max_running=limit.running_max or None,
                running=running,
                started=started,
                waiting=await self._count_waiting(queue, topics, function),
                is_reached=room == 0,
            )
            if limit.per_key_max:
                state = await self._add_keys(queue, topics, state, limit.per_key_max)
            states.append(state)
        return states

    async def _add_keys(self, queue: str, topics: Sequence[Topic], state: LimitState, per_key_max: int) -> LimitState:
        """Return the state of a limit with the jobs that wait for their key."""
        state = state._replace(max_running_per_key=per_key_max)
        parked_count = await self._count_waiting(queue, topics, build_key_prefix(state.function or WHOLE_QUEUE))
        if parked_count and not state.is_reached:
            return state._replace(waiting=parked_count, waits_for_keys=True)
        if state.function is None:
            return state  # it has counted all waiting jobs
        return state._replace(waiting=state.waiting + parked_count)

    async def _load_declared(self, key: bytes) -> dict[str, Limit]:
        """Return the limits of the last call by function, unless that is `DECLARED_MS` ago."""
        declared, declared_ms = await self._storage.call(key, "HMGET", key, "declared", "declared_ms")
        if declared is None:
            return {}
        now_s, _ = await self._storage.call(key, "TIME")
        if int(declared_ms) + DECLARED_MS < int(now_s) * 1000:
            return {}
        limits = {}
        for name, *numbers in split_into_chunks(declared.split(b" "), 4):
            limits[name.decode().removeprefix("=")] = Limit(*map(int, numbers))
        return limits

    async def _count_waiting(self, queue: str, topics: Sequence[Topic], function: str) -> int:
        """Count the parked jobs of a function or a prefix of keys, or for `WHOLE_QUEUE` all without an attempt."""
        waiting_count = 0
        for topic in topics:
            for partition in range(topic.partitions):
                share = self._shares.of(topic, partition, queue)
                if function != WHOLE_QUEUE:
                    waiting_count += await count_parked(self._storage, share, function)
                    continue
                state = await share.describe()
                [bounds] = map(value_or_raise, await self._log.bounds([(topic, partition)]))
                next_offset = max(state.next_offset, bounds.log_start_offset)
                never_locked_count = max(0, bounds.high_watermark - next_offset - state.cancelled)
                waiting_count += never_locked_count + state.unbegun + state.late
        return waiting_count
