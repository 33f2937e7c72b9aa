"""Starts tasks, and notes the first one that fails. An instance has one for its runners, and each runner its own."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from redbroker.base.background import cancel_and_wait, start_own_task


class Supervisor:
    """Starts tasks, and keeps the first exception that one of them raises.

    A failure only sets `ended`. The other tasks continue, so that their owner can stop them in its own order.
    """

    def __init__(self) -> None:
        self.failure: BaseException | None = None
        """The first exception of a task, or from `fail`."""
        self.ended = asyncio.Event()
        self._tasks: dict[asyncio.Task[None], None] = {}  # in the order of their start

    def start(self, work: Coroutine[Any, Any, None], *, stops: bool = True) -> asyncio.Task[None]:
        """Run `work` in a new task, and return the task. If it raises, that is recorded as a failure.

        By default, `Supervisor.stop` cancels the task. With `stops=False` it does not, and the caller must cancel it.
        """
        task = start_own_task(work)
        task.add_done_callback(self._on_task_done)
        if stops:
            self._tasks[task] = None
        return task

    def fail(self, error: BaseException) -> None:
        """Note a failure that no task has raised."""
        if self.failure is None:
            self.failure = error
        self.ended.set()

    def raise_if_failed(self) -> None:
        """Raise the first failure, if there is one."""
        if self.failure is not None:
            raise self.failure

    async def stop(self) -> None:
        """Cancel the tasks, and wait for their end."""
        await cancel_and_wait(*self._tasks)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Forget a task that has ended, and record its exception if it has one."""
        self._tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error)
