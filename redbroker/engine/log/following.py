"""Waits for new records without a task. Most requests of consumers that have read everything end this way.

Log.follow ── all readers are at the end of their logs, and a subscription announces new records
                │
                ├─ this process appends ─► done([result …])    from its memory, see recent.py
                ├─ the time is over     ─► done([result …])    without records; done(None) after `STATE_VALID_S`
                └─ anything else        ─► done(None)          the caller reads with `Log.read`
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.engine.notifications import Notifications, Waiter

if TYPE_CHECKING:
    from redbroker.engine.log.reading import PartitionRead, ReadResult

STATE_VALID_S = 5.0
"""Nothing announces a new log start offset, or that Redis has lost a log. So idle readers ask Redis this often."""
REPLY_ITERATIONS = 2
"""The notification of an own append can arrive just before its reply. A wait lasts so many iterations longer for it."""


class Follower(Waiter):
    """One wait. `done` is called once, but not before the next iteration of the event loop, and not after `cancel`."""

    __slots__ = ("_done", "_loop", "_notifications", "_readings", "_timer")

    def __init__(
        self,
        notifications: Notifications,
        readings: Sequence[PartitionRead],
        known: Mapping[bytes, int],
        missing: int,
        timeout_s: float,
        done: Callable[[list[ReadResult] | None], object],
    ) -> None:
        super().__init__(known, missing)
        self._notifications = notifications
        self._readings = readings
        self._done = done
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = self._loop.call_later(timeout_s, self._expire)
        notifications.enter(self)

    def wake(self, result: bool) -> None:
        """End the wait."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._loop.call_soon(self._read, self.missing if result else 0, REPLY_ITERATIONS)

    def cancel(self) -> None:
        """End the wait without a result."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._notifications.leave(self)
        self._readings = ()

    def _expire(self) -> None:
        """The time is over."""
        if all(reading.state_age_s < STATE_VALID_S for reading in self._readings):
            self.wake(False)
        else:
            self.cancel()
            self._done(None)

    def _read(self, bytes_min: int, tries: int) -> None:
        """Return what the readers get without a request to Redis, if it is enough."""
        if not self._readings:
            return  # cancelled
        now_s = self._loop.time()
        results: list[ReadResult] = []
        for reading in self._readings:
            result = reading.cached_result(self._notifications) or reading.recent_result(now_s)
            if result is None and reading.partition.pending_calls and tries:
                self._loop.call_soon(self._read, bytes_min, tries - 1)
                return
            if result is None:
                break
            results.append(result)
        lost = min(self.gained.values(), default=0) < 0  # the log has lost records: only Redis knows its end
        if lost:
            for reading in self._readings:
                reading.partition.subscription = 0  # the handler must not use the cached state either
        is_enough = len(results) == len(self._readings) and sum([each.nbytes for each in results]) >= bytes_min
        try:
            self._done(results if is_enough and not lost else None)
        finally:
            self._notifications.leave(self)  # only now, because the consumer waits for its response
