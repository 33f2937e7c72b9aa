"""Waits for a sign that the product had its chance to act. After a mere sleep, a busy machine may have done nothing."""

import asyncio
from typing import Any

import pytest

from redbroker.engine.notifications import Notifications, WaitingTask
from tests.support.waiting import until


async def until_called(owner: Any, name: str, times: int = 2) -> None:
    """Wait until so many calls of an async method have begun and ended. `owner` is an object, a class or a module."""
    method = getattr(owner, name)
    ended = 0

    async def counted(*words: Any, **options: Any) -> Any:
        nonlocal ended
        try:
            return await method(*words, **options)
        finally:
            ended += 1

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, counted)
        await until(lambda: ended >= times)


async def still_waits(call: asyncio.Future[Any], notifications: Notifications) -> bool:
    """Whether a call gets as far as its wait for a notification, and stays there."""

    def has_waiter() -> bool:
        waiters = [
            each
            for channel in notifications._channels.values()
            if channel.subscription_number
            for each in channel.waiters
        ]
        return any(not (isinstance(each, WaitingTask) and each.woken.done()) for each in waiters)

    await until(lambda: call.done() or has_waiter())
    await asyncio.wait([call], timeout=0.1)
    return not call.done()
