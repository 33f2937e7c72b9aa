"""A wait that another task can end early."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from redbroker.base.background import start_own_task


class Wakeup:
    """Waits for a coroutine, or until `wake` is called. A `wake` before the wait ends the next wait immediately."""

    def __init__(self) -> None:
        self._woken = False
        self._waiting: asyncio.Task[Any] | None = None

    def wake(self) -> None:
        """End the current wait, or the next one."""
        self._woken = True
        if self._waiting is not None:
            self._waiting.cancel()

    async def wait(self, awaited: Coroutine[Any, Any, Any]) -> None:
        """Wait until `awaited` returns, or cancel it at a `wake`. Raises what `awaited` raises."""
        if self._woken:
            self._woken = False
            awaited.close()  # avoids the warning that the coroutine was never awaited
            return
        self._waiting = start_own_task(awaited)
        try:
            await asyncio.wait({self._waiting})
            if not self._waiting.cancelled():
                self._waiting.result()
        finally:
            self._waiting.cancel()
            self._waiting = None
            self._woken = False
