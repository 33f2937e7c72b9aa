"""Replaces values by the results of async functions, some at a time. The order stays."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.run.functions import treat_cancel_as_failure
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.state.records import Records

if TYPE_CHECKING:
    from redbroker.features.streams.run.tombstones import NoneGuard


class MapAsync(Operator):
    """Calls `function` for at most `concurrency` records at once. All have ended before the task commits.

    If one fails, the others are cancelled.
    """

    def __init__(self, function: Callable[[Any, Any], Awaitable[Any]], concurrency: int, guard: NoneGuard) -> None:
        super().__init__()
        self._guard = guard
        self._function = function
        self._concurrency = concurrency

    async def process(self, records: Records) -> None:
        """Forward the records with the function's results as their values, in order.

        Raises the first error of a call.
        """
        results: list[Any] = [None] * len(records.keys)
        refused: list[int] = []
        rows = enumerate(zip(records.keys, records.values, strict=True))  # shared: each worker takes the next one

        async def work() -> None:
            for index, (key, value) in rows:
                try:
                    with treat_cancel_as_failure():
                        results[index] = await self._function(key, value)
                except Exception as error:
                    if not self._guard.excuses(value, error):
                        raise
                    refused.append(index)

        try:
            async with asyncio.TaskGroup() as group:
                workers = [group.create_task(work()) for _ in range(min(self._concurrency, len(results)))]
        except ExceptionGroup as errors:
            for worker in workers:  # a task keeps the frames of its error until that is raised
                with contextlib.suppress(Exception, asyncio.CancelledError):
                    worker.result()
            raise errors.exceptions[0] from None
        records, results = self._guard.settle(records, results, refused)
        await self.forward(records.with_values(results))
