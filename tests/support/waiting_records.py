"""A service whose keys wait for a fix."""

import asyncio
from collections.abc import Container, Iterable
from typing import Any

from redbroker import Context, RedBroker, Retry

UNTIL_FIXED = Retry(attempts=None, keep_order=True, backoff_max_s=10)


class History:
    """Handles numbers, and fails for the keys in `broken`. It handles at most `limit`, and then hangs."""

    def __init__(self, storage: Any, broken: Container[str | None] = (), *, limit: int = -1, **options: Any) -> None:
        self.app = RedBroker(storage)
        self.topic = self.app.topic("orders", key=str, value=int, partitions=1)
        self.app.topic("receipts", key=str, value=int, partitions=1)
        self.broken = broken
        self.done: list[int] = []
        self.failure_count = 0

        @self.topic.subscribe(group="history", **{"retry": UNTIL_FIXED, "drain_s": 0.1, **options})
        async def note(number: int, ctx: Context) -> int:
            if ctx.key in self.broken:
                self.failure_count += 1
                raise ConnectionError(ctx.key)
            if len(self.done) == limit:
                await asyncio.Event().wait()
            assert dict(ctx.headers)["number"] == b"%d" % number
            self.done.append(number)
            return number

    @property
    def health(self) -> dict[str, Any]:
        return self.app.health()["subscriptions"][0]

    async def send(self, keys: Iterable[str | None], first: int = 0) -> None:
        """Send one number for each key, from `first` on."""
        numbered = list(enumerate(keys, first))
        for start in range(0, len(numbered), 500):
            await asyncio.gather(*(self._send(number, key) for number, key in numbered[start : start + 500]))

    async def _send(self, number: int, key: str | None) -> None:
        await self.topic.send(number, key=key, headers=[("number", b"%d" % number)])
