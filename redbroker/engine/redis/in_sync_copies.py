"""With voters, the number of copies comes from their state (see `docs/guides/quorum.md`). `replica_counts.py` is for
all others.

It is only for messages, metrics and the check before an append. The copy list on each master decides which copies must
have a write. What the voters have changed is logged here, too.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from typing import TYPE_CHECKING

from redbroker.machines.quorum.state import ALL_SLOTS, EVENTS_MAX, Event

if TYPE_CHECKING:
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.redis.topology import Topology
    from redbroker.settings.config import Settings

STOPPED_S = 4.0
"""Usually the voters remove a missing copy earlier, and writes continue."""

log = logging.getLogger(__name__)


class InSyncCopies:
    """Passes the number of copies to `durability`."""

    def __init__(self, storage: RedisStorage, settings: Settings, durability: Durability) -> None:
        self._storage = storage
        self._durability = durability
        self._pause_s = settings.metadata_refresh_ms / 1000
        quorum = storage.topology.quorum
        self._logged: deque[Event] = deque(quorum.events if quorum else (), maxlen=2 * EVENTS_MAX)
        self._stopped = False
        self._missing_since_s: float | None = None
        storage.on_refresh(self.use)
        self.use(storage.topology)

    def use(self, topology: Topology) -> None:
        """Use the state of a new topology."""
        if topology.quorum is None:
            return
        for event in topology.quorum.events:
            if event not in self._logged:  # an older state may come back once
                self._logged.append(event)
                log.info("Voters: %s.", event.text)
        self._durability.use_in_sync_copies(topology.quorum.copies_min)
        self._durability.set_replicas(
            (master.ranges if topology.cluster else ALL_SLOTS, master.replicas) for master in topology.masters
        )

    async def run(self) -> None:
        """Read the state again every `metadata_refresh_ms`. Never returns."""
        while True:
            await asyncio.sleep(self._pause_s)
            self._storage.refresh_soon()
            missing = await self._missing()
            if missing is not None:
                self._log_missing(missing)

    def _log_missing(self, missing: set[str]) -> None:
        """Log once that writes stop, and once that they continue."""
        now = asyncio.get_running_loop().time()
        if not missing:
            self._missing_since_s = None
            if self._stopped:
                log.info("Writes with acks=all continue.")
                self._stopped = False
        elif self._missing_since_s is None:
            self._missing_since_s = now
        elif not self._stopped and now - self._missing_since_s > STOPPED_S:
            log.warning(
                "Writes with acks=all have stopped: they need %s. fix: start the copies that `redbroker cluster status`"
                " reports as missing",
                " and ".join(sorted(missing)),
            )
            self._stopped = True

    async def _missing(self) -> set[str] | None:
        """The copies that are in sync and not connected; None if a master does not respond.

        Voters remove such a copy, unless too few would remain.
        """
        quorum = self._storage.topology.quorum
        calls = self._storage.each_master("ROLE")
        missing: set[str] = set()
        for master, role in zip(calls, await asyncio.gather(*calls.values(), return_exceptions=True), strict=True):
            if quorum is None or isinstance(role, BaseException) or role[0] != b"master":
                return None
            connected = {f"{host.decode()}:{port.decode()}" for host, port, _ in role[2]}
            for shard in quorum.shards:
                if master in shard.in_sync:
                    missing |= shard.in_sync.keys() - connected - {master}
        return missing
