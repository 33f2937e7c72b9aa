"""The stores of an app, for queries from another event loop than its own."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.app.sending.app_loop import AppLoop
    from redbroker.streams.query import StoreLocation, Stores


class DistantStores:
    """Passes the reads of a query to the event loop of the app, because its connections belong to that loop."""

    def __init__(self, stores: Stores, calls: AppLoop) -> None:
        self._stores = stores
        self._calls = calls

    async def call(self, *arguments: Any) -> Any:
        """Send a Redis command in the app's event loop, and return the reply.

        The first argument is the Redis key that the command uses. The command and its arguments follow.
        """

        async def call() -> Any:
            return await self._stores.call(*arguments)

        return await self._calls.run_async(call)

    async def find(self, name: str) -> StoreLocation:
        """Return where a store is and how to decode it, looked up in the app's event loop.

        Raises RESOURCE_NOT_FOUND.
        """
        return await self._calls.run_async(functools.partial(self._stores.find, name))
