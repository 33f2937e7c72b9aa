"""What must end when an engine closes: its background tasks and its connections."""

import asyncio
import contextlib
import contextvars
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from redbroker.base.anyio_scopes import shield_from_scopes
from redbroker.base.background import cancel_and_wait, start_own_task

log = logging.getLogger(__name__)

Task = Callable[[], Coroutine[Any, Any, None]]
"""Runs until it is cancelled. It survives errors, because it uses `redbroker/base/periodic.py`."""


class Lifetime(contextlib.AsyncExitStack):
    """Ends tasks and closes connections at the end of an `async with` block, the last one first.

    It also does so if the surrounding scope is cancelled: an engine that is closed halfway would leave its embedded
    server running.
    """

    def __init__(self) -> None:
        super().__init__()
        # A role can begin inside a request. Its tasks must not keep the trace and the log fields of that request.
        self._context = contextvars.copy_context()

    def at_end(self, close: Callable[[], Awaitable[object]]) -> None:
        """Await `close()` at the end of the `async with` block, shielded from cancellation."""

        async def close_shielded() -> None:
            with shield_from_scopes():
                await close()

        self.push_async_callback(close_shielded)

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in the background until the end. An unexpected error is logged; only this work stops."""
        task = start_own_task(work, self._context.copy())

        def log_failure(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()):
                log.error("%s has stopped unexpectedly.", task.get_coro(), exc_info=error)

        task.add_done_callback(log_failure)
        self.at_end(lambda: cancel_and_wait(task))
