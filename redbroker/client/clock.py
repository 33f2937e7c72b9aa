"""The clock of the SDK's clients: the system's, or in tests one that moves only when the test advances it."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager

from redbroker.base.durations import LONGEST_MS, Duration, in_ms, time_left_s
from redbroker.base.timeouts import timeout

SLEEP_S_MAX = 60.0
"""`sleep_until` reads the clock again after this time, because the system's clock may have been set."""


class Clock:
    """The system's clock."""

    def now_ms(self) -> int:
        """Milliseconds since 1970."""
        return time.time_ns() // 1_000_000

    def now_s(self) -> float:
        """Seconds for intervals: they never go back, also if the system's clock is set."""
        return time.monotonic()

    def timestamp_ms(self) -> int | None:
        """The timestamp for a record that is sent now. None if the producer sets it."""
        return None

    def timeout(self, seconds: float | None) -> AbstractAsyncContextManager[asyncio.Timeout]:
        """`redbroker.base.timeouts.timeout` by this clock."""
        return timeout(seconds)

    async def sleep(self, seconds: float) -> None:
        """Wait for an interval."""
        await asyncio.sleep(seconds)

    async def sleep_at_least(self, seconds: float) -> None:
        """The same for cleaning up, which may be late. A test that moves its clock by a year does not stop for it."""
        await asyncio.sleep(seconds)

    async def sleep_until(self, due_ms: int) -> None:
        """Wait until `now_ms` is `due_ms`."""
        while (left_ms := due_ms - self.now_ms()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(min(left_ms / 1000, SLEEP_S_MAX))


class ManualClock(Clock):
    """A clock that only `advance` moves. That also ends the sleeps and timeouts which are due."""

    def __init__(self, now_ms: int = 1_767_225_600_000) -> None:
        self._now_ms = now_ms
        self._sleeps: dict[asyncio.Future[None], int] = {}  # when each one ends
        self._may_be_late: dict[asyncio.Future[None], int] = {}
        self._timeouts: dict[asyncio.Timeout, int] = {}  # when each one expires

    def now_ms(self) -> int:
        return self._now_ms

    def now_s(self) -> float:
        return self._now_ms / 1000

    def timestamp_ms(self) -> int | None:
        return self._now_ms

    @property
    def next_due_ms(self) -> int | None:
        """When the next sleep ends or the next timeout expires; None if there is none."""
        return min(
            (due for due in (*self._sleeps.values(), *self._timeouts.values()) if due > self._now_ms), default=None
        )

    def advance(self, seconds: Duration) -> None:
        """Move the clock forward."""
        self._now_ms += in_ms("seconds", seconds, most_ms=LONGEST_MS)
        for sleep, due_ms in (self._sleeps | self._may_be_late).items():
            if due_ms <= self._now_ms and not sleep.done():
                sleep.set_result(None)
        for running in [each for each, due_ms in self._timeouts.items() if due_ms <= self._now_ms]:
            del self._timeouts[running]
            running.reschedule(0)

    @contextlib.asynccontextmanager
    async def timeout(self, seconds: Duration | None) -> AsyncIterator[asyncio.Timeout]:
        async with timeout(None) as running:
            if seconds is not None:
                self._timeouts[running] = self._after(seconds)
            try:
                yield running
            finally:
                self._timeouts.pop(running, None)

    async def sleep(self, seconds: Duration) -> None:
        await self.sleep_until(self._after(seconds))

    async def sleep_at_least(self, seconds: Duration) -> None:
        await self._sleep_in(self._may_be_late, self._after(seconds))

    async def sleep_until(self, due_ms: int) -> None:
        await self._sleep_in(self._sleeps, due_ms)

    def _after(self, seconds: Duration) -> int:
        return self._now_ms + round(min(time_left_s("seconds", seconds) * 1000, LONGEST_MS))

    async def _sleep_in(self, sleeps: dict[asyncio.Future[None], int], due_ms: int) -> None:
        if due_ms > self._now_ms:
            sleep: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            sleeps[sleep] = due_ms
            try:
                await sleep
            finally:
                del sleeps[sleep]
