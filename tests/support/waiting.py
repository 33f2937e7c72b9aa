"""Waits for a condition that no event reports, for example in another process."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import Any

STEP_S = 0.005
ATTEMPTS = 5


async def until(condition: Callable[[], Any], timeout_s: float = 30) -> None:
    """Wait until the condition is true. It may be a coroutine function. Raise TimeoutError if it remains false."""
    async with asyncio.timeout(timeout_s):
        while True:
            holds = condition()
            if await holds if inspect.isawaitable(holds) else holds:
                return
            await asyncio.sleep(STEP_S)


async def at_best_within(limit_s: float, attempt: Callable[[], Awaitable[float]]) -> None:
    """Repeat an attempt, which returns its seconds, until one is below the limit. Fail after `ATTEMPTS`.

    A busy machine delays some attempts. Code that waits for the wrong thing delays all of them.
    """
    took_s: list[float] = []
    while len(took_s) < ATTEMPTS:
        took_s.append(await attempt())
        if took_s[-1] < limit_s:
            return
    raise AssertionError(f"no attempt took less than {limit_s} s: {took_s}")
