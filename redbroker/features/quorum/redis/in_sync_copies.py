"""With voters, the number of copies comes from their state (see `docs/guides/quorum.md`). `replica_counts.py` is for
all others.

It is only for messages, metrics and the check before an append. The copy list on each master decides which copies must
have a write. What the voters have changed is logged here, too.
"""

import asyncio
import logging
from collections import deque
from typing import TYPE_CHECKING

from redbroker.base.periodic import repeat
from redbroker.features.quorum.redis.discovery import as_full_state
from redbroker.features.quorum.rules.state import ALL_SLOTS, EVENTS_MAX, Event

if TYPE_CHECKING:
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.redis.topology import Topology
    from redbroker.settings.config import Settings

STOPPED_S = 4.0
"""Usually the voters remove a missing copy earlier, and writes continue."""

log = logging.getLogger(__name__)


class InSyncCopies:
    """Follows the state of the voters, and passes the number of copies of each shard to `durability`.

    It also logs what the voters have changed, and when writes stop because copies are missing.
    """

    def __init__(self, storage: RedisStorage, settings: Settings, durability: Durability) -> None:
        self._storage = storage
        self._durability = durability
        self._interval_s = settings.metadata_refresh_ms / 1000
        quorum = storage.topology.quorum
        self._logged_events: deque[Event] = deque(as_full_state(quorum).events if quorum else (), maxlen=2 * EVENTS_MAX)
        self._writes_stopped = False
        self._missing_since_s: float | None = None
        storage.masters.on_refresh(self.use_topology)
        self.use_topology(storage.topology)

    def use_topology(self, topology: Topology) -> None:
        """Pass the numbers of copies in a new topology to `durability`, and log the voters' new events."""
        if topology.quorum is None:
            return
        state = as_full_state(topology.quorum)
        for event in state.events:
            if event not in self._logged_events:  # the same events are listed again in later states
                self._logged_events.append(event)
                log.info("Voters: %s.", event.text)
        self._durability.use_in_sync_copies(state.copies_min)
        self._durability.set_replicas(
            (master.ranges if topology.cluster else ALL_SLOTS, master.replicas) for master in topology.masters
        )

    async def run(self) -> None:
        """Read the voters' state again every `metadata_refresh_ms`, and log if writes stop. Never returns."""
        await repeat("The check of the copies", self._poll, self._interval_s)

    async def _poll(self) -> None:
        if self._storage.idleness.is_idle:
            await self._storage.topology_check.poll()
            return
        _, missing = await asyncio.gather(self._storage.topology_check.poll(), self._find_missing())
        if missing is not None:
            self._log_missing(missing)

    def _log_missing(self, missing: set[str]) -> None:
        """Log once that writes have stopped if copies are missing for `STOPPED_S`, and once when they continue."""
        now = asyncio.get_running_loop().time()
        if not missing:
            self._missing_since_s = None
            if self._writes_stopped:
                log.info("Writes with acks=all continue.")
                self._writes_stopped = False
        elif self._missing_since_s is None:
            self._missing_since_s = now
        elif not self._writes_stopped and now - self._missing_since_s > STOPPED_S:
            log.warning(
                "Writes with acks=all have stopped: they need %s. fix: start the copies that `redbroker cluster status`"
                " reports as missing",
                " and ".join(sorted(missing)),
            )
            self._writes_stopped = True

    async def _find_missing(self) -> set[str] | None:
        """Return the addresses of the copies that count as in sync, but are not connected to their master.

        Return None if that is unknown, because a master has not replied to ROLE or is no longer a master. The voters
        remove a missing copy from those in sync, unless too few would remain.
        """
        quorum = self._storage.topology.quorum
        calls = self._storage.each_master("ROLE")
        missing: set[str] = set()
        roles = await asyncio.gather(*calls.values(), return_exceptions=True)
        for master, role in zip(calls, roles, strict=True):
            if quorum is None or isinstance(role, BaseException) or role[0] != b"master":
                return None
            clients = role[2]  # a master replies [role, offset, replication clients]
            connected = {f"{host.decode()}:{port.decode()}" for host, port, _ in clients}
            for shard in quorum.shards:
                if master in shard.in_sync:
                    missing |= set(shard.in_sync) - connected - {master}
        return missing
