"""When something is due: a sorted set in Redis, with the next timers in memory.

    1000 u1   1000 u4   1007 u2 │ 1007 u9   1030 u3
    all of these are in memory  └── horizon: later ones may be only in Redis

So a task finds what is due without a request, and its memory does not grow with its timers.
"""

from __future__ import annotations

import heapq
import math
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.engine.streams.stored_task import Changes, StateReads


KNOWN_MAX = 100_000
FIRST = 1_000
"""How many timers the first read returns. So a process that takes over a task is not delayed."""
MISSING: Any = object()
BAR = b"\xff needs a version after 0.7"
NEVER: Any = math.inf


class Timers:
    """One time, in ms, per member. Members are bytes.

    `is_new`: the sorted set does not exist in Redis.
    """

    __slots__ = ("_ahead", "_changed", "_heap", "_horizon", "_key", "_sent", "_storage", "_times", "_undo")

    def __init__(self, storage: StateReads, key: bytes, *, is_new: bool = False) -> None:
        self._storage = storage
        self._key = key
        self._horizon: tuple[float, bytes] = (math.inf if is_new else -math.inf, b"")
        self._ahead = FIRST
        self._times: dict[bytes, int | None] = {}  # None: deleted, and Redis may not know it yet
        self._heap: list[tuple[int, bytes]] = []  # may contain old times
        self._undo: dict[bytes, Any] = {}
        self._changed: set[bytes] = set()
        self._sent: set[bytes] = set()

    def put(self, member: bytes, time_ms: int | None) -> None:
        """Set the time of a member, or delete it with None."""
        if time_ms is not None and self._times.get(member) == time_ms:
            return
        if member not in self._undo:
            self._undo[member] = self._times.get(member, MISSING)
        self._times[member] = time_ms
        if time_ms is not None:
            heapq.heappush(self._heap, (time_ms, member))

    def bar(self, is_barred: bool) -> None:
        """Make version 0.7 stop before its first record, or not any more: it cannot read the score -inf of `BAR`."""
        self.put(BAR, NEVER if is_barred else None)

    @property
    def next_ms(self) -> float:
        """No timer is due before this time."""
        return min(self._heap[0][0] if self._heap else math.inf, self._horizon[0])

    async def latest(self) -> list[bytes]:
        """The member with the latest time in Redis. Empty if there is none."""
        found: list[bytes] = await self._storage.call(self._key, "ZRANGE", self._key, -1, -1)
        return found

    async def due(self, now_ms: int, most: int) -> list[tuple[int, bytes]]:
        """Remove and return the timers up to `now_ms`, earliest first, at most `most`."""
        found: list[tuple[int, bytes]] = []
        while len(found) < most:
            heap = self._heap
            if heap and heap[0][0] <= now_ms and heap[0] <= self._horizon:
                time_ms, member = heapq.heappop(heap)
                if self._times.get(member) == time_ms:
                    self.put(member, None)
                    found.append((time_ms, member))
            elif self._horizon[0] <= now_ms:
                await self._load()
            else:
                break
        return found

    async def _load(self) -> None:
        """Read the next timers from Redis, up to a new horizon.

        Redis may still have some that were due before. These are in `_times`, and do not count.
        """
        most = self._ahead + len(self._changed) + len(self._sent) + len(self._undo)
        first = str(max(self._horizon[0], -(1 << 64)))  # after `BAR`
        words = await self._storage.call(
            self._key, "ZRANGEBYSCORE", self._key, first, "+inf", "WITHSCORES", "LIMIT", 0, most
        )
        pairs = [(int(score), member) for member, score in zip(words[::2], words[1::2], strict=True)]
        for time_ms, member in pairs:
            if member not in self._times:
                self._times[member] = time_ms
                heapq.heappush(self._heap, (time_ms, member))
        before = self._horizon
        self._horizon = pairs[-1] if len(pairs) == most else (math.inf, b"")
        if self._ahead < KNOWN_MAX or self._horizon == before:  # many timers can have the same time
            self._ahead *= 4

    # --- batches and commits: see `State` ------------------------------------------------------------------------

    def accept(self) -> None:
        if self._undo:
            self._changed.update(self._undo)
            self._undo.clear()

    def roll_back(self) -> None:
        for member, time_ms in self._undo.items():
            if time_ms is MISSING:
                del self._times[member]
            else:
                self._times[member] = time_ms
                if time_ms is not None:
                    heapq.heappush(self._heap, (time_ms, member))
        self._undo.clear()

    def save(self, changes: Changes) -> None:
        times = [(b"-inf" if (ms := self._times[member]) is NEVER else ms, member) for member in self._changed]
        if kept := [word for pair in times if pair[0] is not None for word in pair]:
            changes.add("ZADD", self._key, kept, step=2)  # type: ignore[arg-type]
        if deleted := [member for time_ms, member in times if time_ms is None]:
            changes.add("ZREM", self._key, deleted)
        self._sent = self._changed
        self._changed = set()

    def saved(self) -> None:
        """Forget what only Redis must know: deleted timers, and the latest ones if there are too many."""
        busy = self._changed | self._undo.keys()
        for member in self._sent - busy:
            if self._times[member] is None:
                del self._times[member]
        self._sent = set()
        if len(self._times) > 2 * KNOWN_MAX:
            self._forget(busy)

    def _forget(self, busy: set[bytes]) -> None:
        known = sorted((time_ms, member) for member, time_ms in self._times.items() if time_ms is not None)
        self._horizon = min(self._horizon, known[KNOWN_MAX - 1]) if len(known) >= KNOWN_MAX else self._horizon
        self._times = {
            member: time_ms
            for member, time_ms in self._times.items()
            if member in busy or time_ms is None or (time_ms, member) <= self._horizon
        }
        self._heap = [(time_ms, member) for member, time_ms in self._times.items() if time_ms is not None]
        heapq.heapify(self._heap)
