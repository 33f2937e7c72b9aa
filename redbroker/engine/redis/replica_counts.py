"""The number of replicas of each Redis master: the most ever seen.

Redis can promote any replica of a master, so acks=all waits for all of them. The count only rises. If fewer are
connected later, a replica has stopped or the master was replaced.

    a, replicas b c      d, replica e                   a 2   d 1    (c counts only after its first synchronisation)
    b, replica c         d, replica e    a has stopped  b 2   d 1    (b was a replica of a, so it keeps a's count)

Node ids have the counts, because a replica can become the master. A new replica counts when it is in sync; otherwise,
acks=all would fail while it loads its copy. At the first look at a master, all of its replicas count. A replica that
was removed or moved to another master counts until the process restarts.

A cluster reports all replicas, also those that have stopped. A single master lists only the connected ones. So that a
worker that starts while a replica is down does not treat acks=all like acks=1, Redis stores the most replicas ever seen
(`rb:{meta}:replicas`). Every process raises this number at its start and every `metadata_refresh_ms`. To lower it, run
`DEL rb:{meta}:replicas` and restart the workers. Replicas that do not answer whether they are replicas count only while
they are connected. The setting `replicas` replaces all of this.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.engine.redis.checks import missing_replicas
from redbroker.engine.redis.replica_names import check_replica_names
from redbroker.engine.redis.replicas import replication_clients
from redbroker.engine.scripts import script
from redbroker.engine.slots import SLOTS
from redbroker.engine.stretch import Stretch, unstretched

if TYPE_CHECKING:
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.redis.replicas import Names
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.redis.topology import Master, Topology
    from redbroker.engine.storage import Address
    from redbroker.settings.config import Settings

ALL_SLOTS = ((0, SLOTS - 1),)
WATCH_S = 0.5

log = logging.getLogger(__name__)


class ReplicaCounts:
    """Counts the replicas of each master, and passes the counts to `durability`."""

    def __init__(self, storage: RedisStorage, keys: MetaKeys, settings: Settings, durability: Durability) -> None:
        self._storage = storage
        self._key = keys.replicas
        self._durability = durability
        self._pause_s = settings.metadata_refresh_ms / 1000
        self.stretch: Stretch = unstretched
        self._by_node: dict[str, int] = {}  # by node id of a master or replica: the replicas of its master
        self._recognized: set[Names] = set()  # connected clients that have answered that they are replicas
        self._stored = 0  # the most ever seen, from Redis
        self._counting = settings.replicas is None and not storage.service
        self._settings = settings
        self._missing: dict[Address, tuple[int, int]] = {}

    @property
    def _storing(self) -> bool:
        """Whether Redis stores the count, because the servers report only connected replicas."""
        return self._counting and not (self._storage.cluster and self._storage.lists_unreachable)

    async def start(self) -> None:
        """Count the replicas now and whenever the topology is read again. Log later changes of missing replicas."""
        if self._storage.cluster:
            await check_replica_names(self._storage)
        if self._storing:
            await self._store(loading=True)
        if self._counting:
            self.count(self._storage.topology)
            self._storage.on_refresh(self.count)
        self._missing = self._find_missing(self._storage.topology)  # `inspection.py` reports these
        self._storage.on_refresh(self._log_missing)

    async def run(self) -> None:
        """Count again every `metadata_refresh_ms`. Never returns.

        Only in a Redis Cluster is the pause stretched. Elsewhere, nothing else may show that a master was replaced.
        """
        while True:
            await asyncio.sleep(self._pause_s * (self.stretch() if self._storage.cluster else 1))
            self._storage.refresh_soon()
            try:
                if self._storage.cluster:
                    await check_replica_names(self._storage)
                if self._storing:
                    await self._store(loading=False)
                    self.count(self._storage.topology)
            except KafkaError as error:
                log.debug("The replicas could not be counted: %s", error)

    async def watch(self) -> None:
        """Ask Sentinel while the master lacks replicas, and once more when they are back. Never returns.

        After `SENTINEL FAILOVER`, the old master runs for ten more seconds. A process that only reads gets no error.
        """
        lacked = False
        while True:
            await asyncio.sleep(WATCH_S * self.stretch())
            with contextlib.suppress(KafkaError):
                info = await self._storage.call(self._key, "INFO", "replication")
                lacks = sum(map(bool, replication_clients(info).values())) < self._durability.replicas_max
                if lacks or lacked:
                    self._storage.refresh_soon()
                lacked = lacks

    def count(self, topology: Topology) -> None:
        """Raise the counts to those of a new topology."""
        named = [replica for master in topology.masters for replica in master.named_replicas]
        self._recognized = {each.names for each in named if not each.unverified or each.names in self._recognized}
        least = self._stored
        if not self._by_node:
            least = max(least, self._fewest(topology))
        counts: dict[Master, int] = {}
        for master in topology.masters:
            known = self._by_node.get(master.node_ids[0])
            seen = master.replicas - self._unverified(master)
            if known is not None:
                seen = max(known, seen - master.loading)
            counts[master] = max(seen, least)
        for master, replicas in counts.items():
            if self._durability.waits_for_all and replicas > self._by_node.get(master.node_ids[0], replicas):
                copies = 1 + replicas + self._unverified(master)
                log.warning("%s has a new replica: acks=all now waits for %d copies.", master.address, copies)
            self._by_node.update(dict.fromkeys(master.node_ids, replicas))
        self._durability.set_replicas(
            (master.ranges if topology.cluster else ALL_SLOTS, replicas + self._unverified(master))
            for master, replicas in counts.items()
        )

    def _find_missing(self, topology: Topology) -> dict[Address, tuple[int, int]]:
        """The masters that lack replicas, with the number of connected and of expected replicas."""
        missing = {}
        for master in topology.masters:
            connected = sum(replica.address is not None for replica in master.named_replicas)
            expected = self._durability.replicas(master.ranges[0][0])
            if connected < expected:
                missing[master.address] = connected, expected
        return missing

    def _log_missing(self, topology: Topology) -> None:
        before = self._missing
        self._missing = self._find_missing(topology)
        for address, numbers in self._missing.items():
            if before.get(address) != numbers:
                log.warning(str(missing_replicas(str(address), *numbers, self._settings, cluster=topology.cluster)))
        for master in topology.masters:
            if master.address in before and master.address not in self._missing:
                log.info("%s: all replicas are connected again.", master.address)

    def _unverified(self, master: Master) -> int:
        """The connected clients of a master that have never answered whether they are replicas."""
        return sum(each.unverified and each.names not in self._recognized for each in master.named_replicas)

    def _fewest(self, topology: Topology) -> int:
        """The smallest count of all masters, after lost masters were added as replicas where there are fewest.

        A lost master may return as a replica of any other.
        """
        fewest = sorted(master.replicas - self._unverified(master) for master in topology.masters)
        for _ in topology.dead_masters:
            fewest[0] += 1
            fewest.sort()
        return fewest[0]

    async def _store(self, *, loading: bool) -> None:
        """Raise the count in Redis, and read it. Replicas that load their first copy count only if `loading`."""
        masters = self._storage.topology.masters
        seen = min(
            master.replicas - self._unverified(master) - (0 if loading else master.loading) for master in masters
        )
        self._stored = await self._storage.run(script("store_replica_count"), (self._key,), (max(0, seen),))
