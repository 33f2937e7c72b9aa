"""The jobs and requests that this process has taken, and has not finished yet."""

import asyncio
from collections import deque
from typing import TYPE_CHECKING

from redbroker.base.background import TaskSet

if TYPE_CHECKING:
    from redbroker.features.jobs.app.locked_partition import LockedJob
    from redbroker.features.jobs.app.work import Work


class HeldJobs:
    """The jobs of one queue that wait or run in this process, and the requests that run."""

    def __init__(self) -> None:
        self.waiting: deque[LockedJob] = deque()
        self.running: set[Work] = set()
        self.request_count = 0
        """How many of `running` are requests."""
        self.claimed_count = 0
        """How many free slots are kept for requests that are being taken."""
        self._cancelled_tasks = TaskSet()

    @property
    def held_count(self) -> int:
        """How many slots have work, or will get it. One of the requests is left out, so that a job can follow it."""
        return len(self.running) + len(self.waiting) - min(1, self.request_count)

    def has_any(self) -> bool:
        """Return whether a job waits or runs."""
        return bool(self.running or self.waiting)

    def cancel_task(self, task: asyncio.Task[None]) -> None:
        """Cancel the task of a job, and remember that the app has done this."""
        self._cancelled_tasks.keep(task).cancel()

    def is_current_task_cancelled(self) -> bool:
        """Return whether the app has cancelled the current task, and not the job's function itself."""
        return asyncio.current_task() in self._cancelled_tasks
