"""The clock of the SDK's clients: the system's, or in tests one that moves only when the test advances it."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager

from redbroker.base.durations import TIMEDELTA_MS_MAX, Duration, parse_wait_s, to_ms

SLEEP_S_MAX = 60.0
"""`sleep_until` reads the clock again after this time, because the system's clock may have been set."""


class Clock:
    """The system's clock."""

    def now_ms(self) -> int:
        """Return the milliseconds since 1970."""
        return time.time_ns() // 1_000_000

    def now_s(self) -> float:
        """Return seconds for measuring intervals. They never go back, also if the system's clock is set."""
        return time.monotonic()

    def timestamp_ms(self) -> int | None:
        """Return the timestamp for a record that is sent now; None if the producer sets it."""
        return None

    def timeout(self, seconds: float | None) -> AbstractAsyncContextManager[asyncio.Timeout]:
        """Return an `async with` block that raises TimeoutError after `seconds` on this clock. None means no limit."""
        return asyncio.timeout(seconds)

    async def sleep(self, seconds: float) -> None:
        """Wait for `seconds` on this clock."""
        await asyncio.sleep(seconds)

    async def sleep_at_least(self, seconds: float) -> None:
        """Wait for `seconds` or longer, before work that may be late, such as cleaning up.

        On the system's clock, this equals `sleep`. The manual clock of tests leaves such sleeps out of `next_due_ms`,
        so a test that moves time by a year does not have to stop for each of them.
        """
        await asyncio.sleep(seconds)

    async def sleep_until(self, due_ms: int) -> None:
        """Wait until `now_ms` has reached `due_ms`."""
        while (left_ms := due_ms - self.now_ms()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(min(left_ms / 1000, SLEEP_S_MAX))


class ManualClock(Clock):
    """A clock that only `advance` moves. That also ends the sleeps and timeouts which are due."""

    def __init__(self, now_ms: int = 1_767_225_600_000) -> None:
        self._now_ms = now_ms  # by default 2026-01-01 00:00 UTC
        self._sleeps: dict[asyncio.Future[None], int] = {}  # when each one ends
        self._lenient_sleeps: dict[asyncio.Future[None], int] = {}  # those of `sleep_at_least`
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
        all_due_ms = (*self._sleeps.values(), *self._timeouts.values())
        return min((due_ms for due_ms in all_due_ms if due_ms > self._now_ms), default=None)

    def advance(self, seconds: Duration) -> None:
        """Move the clock forward, end the sleeps that are due, and let the timeouts that are due expire."""
        self._now_ms += to_ms("seconds", seconds, max_ms=TIMEDELTA_MS_MAX)
        for sleep, due_ms in (self._sleeps | self._lenient_sleeps).items():
            if due_ms <= self._now_ms and not sleep.done():
                sleep.set_result(None)
        expired = [scope for scope, due_ms in self._timeouts.items() if due_ms <= self._now_ms]
        for scope in expired:
            del self._timeouts[scope]
            scope.reschedule(0)  # a time in the past: it expires at once

    @contextlib.asynccontextmanager
    async def timeout(self, seconds: Duration | None) -> AsyncIterator[asyncio.Timeout]:
        async with asyncio.timeout(None) as scope:
            if seconds is not None:
                self._timeouts[scope] = self._compute_due_ms(seconds)
            try:
                yield scope
            finally:
                self._timeouts.pop(scope, None)

    async def sleep(self, seconds: Duration) -> None:
        await self.sleep_until(self._compute_due_ms(seconds))

    async def sleep_at_least(self, seconds: Duration) -> None:
        await self._sleep_in(self._lenient_sleeps, self._compute_due_ms(seconds))

    async def sleep_until(self, due_ms: int) -> None:
        await self._sleep_in(self._sleeps, due_ms)

    def _compute_due_ms(self, seconds: Duration) -> int:
        """Return the time in ms that this clock shows after `seconds`."""
        return self._now_ms + round(min(parse_wait_s("seconds", seconds) * 1000, TIMEDELTA_MS_MAX))

    async def _sleep_in(self, sleeps: dict[asyncio.Future[None], int], due_ms: int) -> None:
        """Wait until `advance` reaches `due_ms`. Meanwhile, the sleep is listed in `sleeps`."""
        if due_ms > self._now_ms:
            sleep: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            sleeps[sleep] = due_ms
            try:
                await sleep
            finally:
                del sleeps[sleep]
