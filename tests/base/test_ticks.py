"""Periodic loops wake together, and never later than they asked for."""

from __future__ import annotations

import asyncio
import random

import pytest

from redbroker.base.ticks import EARLY_S, TICK_S, shorten_to_tick, sleep_to_tick

pytestmark = pytest.mark.virtual_time


async def test_loops_that_begin_at_any_time_wake_together_and_are_never_late() -> None:
    now_s = asyncio.get_running_loop().time
    draw = random.Random(1)
    wake_times_ms = set[int]()

    async def repeat(interval_s: float) -> None:
        await asyncio.sleep(draw.random())
        for _ in range(int(10 / interval_s)):
            began_s = now_s()
            await sleep_to_tick(interval_s)
            assert interval_s - TICK_S <= now_s() - began_s <= interval_s + EARLY_S
            wake_times_ms.add(round(now_s() * 1000))

    await asyncio.gather(*(repeat(draw.uniform(TICK_S, 2)) for _ in range(50)))
    assert len(wake_times_ms) <= 11 / TICK_S + 1


async def test_a_timer_that_runs_early_does_not_wake_twice_for_one_tick() -> None:
    await sleep_to_tick(TICK_S)
    await asyncio.sleep(TICK_S - 0.001)
    assert shorten_to_tick(TICK_S) == pytest.approx(TICK_S + 0.001, abs=1e-4)


async def test_a_delay_below_a_tick_stays_as_it_is() -> None:
    assert shorten_to_tick(0.02) == 0.02
