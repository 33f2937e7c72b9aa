"""Waits for a condition that no event reports, for example in another process."""

import asyncio
import contextlib
import inspect
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

STEP_S = 0.005
LATER_STEP_S = 0.02
QUICK_STEPS = 40
ATTEMPTS = 5


class StepRunner(asyncio.Runner):
    """For thousands of short steps. It sets no handler for Ctrl-C, which takes as long as such a step."""

    def run(self, coro: Any) -> Any:
        return self.get_loop().run_until_complete(coro)


async def until(condition: Callable[[], Any], timeout_s: float = 30) -> None:
    """Wait until the condition is true. It may be a coroutine function. Raise TimeoutError if it remains false."""
    async with asyncio.timeout(timeout_s):
        for step in itertools.count():
            holds = condition()
            if await holds if inspect.isawaitable(holds) else holds:
                return
            await asyncio.sleep(STEP_S if step < QUICK_STEPS else LATER_STEP_S)


async def at_best_within(limit_s: float, attempt: Callable[[], Awaitable[float]], *, attempts: int = ATTEMPTS) -> None:
    """Repeat an attempt, which returns its seconds, until one is below the limit. Fail after `attempts`.

    A busy machine delays some attempts. Code that waits for the wrong thing delays all of them.
    """
    took_s: list[float] = []
    while len(took_s) < attempts:
        took_s.append(await attempt())
        if took_s[-1] < limit_s:
            return
    raise AssertionError(f"no attempt took less than {limit_s} s: {took_s}")


@contextlib.asynccontextmanager
async def stalls() -> AsyncIterator[list[float]]:
    """Note the seconds of each time in this block for which the event loop did not run, as on a busy machine."""
    found: list[float] = []
    awake_s = time.monotonic()

    def note() -> None:
        nonlocal awake_s
        before_s = awake_s
        awake_s = time.monotonic()
        if awake_s - before_s > 0.05:
            found.append(awake_s - before_s)

    watching = asyncio.create_task(until(note, 3_600))
    try:
        yield found
    finally:
        note()
        watching.cancel()
        await asyncio.wait([watching])
