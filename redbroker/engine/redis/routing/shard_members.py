"""Which servers of a Redis Cluster have the data of each master, or may return and claim to have it.

The cluster is believed. A replica counts from its first copy until it serves another master, or the cluster has
forgotten it. One that has crashed or is cut off still counts, because it can return and be promoted.

    a, replicas b c      d, replica e                         a 2   d 1
    b, replica c         d, replica e       a has crashed     b 2   d 1
    b                    d, replicas e c    c has moved       b 1   d 2
    b                    d, replicas e c    a is forgotten    b 0   d 2

Redis 7.0 does not report to which shard a replaced master belongs, or a replica that still follows that one. So this is
remembered.
"""

from __future__ import annotations

from typing import NamedTuple

from redbroker.engine.redis.topology import Master, Topology


class Shard(NamedTuple):
    """A master and the replicas that count, by node id."""

    members: frozenset[str]
    masters: frozenset[str]
    """The members that have been its master. A server that is behind can still report each of them as one."""


class ShardMembers:
    """Follows the members of each shard through the topologies of a Redis Cluster."""

    def __init__(self) -> None:
        self._shard_by_node: dict[str, Shard] = {}
        self._dead_at_start: frozenset[str] = frozenset()  # replaced masters whose shards this process never saw

    def update(self, topology: Topology) -> None:
        """Add the replicas that have their first copy, and remove those that have moved or were forgotten."""
        if not self._shard_by_node:
            self._dead_at_start = frozenset(topology.dead_masters)
        shard_by_node = {} if topology.lists_all_nodes else dict(self._shard_by_node)
        for master in topology.masters:
            shard = self._build_shard(master, topology)
            shard_by_node.update(dict.fromkeys((*master.node_ids, *shard.members), shard))
        self._shard_by_node = shard_by_node
        self._dead_at_start = self._dead_at_start.difference(shard_by_node)
        if topology.lists_all_nodes:
            self._dead_at_start &= frozenset().union(*topology.empty_shards)

    def count_replicas(self, topology: Topology) -> dict[Master, int]:
        """Return the number of replicas of each master in the topology of the last `update`."""
        counts = {master: len(self._shard_by_node[master.node_ids[0]].members) - 1 for master in topology.masters}
        # A dead master may return as a replica of any other. So each is added where there are the fewest.
        counts_after_return = sorted(counts.values())
        for _ in self._dead_at_start:
            counts_after_return[0] += 1
            counts_after_return.sort()
        return {master: max(count, counts_after_return[0]) for master, count in counts.items()}

    def _build_shard(self, master: Master, topology: Topology) -> Shard:
        master_id = master.node_ids[0]
        listed = frozenset(master.node_ids)
        before = self._shard_by_node.get(master_id)
        if before is None:  # a replica that loads may have had the data before
            return Shard(members=listed, masters=frozenset({master_id}))
        without_first_copy = master.loading_ids - before.members - self._dead_at_start
        missing = before.members - listed
        if topology.lists_all_nodes:
            missing &= _find_displaced(topology, before.masters)
        members = (listed - without_first_copy) | missing
        return Shard(members, masters=(before.masters & members) | {master_id})


def _find_displaced(topology: Topology, former_masters: frozenset[str]) -> set[str]:
    """Return the nodes that the cluster knows, and that a failover may have left outside of their shard."""
    displaced = {*topology.dead_masters, *topology.nodes_without_shard}
    for node_ids in topology.empty_shards:
        if not node_ids.isdisjoint(former_masters):
            displaced |= node_ids
    return displaced
