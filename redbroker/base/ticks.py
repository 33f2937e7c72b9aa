"""Lets the periodic loops of a process wake together.

In an idle process, each wake-up costs more than the work that follows it, because the caches of the processor are cold.
"""

from __future__ import annotations

import asyncio

TICK_S = 0.25
EARLY_S = 0.002
"""A timer can run so much too early. The time then counts as the tick for which it was set."""


def shorten_to_tick(delay_s: float) -> float:
    """Return the delay until the last multiple of `TICK_S` within `delay_s`. A delay below `TICK_S` stays as it is."""
    if delay_s < TICK_S:
        return delay_s
    now_s = asyncio.get_running_loop().time()
    past_tick_s = (now_s + delay_s + EARLY_S) % TICK_S - EARLY_S
    return delay_s - past_tick_s


async def sleep_to_tick(delay_s: float) -> None:
    """Sleep for `delay_s`, or for up to `TICK_S` less, so that other loops wake at the same time."""
    await asyncio.sleep(shorten_to_tick(delay_s))
