"""Tasks that run in the background: who keeps them, and how they stop."""

import asyncio
import contextlib
import contextvars
import logging
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from functools import partial
from typing import Any

from redbroker.base.errors import KafkaError

log = logging.getLogger(__name__)


STEPS_MAX = 5_000
"""The limit for the pending steps of one `Bookkeeping`."""
SIZE_MAX = 100_000
"""The limit for the sum of their sizes."""
STEP_S = 30.0
"""A step is given up so long after it was added."""
FINISH_S = 1.0
"""How long a process that stops waits for its pending steps."""

Step = Callable[[], Awaitable[object]]


def start_own_task[T](work: Coroutine[Any, Any, T], context: contextvars.Context | None = None) -> asyncio.Task[T]:
    """Run work in a task that begins in the next iteration of the event loop. Callers rely on that.

    The program's task factory does not see it. An eager one would begin it at once, and Sentry's would give it a span,
    and report its error although we handle that.
    """
    return asyncio.Task(work, loop=asyncio.get_running_loop(), context=context)


def ensure_own_future[T](awaitable: Awaitable[T]) -> asyncio.Future[T]:
    """Return a future as it is, and run a coroutine with `start_own_task`."""
    return start_own_task(awaitable) if asyncio.iscoroutine(awaitable) else asyncio.ensure_future(awaitable)


class TaskSet(set[asyncio.Task[Any]]):
    """A set of running tasks, from which each task is removed when it ends.

    The event loop keeps only weak references, so the garbage collector could destroy a task that is in no such set.
    """

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run the coroutine with `start_own_task`. The task stays in this set until it ends."""
        return self.keep(start_own_task(work))

    def keep[T](self, task: asyncio.Task[T]) -> asyncio.Task[T]:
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


class Bookkeeping:
    """Runs what only watches, such as a report or the lookup for a warning, beside the work that it watches.

    Watching never delays that work. So `add` does not wait, and if too much is pending, it drops the new step. A step
    that fails is not repeated, and raises to no caller. Each worker and each connection of the SDK has one of these.
    """

    def __init__(self) -> None:
        self._tasks = TaskSet()
        self._last_tasks: dict[Hashable, asyncio.Task[None]] = {}  # by key
        self._size = 0
        self._skips_delays = asyncio.Event()
        # A step must not keep the trace and the log fields of the request or job that has added it.
        self._context = contextvars.copy_context()

    def add(self, step: Step, *, key: Hashable = None, delay_s: float = 0.0, size: int = 1) -> bool:
        """Run a step in the background. Return False, and drop it, if too much is pending.

        key       steps with the same key run one after another, in the order in which they were added
        delay_s   it begins at the earliest after this time
        size      how many items it keeps in memory, for example partitions
        """
        if len(self._tasks) >= STEPS_MAX or self._size + size > SIZE_MAX:
            log.debug("A step of the bookkeeping is dropped, because too many are pending.")
            return False
        work = self._run(step, self._last_tasks.get(key), delay_s)
        task = self._tasks.keep(start_own_task(work, self._context.copy()))
        task.add_done_callback(partial(self._forget, key, size))
        self._size += size
        if key is not None:
            self._last_tasks[key] = task
        return True

    async def wait_for(self, key: Hashable) -> None:
        """Wait until the steps with this key that are pending now have ended."""
        if task := self._last_tasks.get(key):
            await asyncio.wait([task])

    async def finish(self) -> None:
        """Run the pending steps without their delays, and wait for them for at most `FINISH_S`."""
        self._skips_delays.set()
        try:
            await self._tasks.wait(FINISH_S)
        finally:
            self._skips_delays.clear()

    def cancel(self) -> None:
        """Cancel the pending steps, without waiting for them to end."""
        self._tasks.cancel()

    async def stop(self) -> None:
        """Cancel the pending steps, and wait until they have ended."""
        await self._tasks.stop()

    async def _run(self, step: Step, previous: asyncio.Task[None] | None, delay_s: float) -> None:
        try:
            async with asyncio.timeout(STEP_S):
                if delay_s:
                    await wait_for_event(self._skips_delays, delay_s)
                if previous is not None:
                    await asyncio.wait([previous])
                await step()
        except (KafkaError, TimeoutError) as error:
            log.debug("A step of the bookkeeping has failed: %r", error)
        except Exception:
            log.exception("A step of the bookkeeping has failed unexpectedly.")

    def _forget(self, key: Hashable, size: int, task: asyncio.Task[None]) -> None:
        self._size -= size
        if self._last_tasks.get(key) is task:
            del self._last_tasks[key]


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


async def await_shielded[T](task: asyncio.Future[T]) -> T:
    """Return the result of a task, or raise its error. A cancellation of the caller does not cancel the task.

    Use this instead of `asyncio.shield`, which logs the task's error if the caller is cancelled and the task fails
    later, even if other code handles it.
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
    tasks = [ensure_own_future(awaitable) for awaitable in awaitables]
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
    tasks = [ensure_own_future(awaitable) for awaitable in awaitables]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        await cancel_and_wait(*tasks)


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> None:
    """Wait until the event is set, or `timeout_s` has passed."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
