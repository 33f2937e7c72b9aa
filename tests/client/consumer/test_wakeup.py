"""A wait that another task can end early."""

import asyncio

import pytest

from redbroker.client.consumer.wakeup import Wakeup


async def test_a_wait_ends_with_its_coroutine_or_with_a_wake() -> None:
    wakeup = Wakeup()
    event = asyncio.Event()
    waiting = asyncio.create_task(wakeup.wait(event.wait()))
    await asyncio.sleep(0)
    event.set()
    await asyncio.wait_for(waiting, 5)
    waiting = asyncio.create_task(wakeup.wait(asyncio.sleep(60)))
    await asyncio.sleep(0)
    wakeup.wake()
    await asyncio.wait_for(waiting, 5)


async def test_a_wake_before_the_wait_ends_the_next_wait_only() -> None:
    wakeup = Wakeup()
    wakeup.wake()
    await asyncio.wait_for(wakeup.wait(asyncio.sleep(60)), 5)
    waiting = asyncio.create_task(wakeup.wait(asyncio.sleep(60)))
    done, _ = await asyncio.wait({waiting}, timeout=0.02)
    assert not done
    waiting.cancel()
    await asyncio.wait({waiting})


async def test_a_cancelled_wait_cancels_its_coroutine_and_an_exception_is_raised() -> None:
    wakeup = Wakeup()
    ended = asyncio.Event()

    async def sleep() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            ended.set()

    waiting = asyncio.create_task(wakeup.wait(sleep()))
    await asyncio.sleep(0.01)
    waiting.cancel()
    await asyncio.wait_for(ended.wait(), 5)

    async def fail() -> None:
        raise ValueError("mine")

    with pytest.raises(ValueError, match="mine"):
        await wakeup.wait(fail())
