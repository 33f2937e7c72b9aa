"""Waits for new records without a task. Most requests of consumers that have read everything end this way.

Log.follow ── all readers are at the end of their logs, and a subscription reports new records
                │
                ├─ this process appends ─► done([result …])    from its memory, see recent.py
                ├─ the time is over     ─► done([result …])    without records; done(None) after `STATE_VALID_S`
                └─ anything else        ─► done(None)          the caller reads with `Log.read`
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.engine.notifications import Notifications, Waiter

if TYPE_CHECKING:
    from redbroker.engine.log.reading import PartitionRead, ReadResult

STATE_VALID_S = 5.0
"""Idle readers ask Redis this often, because no notification reports a new log start offset or a lost log."""
REPLY_ITERATIONS = 2
"""The notification of an own append can arrive just before its reply. A wait lasts so many iterations longer for it."""


class Follower(Waiter):
    """One wait for new records.

    The callback `done` is called once, with the results of the reads, or with None if the caller must read from Redis.
    It is not called before the next iteration of the event loop, nor after `cancel`.
    """

    __slots__ = ("_done", "_loop", "_notifications", "_readings", "_timer")

    def __init__(
        self,
        notifications: Notifications,
        readings: Sequence[PartitionRead],
        known_counters: Mapping[bytes, int],
        missing_bytes: int,
        timeout_s: float,
        done: Callable[[list[ReadResult] | None], object],
    ) -> None:
        super().__init__(known_counters, missing_bytes)
        self._notifications = notifications
        self._readings = readings
        self._done = done
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = self._loop.call_later(timeout_s, self._expire)
        notifications.enter(self)

    def wake(self, result: bool) -> None:
        """End the wait, and call `done` soon. `result` is True if records have arrived, and False at the timeout."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            bytes_min = self.required_growth if result else 0
            self._loop.call_soon(self._deliver_results, bytes_min, REPLY_ITERATIONS)

    def cancel(self) -> None:
        """End the wait without a result."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._notifications.leave(self)
        self._readings = ()

    def _expire(self) -> None:
        """End the wait at its timeout, usually with empty results.

        If the cached state of a log is older than `STATE_VALID_S`, the `done` callback gets None instead, so that the
        caller reads from Redis.
        """
        if all(reading.state_age_s < STATE_VALID_S for reading in self._readings):
            self.wake(result=False)
        else:
            self.cancel()
            self._done(None)

    def _deliver_results(self, bytes_min: int, retries: int) -> None:
        """Call the `done` callback with results from memory, or with None if the caller must read from Redis.

        Memory is enough if it has a result for every partition, and these have at least `bytes_min` together. The
        notification of an append by this process can arrive just before the reply of that append. In that case, try
        again in the next iteration of the event loop, at most `retries` times.
        """
        if not self._readings:
            return  # cancelled
        now_s = self._loop.time()
        results: list[ReadResult] = []
        for reading in self._readings:
            result = reading.read_cached(self._notifications) or reading.read_recent(now_s)
            if result is None and reading.partition.pending_calls and retries:
                self._loop.call_soon(self._deliver_results, bytes_min, retries - 1)
                return
            if result is None:
                break
            results.append(result)
        # `gained` is how many bytes each log has grown during the wait. If that is negative, the log has lost records,
        # and only Redis knows its end.
        has_lost_records = min(self.gained.values(), default=0) < 0
        if has_lost_records:
            for reading in self._readings:
                reading.partition.subscription = 0  # so the caller's next read asks Redis, too
        is_enough = len(results) == len(self._readings) and sum([result.nbytes for result in results]) >= bytes_min
        try:
            self._done(results if is_enough and not has_lost_records else None)
        finally:
            self._notifications.leave(self)  # last, so that it does not delay the response to the consumer
