"""Measures how long this process could not reach a Redis master.

A transaction may only time out if its client could commit it. So its deadline moves by the length of each outage.

Every second, each master returns its time; in a large cluster, less often. A gap between two replies is an outage:
Redis did not respond, this process was paused, or the clock of the server jumped. All times are those of the servers.
"""

from __future__ import annotations

import asyncio
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.engine.stretch import Stretch, unstretched

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage

PROBE_S = 1.0
GAP_MS = 2_500
"""A longer time without a reply is an outage. What the pause is longer than `PROBE_S` is added."""
OUTAGES_MAX = 100
"""How many outages of each master are remembered."""
START_MS = 5_000
"""How much time clients have after this process has started. Until then, perhaps no worker could serve them."""


class Master:
    """When a master first and last replied, and its outages in between. A failover does not change the object."""

    __slots__ = ("first_ms", "last_ms", "outages")

    def __init__(self, now_ms: int) -> None:
        self.first_ms = now_ms
        self.last_ms = now_ms
        self.outages: deque[tuple[int, int]] = deque(maxlen=OUTAGES_MAX)


class Outages:
    """The outages that this process has noticed since it started."""

    def __init__(self, storage: Storage, stretch: Stretch = unstretched) -> None:
        self._storage = storage
        self._stretch = stretch
        self._masters: dict[str, Master] = {}  # by address

    async def run(self) -> None:
        """Ask all masters again and again. Never returns."""
        while True:
            for address, reply in self._storage.each_master("TIME", fail_fast=True).items():
                reply.add_done_callback(partial(self._receive, address))
            await asyncio.sleep(self._pause_s)

    @property
    def _pause_s(self) -> float:
        return PROBE_S * self._stretch()

    def _is_outage(self, silent_ms: int) -> bool:
        return silent_ms > GAP_MS + 1000 * (self._pause_s - PROBE_S)

    def _receive(self, address: str, reply: asyncio.Future[Any]) -> None:
        if not reply.cancelled() and reply.exception() is None:
            seconds, microseconds = reply.result()
            self.replied(address, int(seconds) * 1000 + int(microseconds) // 1000)

    def replied(self, address: str, now_ms: int) -> None:
        """A master has replied at this time."""
        master = self._masters.get(address)
        if master is None:
            gone = self._masters.keys() - self._storage.slots().keys()
            replaced = min(gone, key=lambda each: self._masters[each].last_ms, default=None)
            master = Master(now_ms) if replaced is None else self._masters.pop(replaced)
            self._masters[address] = master
        if master.last_ms - now_ms > GAP_MS:  # the clock was set back, or that of a new master is behind
            master = self._masters[address] = Master(now_ms)
        if self._is_outage(now_ms - master.last_ms):
            master.outages.append((master.last_ms, now_ms))
        master.last_ms = now_ms

    def deadline_ms(self, address: str, started_ms: int, timeout_ms: int, now_ms: int) -> int:
        """When a transaction that is stored at this master must be aborted."""
        master = self._masters.get(address)
        if master is not None and started_ms - now_ms > GAP_MS:  # the clock was set back, perhaps only now
            if master.last_ms - now_ms > GAP_MS:
                return now_ms + timeout_ms
            started_ms = master.first_ms
        ends_ms = started_ms + timeout_ms
        if master is None:  # it has just appeared; a storage in memory has none
            return ends_ms if not self._masters else max(ends_ms, now_ms + START_MS)
        if started_ms < master.first_ms:
            ends_ms = max(ends_ms, master.first_ms + START_MS)
        outages = [*master.outages]
        if self._is_outage(now_ms - master.last_ms):
            outages.append((master.last_ms, now_ms))
        return ends_ms + sum(max(0, end_ms - max(begun_ms, started_ms)) for begun_ms, end_ms in outages)
