"""Deletes hashes at their time, on masters that would evict them earlier if they had an expiry.

    a script, with `held` ─► the deadline is a field of the hash (lua/lib/expire.lua)
    Expiry.holds ──────────► the name is in `deadlines` ····► end_held.lua deletes the hash, or names its time

The two are in different slots. So each change notes the name for a time soon after it, and only the hash decides.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import KafkaError
from redbroker.engine.keys import MetaKeys
from redbroker.engine.scripts import script
from redbroker.engine.stretch import stretch_for

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.storage import Argument, Storage

LOOK_MS = 60_000
"""When a changed hash is looked at: the change has arrived by then. Also the time until a failed look is repeated."""
ROUND_S = 2.0
IDLE_S = 60.0
AT_ONCE = 200
UNNOTED_MAX = 100_000


class Expiry:
    """Each process deletes what is due."""

    def __init__(self, storage: Storage, pressure: Pressure, prefix: str) -> None:
        self._storage = storage
        self._pressure = pressure
        self._key = MetaKeys(prefix).deadlines
        self._unnoted: set[bytes] = set()

    def holds(self, key: bytes, shortest_ms: int) -> int:
        """The argument `held` of a script that is sent now, and keeps this hash for at least `shortest_ms`."""
        if not self._pressure.evictable or str(self._storage.master_of(key)) not in self._pressure.evictable:
            return 0

        def noted(call: asyncio.Future[Any]) -> None:
            if (call.cancelled() or call.exception()) and len(self._unnoted) < UNNOTED_MAX:
                self._unnoted.add(key)

        self._change(0, key, "", min(shortest_ms, LOOK_MS)).add_done_callback(noted)
        return 1

    async def run(self) -> None:
        """Never returns. The policy may have been another one before, so it looks also without a reason."""
        while True:
            await asyncio.sleep(ROUND_S * stretch_for(self._pressure.workers()) if self._pressure.evictable else IDLE_S)
            with contextlib.suppress(KafkaError):
                while await self.round() == AT_ONCE:
                    pass

    async def round(self) -> int:
        """Look at some hashes that are due, and return how many they were."""
        for _ in range(min(AT_ONCE, len(self._unnoted))):
            self.holds(self._unnoted.pop(), LOOK_MS)
        claim, *due = await self._change(AT_ONCE)
        calls = (self._storage.run(script("end_held"), (key,), (), fail_fast=True) for key in due)
        left = zip(due, await asyncio.gather(*calls, return_exceptions=True), strict=True)
        if words := [word for key, ms in left if isinstance(ms, int) for word in (key, claim, ms)]:
            await self._change(0, *words)
        return len(due)

    def _change(self, most: int, *words: Argument) -> asyncio.Future[Any]:
        return self._storage.run(script("change_deadlines"), (self._key,), (most, LOOK_MS, *words))
