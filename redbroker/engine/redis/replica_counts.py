"""The number of replicas of each Redis master, including those that are missing.

Redis can promote any replica of a master, so acks=all waits for all of them. A new replica counts when it is in sync;
otherwise, acks=all would fail while it loads its copy. At the first look at a master, all of its replicas count.

A Redis Cluster reports all replicas, also those that have stopped, so it is believed (`routing/shard_members.py`).

A single master lists only the connected ones, and a removed replica looks like one that has stopped. So there
the count is the most ever seen. Redis stores it (`rb:{meta}:replicas`), so that a worker that starts while a replica is
down does not treat acks=all like acks=1. Every process raises it at its start and every `metadata_refresh_ms`. To lower
it, run `DEL rb:{meta}:replicas` and restart all workers and apps. Replicas that do not answer whether they are replicas
count only while they are connected.

The setting `replicas` replaces all of this.
"""

import asyncio
import logging
from typing import TYPE_CHECKING

from redbroker.base.periodic import repeat
from redbroker.engine.metadata.durability import format_count_range
from redbroker.engine.poll_interval import IntervalMultiplier, get_default_multiplier
from redbroker.engine.redis.checks import describe_missing_replicas
from redbroker.engine.redis.replica_names import check_replica_names
from redbroker.engine.redis.replicas import parse_replication_clients
from redbroker.engine.scripts import script
from redbroker.engine.slots import SLOTS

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
SETTLING_POLLS = 2
"""The servers of a cluster disagree for some seconds after each change. So a missing replica is logged this late."""

log = logging.getLogger(__name__)


class ReplicaCounts:
    """Counts the replicas of each master, and passes the counts to `durability`."""

    def __init__(self, storage: RedisStorage, keys: MetaKeys, settings: Settings, durability: Durability) -> None:
        self._storage = storage
        self._key = keys.replicas
        self._durability = durability
        self._interval_s = settings.metadata_refresh_ms / 1000
        self.interval_multiplier: IntervalMultiplier = get_default_multiplier
        self._count_by_node: dict[str, int] = {}  # by node id of a master or replica: the replicas of its master
        self._recognized: set[Names] = set()  # connected clients that have answered that they are replicas
        self._stored_count = 0  # the most ever seen, from Redis
        self._is_counting = settings.replicas is None and not storage.service
        self._settings = settings
        self._lacked_replicas = False
        self._missing: dict[Address, tuple[int, int]] = {}
        self._changed_since_s: dict[Address, float] = {}

    @property
    def _is_storing(self) -> bool:
        """Whether the highest replica count is stored in Redis.

        That is needed if the servers report only connected replicas. Otherwise a process that starts while a replica is
        down would not know that acks=all must wait for it.
        """
        return self._is_counting and not (self._storage.cluster and self._storage.lists_unreachable)

    async def start(self) -> None:
        """Count the replicas now and whenever the topology is read again. Log later changes of missing replicas.

        Nothing is counted if the setting `replicas` has the number, or on a managed service. The count is stored in
        Redis if the servers report only connected replicas: a process that starts later must know of those that are
        down.
        """
        if self._storage.cluster:
            await check_replica_names(self._storage)
        if self._is_storing:
            await self._store_count(include_loading=True)
        if self._is_counting:
            self.count(self._storage.topology)
            self._storage.masters.on_refresh(self.count)
        # These are not logged: `inspection.py` reports them at the start.
        self._missing = self._find_missing(self._storage.topology)
        self._storage.masters.on_refresh(self._log_missing)

    async def run(self) -> None:
        """Count the replicas again every `metadata_refresh_ms`. Never returns.

        In a Redis Cluster the interval grows with the number of workers, to limit the load. Without a cluster it stays
        short, because this refresh may be the only way to notice that a master was replaced.
        """
        await repeat("The count of the replicas", self._poll, self._compute_interval_s)

    def _compute_interval_s(self) -> float:
        multiplier = self.interval_multiplier() if self._storage.cluster else 1
        return self._interval_s * multiplier

    async def _poll(self) -> None:
        """Bring the topology up to date, and exchange the highest replica count with Redis unless the process is idle.

        After a full discovery of a cluster, also check that its masters list their replicas under the known addresses.
        """
        storage = self._storage
        # A missing replica may have been promoted. An idle process asks only the old master, and would not notice.
        if self._missing and not storage.lists_unreachable:
            storage.idleness.wake_soon()
        has_discovered = await storage.topology_check.poll()
        if has_discovered and storage.cluster:
            await check_replica_names(storage)
        if not storage.idleness.is_idle:
            await self.share_count()

    async def share_count(self) -> None:
        """Raise the stored count to that of this process, and the other way round, if Redis stores one."""
        if self._is_storing:
            await self._store_count(include_loading=False, fail_fast=True)  # a write may wait for this
            self.count(self._storage.topology)

    async def watch(self) -> None:
        """Refresh the topology from Sentinel while the master lacks replicas, and once more after that. Never returns.

        Missing replicas can be the sign of a failover. After `SENTINEL FAILOVER`, the old master keeps running for ten
        more seconds, and a process that only reads from it gets no error that would show the change.
        """
        await repeat("The check for a failover", self._look_for_failover, lambda: WATCH_S * self.interval_multiplier())

    async def _look_for_failover(self) -> None:
        """Read the topology again if the master lacks replicas, or did at the last call: one may have been promoted."""
        if self._storage.idleness.is_idle:
            return
        info = await self._storage.call(self._key, "INFO", "replication")
        # A replica that still loads its first copy has the offset 0.
        synced_count = sum(1 for offset in parse_replication_clients(info).values() if offset)
        lacks_replicas = synced_count < self._durability.replicas_max
        if lacks_replicas or self._lacked_replicas:
            self._storage.masters.refresh_soon()
        self._lacked_replicas = lacks_replicas

    def count(self, topology: Topology) -> None:
        """Count the replicas of each master in a new topology, and pass the counts to `durability`.

        Unverified replicas are replication clients that this process cannot reach to ask what they are. They are added
        to the count only while they are connected. A Redis Cluster that also lists unreachable replicas is believed, so
        its counts can fall. Elsewhere a removed replica looks like one that is down, so the highest count that any
        process has seen applies.
        """
        self._update_recognized(topology)
        believes_cluster = topology.cluster and topology.lists_unreachable
        if believes_cluster:
            counts = self._storage.masters.shard_members.count_replicas(topology)
            # With these, a write stops waiting for a replica that has left for good.
            self._storage.masters.replica_counts = {master.address: count for master, count in counts.items()}
        else:
            counts = {master: max(self._count_replicas(master), self._stored_count) for master in topology.masters}
            self._storage.masters.replica_counts = {}
        counts_by_ranges = []
        for master, replica_count in counts.items():
            # Only outside of a cluster does a new replica need care: its count stays when it is removed.
            self._log_change(master, replica_count, logging.INFO if believes_cluster else logging.WARNING)
            self._count_by_node.update(dict.fromkeys(master.node_ids, replica_count))
            ranges = master.ranges if topology.cluster else ALL_SLOTS
            counts_by_ranges.append((ranges, replica_count + self._count_unverified(master)))
        self._durability.set_replicas(counts_by_ranges)
        self._durability.source = self._storage.source

    def _log_change(self, master: Master, replica_count: int, level: int) -> None:
        """Log that acks=all waits for another number of copies at a master, if it does."""
        previous_count = self._count_by_node.get(master.node_ids[0], replica_count)
        if replica_count == previous_count or not self._durability.waits_for_all:
            return
        change = "a new replica" if replica_count > previous_count else "fewer replicas"
        copy_count = 1 + replica_count + self._count_unverified(master)
        copies = format_count_range(copy_count, copy_count, "copy", "copies")
        log.log(level, "%s has %s: acks=all now waits for %s.", master.address, change, copies)

    def _update_recognized(self, topology: Topology) -> None:
        """Remember which of the listed replicas have confirmed that they are replicas, now or earlier."""
        recognized = set()
        for master in topology.masters:
            for replica in master.named_replicas:
                if not replica.unverified or replica.names in self._recognized:
                    recognized.add(replica.names)
        self._recognized = recognized

    def _count_replicas(self, master: Master) -> int:
        """Return the highest number of confirmed replicas that a master has had, now or earlier.

        When a master is seen for the first time, all its confirmed replicas count. Later, a new replica counts only
        after it has loaded its first copy of the data, because acks=all would fail until then.
        """
        verified_count = master.replicas - self._count_unverified(master)
        previous_count = self._count_by_node.get(master.node_ids[0])
        if previous_count is None:
            return verified_count
        return max(previous_count, verified_count - master.loading)

    def _find_missing(self, topology: Topology) -> dict[Address, tuple[int, int]]:
        """Return the masters that lack replicas, each with its numbers of connected and of expected replicas."""
        missing = {}
        for master in topology.masters:
            connected = sum(replica.address is not None for replica in master.named_replicas)
            first_slot, _ = master.ranges[0]
            expected = self._durability.replicas(first_slot)
            if connected < expected:
                missing[master.address] = connected, expected
        return missing

    def _log_missing(self, topology: Topology) -> None:
        """Log each master whose number of missing replicas has changed. In a cluster, the change must have lasted.

        The servers of a cluster disagree for some seconds after a change. `_missing` has the numbers of connected and
        expected replicas that were last reported, and `_changed_since_s` the time since when the present ones differ.
        """
        missing = self._find_missing(topology)
        now_s = asyncio.get_running_loop().time()
        delay_s = SETTLING_POLLS * self._interval_s if topology.cluster and topology.lists_unreachable else 0.0
        addresses = {master.address for master in topology.masters}
        self._missing = {address: counts for address, counts in self._missing.items() if address in addresses}
        changed = [address for address in addresses if missing.get(address) != self._missing.get(address)]
        self._changed_since_s = {address: self._changed_since_s.get(address, now_s) for address in changed}
        for master in topology.masters:
            since_s = self._changed_since_s.get(master.address)
            if since_s is not None and now_s - since_s >= delay_s:
                self._accept_change(master, missing.get(master.address))

    def _accept_change(self, master: Master, counts: tuple[int, int] | None) -> None:
        """Log and remember a master's numbers of connected and expected replicas. They are None if none is missing."""
        address = master.address
        del self._changed_since_s[address]
        if counts is None:
            _, expected_before = self._missing.pop(address)
            if master.replicas >= expected_before:  # otherwise the missing ones were removed
                log.info("%s: all replicas are connected again.", address)
            return
        self._missing[address] = counts
        finding = describe_missing_replicas(str(address), *counts, self._settings, cluster=not self._is_storing)
        log.warning(str(finding))

    def _count_unverified(self, master: Master) -> int:
        """Return how many connected clients of a master have never confirmed that they are replicas."""
        return sum(replica.unverified and replica.names not in self._recognized for replica in master.named_replicas)

    async def _store_count(self, *, include_loading: bool, fail_fast: bool = False) -> None:
        """Raise the count in Redis to that of the master with the fewest replicas, and keep the stored result.

        `include_loading`: whether replicas count that still load their first copy. A process that starts while a
        replica is down learns from the stored count that acks=all must wait for it.
        """
        counts = []
        for master in self._storage.topology.masters:
            replica_count = master.replicas - self._count_unverified(master)
            if not include_loading:
                replica_count -= master.loading
            counts.append(replica_count)
        smallest_count = max(0, min(counts))
        self._stored_count = await self._storage.run(
            script("store_replica_count"), (self._key,), (smallest_count,), fail_fast=fail_fast
        )
