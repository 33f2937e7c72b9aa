"""When something is due: a sorted set in Redis, with the next timers in memory.

    1000 u1   1000 u4   1007 u2 │ 1007 u9   1030 u3
    all of these are in memory  └── horizon: later ones may be only in Redis

So a task finds what is due without a request, and its memory does not grow with its timers.
"""

import heapq
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.features.streams.storage.stored_task import Changes, StateReads


CACHED_TIMERS_MAX = 100_000
FIRST_READ_COUNT = 1_000
"""How many timers the first read returns. So a process that takes over a task is not delayed."""
MISSING: Any = object()


class Timers:
    """A Redis sorted set with one time, in ms, per member. Members are bytes.

    All timers up to the horizon are in memory. `is_new` says that the sorted set does not exist in Redis.
    """

    __slots__ = (
        "_changed",
        "_compute_due_ms",
        "_heap",
        "_horizon",
        "_key",
        "_read_count",
        "_reads",
        "_sent",
        "_times",
        "_undo",
    )

    def __init__(self, reads: StateReads, key: bytes, *, is_new: bool = False) -> None:
        self._reads = reads
        self._key = key
        self._horizon: tuple[float, bytes] = (math.inf if is_new else -math.inf, b"")
        self._read_count = FIRST_READ_COUNT
        self._times: dict[bytes, int | None] = {}  # None: deleted, and Redis may not know it yet
        self._heap: list[tuple[int, bytes]] = []  # may contain old times
        self._undo: dict[bytes, Any] = {}
        self._changed: set[bytes] = set()
        self._sent: set[bytes] = set()
        self._compute_due_ms: Callable[[bytes], int] | None = None

    def postpone_to(self, compute_due_ms: Callable[[bytes], int]) -> None:
        """Let no timer be due before the time that this function returns for its member.

        That is for timers which a version of the app with a shorter grace has set. Each is moved when it comes.
        """
        self._compute_due_ms = compute_due_ms

    def put(self, member: bytes, time_ms: int | None) -> None:
        """Set the time of a member, or delete it with None."""
        if time_ms is not None and self._times.get(member) == time_ms:
            return
        if member not in self._undo:
            self._undo[member] = self._times.get(member, MISSING)
        self._times[member] = time_ms
        if time_ms is not None:
            heapq.heappush(self._heap, (time_ms, member))

    @property
    def next_due_ms(self) -> float:
        """The stream time before which no timer is due. It can be earlier than the first timer.

        All timers up to the horizon are in memory. Any time after it may have a timer that only Redis knows.
        """
        first_cached_ms = self._heap[0][0] if self._heap else math.inf
        horizon_ms, _ = self._horizon
        return min(first_cached_ms, horizon_ms)

    async def load_latest_member(self) -> list[bytes]:
        """Return a list with the member that has the latest time in Redis, or an empty list."""
        members: list[bytes] = await self._reads.call(self._key, "ZRANGE", self._key, -1, -1)
        return members

    async def pop_due(self, now_ms: int, max_count: int) -> list[tuple[int, bytes]]:
        """Remove and return up to `max_count` timers that are due at `now_ms`, as (time, member), earliest first.

        Timers that come too early are moved instead: see `postpone_to`.
        """
        while True:  # each round but the last moves a timer to its right time
            timers = await self._pop_stored(now_ms, max_count)
            if self._compute_due_ms is None:
                return timers
            right_timers = [(max(time_ms, self._compute_due_ms(member)), member) for time_ms, member in timers]
            if right_timers == timers:
                return timers
            for time_ms, member in right_timers:  # all go back, so that they come in the order of their new times
                self.put(member, time_ms)

    async def pop_if_due(self, member: bytes, now_ms: int) -> list[tuple[int, bytes]]:
        """Remove and return the timer of one member, as `pop_due` does, if it is due at `now_ms`."""
        while self._horizon[0] <= now_ms and len(self._times) < CACHED_TIMERS_MAX:
            await self._load_more()
        if member not in self._times and self._horizon[0] <= now_ms:
            score = await self._reads.call(self._key, "ZSCORE", self._key, member)
            time_ms = None if score is None else int(score)
        else:
            time_ms = self._times.get(member)
        if time_ms is None or time_ms > now_ms:
            return []
        self.put(member, None)
        return [(time_ms, member)]

    async def _pop_stored(self, now_ms: int, max_count: int) -> list[tuple[int, bytes]]:
        """Remove and return up to `max_count` timers whose stored time is not after `now_ms`, earliest first.

        Reads more timers from Redis if the horizon, up to which all are in memory, is not after `now_ms`.
        """
        due_timers: list[tuple[int, bytes]] = []
        while len(due_timers) < max_count:
            heap = self._heap
            # Timers and the horizon are (time, member). After the horizon, Redis may have an earlier timer.
            if heap and heap[0][0] <= now_ms and heap[0] <= self._horizon:
                time_ms, member = heapq.heappop(heap)
                if self._times.get(member) == time_ms:  # otherwise the timer was moved or deleted since
                    self.put(member, None)
                    due_timers.append((time_ms, member))
            elif self._horizon[0] <= now_ms:
                await self._load_more()
            else:
                break
        return due_timers

    async def _load_more(self) -> None:
        """Read the next timers from Redis into memory, and move the horizon, up to which all timers are in memory.

        Redis may still have timers that were moved or deleted here, because these changes are not committed yet. What
        `_times` has for them wins, and the read is larger by their number.
        """
        limit = self._read_count + len(self._changed) + len(self._sent) + len(self._undo)
        # The minimum is finite, because a stored set can have a marker with the score -inf, which is no timer.
        min_score = str(max(self._horizon[0], -(1 << 64)))
        reply = await self._reads.call(
            self._key, "ZRANGEBYSCORE", self._key, min_score, "+inf", "WITHSCORES", "LIMIT", 0, limit
        )
        timers = [(int(score), member) for member, score in zip(reply[::2], reply[1::2], strict=True)]
        for time_ms, member in timers:
            if member not in self._times:
                self._times[member] = time_ms
                heapq.heappush(self._heap, (time_ms, member))
        old_horizon = self._horizon
        self._horizon = timers[-1] if len(timers) == limit else (math.inf, b"")
        # Read more next time. Beyond the maximum, only if the horizon is stuck because many timers have the same time.
        if self._read_count < CACHED_TIMERS_MAX or self._horizon == old_horizon:
            self._read_count *= 4

    # --- batches and commits: see `State` ------------------------------------------------------------------------

    def accept(self) -> None:
        """Keep the changes of a successful batch for the next commit."""
        if self._undo:
            self._changed.update(self._undo)
            self._undo.clear()

    def roll_back(self) -> None:
        """Restore the timers from before the batch that has failed."""
        for member, time_ms in self._undo.items():
            if time_ms is MISSING:
                del self._times[member]
            else:
                self._times[member] = time_ms
                if time_ms is not None:
                    heapq.heappush(self._heap, (time_ms, member))
        self._undo.clear()

    def save(self, changes: Changes) -> None:
        """Add the accepted changes to a commit."""
        scores_and_members: list[Any] = []
        deleted: list[bytes] = []
        for member in self._changed:
            time_ms = self._times[member]
            if time_ms is None:
                deleted.append(member)
            else:
                scores_and_members += time_ms, member
        if scores_and_members:
            changes.add("ZADD", self._key, scores_and_members, step=2)
        if deleted:
            changes.add("ZREM", self._key, deleted)
        self._sent = self._changed
        self._changed = set()

    def saved(self) -> None:
        """Drop the deletions from memory that Redis has stored now, and the latest timers if there are too many."""
        unsaved = self._changed | self._undo.keys()
        for member in self._sent - unsaved:
            if self._times[member] is None:
                del self._times[member]
        self._sent = set()
        if len(self._times) > 2 * CACHED_TIMERS_MAX:
            self._shrink_cache(unsaved)

    def _shrink_cache(self, unsaved: set[bytes]) -> None:
        """Keep only the first `CACHED_TIMERS_MAX` timers in memory; later ones are read from Redis again when needed.

        The horizon, up to which all timers are in memory, moves back accordingly. Deletions (time None) and the
        `unsaved` members stay in memory, because Redis may not have them.
        """
        timers = sorted((time_ms, member) for member, time_ms in self._times.items() if time_ms is not None)
        if len(timers) >= CACHED_TIMERS_MAX:
            self._horizon = min(self._horizon, timers[CACHED_TIMERS_MAX - 1])
        self._times = {
            member: time_ms
            for member, time_ms in self._times.items()
            if member in unsaved or time_ms is None or (time_ms, member) <= self._horizon
        }
        self._heap = [(time_ms, member) for member, time_ms in self._times.items() if time_ms is not None]
        heapq.heapify(self._heap)
