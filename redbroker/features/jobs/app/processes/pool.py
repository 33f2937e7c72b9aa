"""The children of one queue. They start when all others are busy, and stay for the next calls."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from redbroker.base.background import TaskSet
from redbroker.features.jobs.app.processes.child import Child
from redbroker.features.jobs.app.processes.template import Template
from redbroker.features.jobs.app.result_waits import IN_LENT_SLOT


class Processes:
    """A pool of at most `max_children` child processes, including those that start or end.

    A job in a lent slot gets a child beyond that number, because the job that waits for it keeps its own.
    """

    def __init__(self, template: Template, max_children: int) -> None:
        self._template = template
        self._free_slots = asyncio.Semaphore(max_children)
        self._idle_count_max = 2 * max_children  # one for each slot, and one for the job to which it is lent
        self._idle_children: list[Child] = []
        self._ending_tasks = TaskSet()

    @contextlib.asynccontextmanager
    async def child(self) -> AsyncIterator[Child]:
        """Lend an idle or a new child for one call. After the block, it returns to the pool, or is ended if unusable.

        The child has started when the block begins, so a time limit within the block does not include the start:

        async with processes.child() as child, timeout(60):
            await child.run(resize, 7)
        """
        slots = asyncio.Semaphore() if IN_LENT_SLOT.get() else self._free_slots
        await slots.acquire()
        self._idle_children = [idle_child for idle_child in self._idle_children if idle_child.is_usable]
        child = self._idle_children.pop() if self._idle_children else Child(self._template)
        try:
            if not child.is_usable:
                await child.start()
            yield child
        finally:
            if child.is_usable and len(self._idle_children) < self._idle_count_max:
                self._idle_children.append(child)
                slots.release()
            else:
                end_task = self._ending_tasks.start(child.end())
                end_task.add_done_callback(lambda _: slots.release())

    async def close(self) -> None:
        """End the children that have no call. `child` must not be called any more."""
        while self._idle_children:
            self._ending_tasks.start(self._idle_children.pop().end())
        await self._ending_tasks.wait()
