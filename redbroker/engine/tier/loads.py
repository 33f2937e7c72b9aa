"""Tasks by what they load. Readers that need the same share one task.

An outcome stays for a moment, so that all readers that waited for it get it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Hashable
from typing import Any, Generic, TypeVar

from redbroker.base.background import shielded, stop
from redbroker.base.errors import KafkaError

RESULT_KEPT_S = 0.2
ERROR_KEPT_S = 1.0

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


class Loads(Generic[K, V]):
    """Running tasks, and the outcomes of the last ones."""

    def __init__(self) -> None:
        self._tasks: dict[K, asyncio.Task[V]] = {}
        self.running = 0

    def outcome(self, key: K) -> V | KafkaError | None:
        """The result or error of a task that has just ended."""
        task = self._tasks.get(key)
        if task is None or not task.done() or task.cancelled():
            return None
        error = task.exception()
        if error is None:
            return task.result()
        if isinstance(error, KafkaError):
            return error
        raise error

    def __contains__(self, key: K) -> bool:
        return key in self._tasks

    def start(self, key: K, work: Coroutine[Any, Any, V]) -> None:
        """Begin to load something that is not loading yet."""
        task = self._tasks[key] = asyncio.create_task(work)
        self.running += 1
        task.add_done_callback(lambda task: self._ended(key, task))

    def ended(self, key: K) -> asyncio.Future[None]:
        """A future that ends when the task does. Cancelling it does not stop the task."""
        end: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def ended(_: object) -> None:
            if not end.done():
                end.set_result(None)

        self._tasks[key].add_done_callback(ended)
        return end

    async def result(self, key: K) -> V:
        """Wait for a task, and return its result or raise its error. Cancelling this does not stop the task."""
        return await shielded(self._tasks[key])

    async def close(self) -> None:
        """Stop all tasks."""
        await stop(*self._tasks.values())

    def _ended(self, key: K, task: asyncio.Task[V]) -> None:
        self.running -= 1
        failed = not task.cancelled() and task.exception() is not None
        asyncio.get_running_loop().call_later(ERROR_KEPT_S if failed else RESULT_KEPT_S, self._forget, key, task)

    def _forget(self, key: K, task: asyncio.Task[V]) -> None:
        if self._tasks.get(key) is task:
            del self._tasks[key]
