"""The stores of an app, for queries from another event loop than its own, or from before it has connected."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.app.sending.app_loop import AppLoop
    from redbroker.features.streams.run.query import StoreLocation, Stores


class DistantStores:
    """Passes the reads of a query to the event loop of the app, because its connections belong to that loop."""

    def __init__(self, load_stores: Callable[[], Awaitable[Stores]], calls: AppLoop) -> None:
        self._load_stores = load_stores
        self._calls = calls

    async def call(self, *arguments: Any) -> Any:
        """Send a Redis command in the app's event loop, and return the reply.

        The first argument is the Redis key that the command uses. The command and its arguments follow.
        """

        async def call() -> Any:
            stores = await self._load_stores()
            return await stores.call(*arguments)

        return await self._calls.run_async(call)

    async def find(self, name: str) -> StoreLocation:
        """Return where a store is and how to decode it, looked up in the app's event loop.

        Raises RESOURCE_NOT_FOUND.
        """

        async def find() -> StoreLocation:
            stores = await self._load_stores()
            return await stores.find(name)

        return await self._calls.run_async(find)
