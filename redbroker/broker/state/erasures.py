"""The erasures that a worker runs for its clients. They outlast a request, so that none can time out."""

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from typing import TYPE_CHECKING, Any

from redbroker.base.background import cancel_and_wait, start_own_task

if TYPE_CHECKING:
    from redbroker.admin.erasure.request import Erasure
    from redbroker.engine import Engine

WAIT_S = 0.5
"""A request waits so long for the result. Later requests of its connection wait behind it."""
RUNNING_MAX = 4
"""For each user. Further erasures begin when their requests are repeated."""
KEPT_S = 60.0
"""A result that its client has not asked for is dropped after this time."""


class RunningErasures:
    """The tasks of erasures, until their results are returned. They are cancelled when the engine closes."""

    def __init__(self, engine: Engine) -> None:
        self._tasks: dict[tuple[str, Hashable], asyncio.Task[Erasure]] = {}
        engine.lifetime.at_end(lambda: cancel_and_wait(*self._tasks.values()))

    async def follow(
        self, user: str, request: Hashable, erase: Callable[[], Coroutine[Any, Any, Erasure]]
    ) -> Erasure | None:
        """Return the result of a request, or None if it has not ended within `WAIT_S`. Raises its error."""
        identity = (user, request)
        if identity not in self._tasks:
            if sum(owner == user and not task.done() for (owner, _), task in self._tasks.items()) >= RUNNING_MAX:
                await asyncio.sleep(WAIT_S)
                return None
            self._start(identity, erase())
        task = self._tasks[identity]
        await asyncio.wait([task], timeout=WAIT_S)
        if not task.done() or task.cancelled():
            return None
        self._tasks.pop(identity, None)
        return task.result()

    def _start(self, identity: tuple[str, Hashable], erasure: Coroutine[Any, Any, Erasure]) -> None:
        def drop_later(task: asyncio.Task[Erasure]) -> None:
            if not task.cancelled():
                task.exception()  # without this, asyncio would log an error whose client has left
            asyncio.get_running_loop().call_later(KEPT_S, drop, task)

        def drop(task: asyncio.Task[Erasure]) -> None:
            if self._tasks.get(identity) is task:
                del self._tasks[identity]

        self._tasks[identity] = start_own_task(erasure)
        self._tasks[identity].add_done_callback(drop_later)
