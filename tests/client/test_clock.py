"""The system's clock, and the clock that a test advances."""

import asyncio
import time

import pytest

from redbroker.client.clock import Clock, ManualClock


async def test_the_system_clock_sleeps_until_a_time() -> None:
    clock = Clock()
    due_ms = clock.now_ms() + 20
    await clock.sleep_until(due_ms)
    assert due_ms <= clock.now_ms() <= time.time() * 1000 + 1
    await clock.sleep_until(due_ms - 1_000)
    assert clock.timestamp_ms() is None


async def test_advance_ends_the_sleeps_that_are_due() -> None:
    clock = ManualClock(1_000)
    early, late = (asyncio.create_task(clock.sleep_until(due_ms)) for due_ms in (2_000, 3_000))
    await asyncio.sleep(0)
    clock.advance(1)
    await early
    assert not late.done()
    assert clock.timestamp_ms() == clock.now_ms() == 2_000
    clock.advance(60)
    await late
    with pytest.raises(ValueError, match='seconds = -1 is wrong: the minimum is "0s"'):
        clock.advance(-1)


async def test_timeouts_follow_the_clock() -> None:
    clock = ManualClock()
    with pytest.raises(TimeoutError):
        async with clock.timeout(60):
            clock.advance(60)
            await asyncio.sleep(60)
    async with clock.timeout(None), clock.timeout(60):
        clock.advance(59)
    clock.advance(1)
    with pytest.raises(TimeoutError):
        async with Clock().timeout(0):
            await asyncio.sleep(60)
