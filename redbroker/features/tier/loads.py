"""Tasks by what they load. Readers that need the same share one task.

An outcome stays for a moment, so that all readers that waited for it get it.
"""

import asyncio
from collections.abc import Coroutine, Hashable
from typing import Any

from redbroker.base.background import await_shielded, cancel_and_wait, start_own_task
from redbroker.base.errors import KafkaError

RESULT_KEPT_S = 0.2
ERROR_KEPT_S = 1.0


class Loads[K: Hashable, V]:
    """Tasks that load something, by key, so that readers that need the same thing share one task.

    A task stays for a moment after its end, so that all readers that have waited for it can get its outcome.
    """

    def __init__(self) -> None:
        self._tasks: dict[K, asyncio.Task[V]] = {}
        self.running = 0

    def get_outcome(self, key: K) -> V | KafkaError | None:
        """Return the result or KafkaError of a task that has just ended; otherwise None. Raise its other errors."""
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
        """Run `work` in a task under this key. The caller must check first that the key has no task."""
        task = start_own_task(work)
        self._tasks[key] = task
        self.running += 1
        task.add_done_callback(lambda task: self._handle_end(key, task))

    def watch_end(self, key: K) -> asyncio.Future[None]:
        """Return a future that ends when the task does. Cancelling it does not stop the task."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def resolve(_task: object) -> None:
            if not future.done():
                future.set_result(None)

        self._tasks[key].add_done_callback(resolve)
        return future

    async def wait_for_result(self, key: K) -> V:
        """Wait for a task, and return its result or raise its error. Cancelling this does not stop the task."""
        return await await_shielded(self._tasks[key])

    async def close(self) -> None:
        """Stop all tasks."""
        await cancel_and_wait(*self._tasks.values())

    def _handle_end(self, key: K, task: asyncio.Task[V]) -> None:
        """Count a task as ended, and forget its outcome a moment later. An error stays longer than a result."""
        self.running -= 1
        failed = not task.cancelled() and task.exception() is not None
        asyncio.get_running_loop().call_later(ERROR_KEPT_S if failed else RESULT_KEPT_S, self._forget, key, task)

    def _forget(self, key: K, task: asyncio.Task[V]) -> None:
        if self._tasks.get(key) is task:
            del self._tasks[key]
