"""The jobs that this process has locked, and has not finished yet."""

import asyncio
from collections import deque
from typing import TYPE_CHECKING

from redbroker.base.background import TaskSet

if TYPE_CHECKING:
    from redbroker.features.jobs.app.locked_partition import LockedJob


class HeldJobs:
    """The jobs of one queue that wait or run in this process."""

    def __init__(self) -> None:
        self.waiting: deque[LockedJob] = deque()
        self.running: set[LockedJob] = set()
        self._cancelled_tasks = TaskSet()

    def has_any(self) -> bool:
        """Return whether a job waits or runs."""
        return bool(self.running or self.waiting)

    def cancel_task(self, task: asyncio.Task[None]) -> None:
        """Cancel the task of a job, and remember that the app has done this."""
        self._cancelled_tasks.keep(task).cancel()

    def is_current_task_cancelled(self) -> bool:
        """Return whether the app has cancelled the current task, and not the job's function itself."""
        return asyncio.current_task() in self._cancelled_tasks
