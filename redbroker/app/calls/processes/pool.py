"""The children of one queue. They start when all others are busy, and stay for the next calls."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from redbroker.app.calls.processes.child import Child
from redbroker.app.calls.processes.template import Template
from redbroker.base.background import Tasks


class Processes:
    """At most `most` children, including those that start or end."""

    def __init__(self, template: Template, most: int) -> None:
        self._template = template
        self._room = asyncio.Semaphore(most)
        self._idle: list[Child] = []
        self._ending = Tasks()

    @contextlib.asynccontextmanager
    async def child(self) -> AsyncIterator[Child]:
        """A child that has started, for one call. So a time limit within the block does not include the start.

        async with processes.child() as child, timeout(60):
            await child.run(resize, 7)
        """
        await self._room.acquire()
        self._idle = [each for each in self._idle if each.is_usable]
        child = self._idle.pop() if self._idle else Child(self._template)
        try:
            if not child.is_usable:
                await child.start()
            yield child
        finally:
            if child.is_usable:
                self._idle.append(child)
                self._room.release()
            else:
                self._ending.start(child.end()).add_done_callback(lambda _: self._room.release())

    async def close(self) -> None:
        """End the children that have no call. `child` must not be called any more."""
        while self._idle:
            self._ending.start(self._idle.pop().end())
        await self._ending.wait()
