"""The stores of an app, for queries from another event loop than its own."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.app.sending.app_loop import AppLoop
    from redbroker.streams.query import Found, Stores


class DistantStores:
    """Reads in the event loop of the app, because its connections belong to that."""

    def __init__(self, stores: Stores, calls: AppLoop) -> None:
        self._stores = stores
        self._calls = calls

    async def call(self, *words: Any) -> Any:
        """The reply to a command of Redis."""

        async def call() -> Any:
            return await self._stores.call(*words)

        return await self._calls.run_async(call)

    async def find(self, name: str) -> Found:
        """Where a store is."""
        return await self._calls.run_async(functools.partial(self._stores.find, name))
