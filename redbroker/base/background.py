"""Tasks that run in the background: who keeps them, and how they stop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


class TaskSet(set[asyncio.Task[Any]]):
    """A set of running tasks, from which each task is removed when it ends.

    The event loop keeps only weak references, so the garbage collector could destroy a task that is in no such set.
    """

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run the coroutine in a new task, which stays in this set until it ends."""
        return self.keep(asyncio.create_task(work))

    def keep(self, task: asyncio.Task[T]) -> asyncio.Task[T]:
        """Add a task to this set until it ends, and return it."""
        self.add(task)
        task.add_done_callback(self.discard)
        return task

    def cancel(self) -> None:
        """Cancel all tasks, without waiting for them to end."""
        for task in self:
            task.cancel()

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the tasks that are running now have ended, or `timeout_s` has passed.

        Neither the timeout nor a cancellation of the caller cancels them.
        """
        if self:
            await asyncio.wait(self, timeout=timeout_s)

    async def stop(self) -> None:
        """Cancel all tasks, and wait until they have ended."""
        await cancel_and_wait(*self)


def get_running_loop_or_none() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that is running in this thread, or None."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


async def cancel_and_wait(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel the tasks in this order, and wait until they have ended. Their errors are not raised. None is skipped."""
    existing_tasks = [task for task in tasks if task is not None]
    for task in existing_tasks:
        task.cancel()
    if existing_tasks:
        await asyncio.wait(existing_tasks)


async def await_shielded(task: asyncio.Future[T]) -> T:
    """Return the result of a task, or raise its error. A cancellation of the caller does not cancel the task.

    Use this instead of `asyncio.shield`. From Python 3.14 on, if the caller is cancelled and the task fails later,
    `asyncio.shield` logs the task's error, even if other code handles it.
    """
    if not task.done():
        await asyncio.wait((task,))
    return task.result()


async def run_all(*awaitables: Awaitable[Any]) -> list[Any]:
    """Run the awaitables concurrently, and return their results in the same order.

    If one fails, the others are cancelled and awaited, and its error is raised. The results are collected in the order
    of the arguments. So if several fail, the error of the first argument among them is raised, even if another one
    failed sooner.
    """
    tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
    try:
        results = []
        for task in tasks:
            result = await task
            results.append(result)
        return results
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def run_until_first_ends(*awaitables: Awaitable[Any]) -> None:
    """Run the awaitables concurrently until one ends, and then cancel the others. Raises its error, if any."""
    tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        await cancel_and_wait(*tasks)
