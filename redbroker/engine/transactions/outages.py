"""Measures how long this process could not reach a Redis master.

A transaction may only time out if its client could commit it. So its deadline moves by the length of each outage.

Every second, each master returns its time; in a large cluster, less often. A gap between two replies is an outage:
Redis did not respond, this process was paused, or the clock of the server jumped. All times are those of the servers.
"""

import asyncio
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.base.periodic import repeat
from redbroker.engine.poll_interval import IntervalMultiplier, get_default_multiplier

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage

PROBE_S = 1.0
GAP_MS = 2_500
"""A longer time without a reply is an outage. If probes are more than `PROBE_S` apart, the excess is added."""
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
        self.outages: deque[tuple[int, int]] = deque(maxlen=OUTAGES_MAX)  # the start and end of each


class Outages:
    """The outages that this process has noticed since it started."""

    def __init__(self, storage: Storage, interval_multiplier: IntervalMultiplier = get_default_multiplier) -> None:
        self._storage = storage
        self._interval_multiplier = interval_multiplier
        self._masters: dict[str, Master] = {}  # by address

    async def run(self) -> None:
        """Ask all masters for their time, again and again. Never returns."""
        await repeat("The check for outages", self._probe, lambda: self._probe_interval_s, first_s=0)

    def _probe(self) -> None:
        for address, reply in self._storage.each_master("TIME", fail_fast=True).items():
            reply.add_done_callback(partial(self._receive, address))

    @property
    def _probe_interval_s(self) -> float:
        return PROBE_S * self._interval_multiplier()

    def _is_outage(self, silent_ms: int) -> bool:
        """Return whether this time without a reply is too long to be the normal gap between two probes."""
        return silent_ms > GAP_MS + 1000 * (self._probe_interval_s - PROBE_S)

    def _receive(self, address: str, reply: asyncio.Future[Any]) -> None:
        """Record a master's reply to TIME. Ignore a failed call: it shows as a gap."""
        if not reply.cancelled() and reply.exception() is None:
            seconds, microseconds = reply.result()
            self.record_reply(address, int(seconds) * 1000 + int(microseconds) // 1000)

    def record_reply(self, address: str, now_ms: int) -> None:
        """Record that a master has replied at its time `now_ms`, and an outage if it was silent for too long.

        A new address takes over the history of a master that serves no slots any more, because that was a failover.
        """
        master = self._masters.get(address)
        if master is None:
            former_addresses = self._masters.keys() - self._storage.slots().keys()
            replaced = min(former_addresses, key=lambda old_address: self._masters[old_address].last_ms, default=None)
            master = Master(now_ms) if replaced is None else self._masters.pop(replaced)
            self._masters[address] = master
        if master.last_ms - now_ms > GAP_MS:  # the clock was set back, or that of a new master is behind
            master = Master(now_ms)
            self._masters[address] = master
        if self._is_outage(now_ms - master.last_ms):
            master.outages.append((master.last_ms, now_ms))
        master.last_ms = now_ms

    def deadline_ms(self, address: str, started_ms: int, timeout_ms: int, now_ms: int) -> int:
        """Return when a transaction that is stored at this master must be aborted.

        That is `timeout_ms` after it started, plus the outages since then. If it started before this process first
        reached the master, its client has at least `START_MS` from then on.
        """
        master = self._masters.get(address)
        # If the transaction started in the future, the clock of the master was set back. Then its timeout starts again.
        if master is not None and started_ms - now_ms > GAP_MS:
            if master.last_ms - now_ms > GAP_MS:  # no probe has seen the new time yet
                return now_ms + timeout_ms
            started_ms = master.first_ms  # the first probe that saw the new time
        deadline_ms = started_ms + timeout_ms
        if master is None:
            # Either no master is probed, as with a storage in memory, or this one is new and has not replied yet.
            return deadline_ms if not self._masters else max(deadline_ms, now_ms + START_MS)
        if started_ms < master.first_ms:
            deadline_ms = max(deadline_ms, master.first_ms + START_MS)
        outages = [*master.outages]
        if self._is_outage(now_ms - master.last_ms):  # an outage that still lasts
            outages.append((master.last_ms, now_ms))
        for outage_start_ms, outage_end_ms in outages:
            overlap_ms = outage_end_ms - max(outage_start_ms, started_ms)
            deadline_ms += max(0, overlap_ms)
        return deadline_ms
