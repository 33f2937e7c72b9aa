"""Which servers of a Redis Cluster have the data of each master, or may return and claim to have it.

The cluster is believed. A replica counts from its first copy until it serves another master, or the cluster has
forgotten it. One that has crashed or is cut off still counts, because it can return and be promoted.

    a, replicas b c      d, replica e                         a 2   d 1
    b, replica c         d, replica e       a has crashed     b 2   d 1
    b                    d, replicas e c    c has moved       b 1   d 2
    b                    d, replicas e c    a is forgotten    b 0   d 2

Any server can report a new replica, but only its own master is believed that one has left. Another server may never
have known it, for example if it has joined after the replica has crashed.

Redis 7.0 does not report to which shard a replaced master belongs, or a replica that still follows that one. So this is
remembered.
"""

from collections.abc import Mapping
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

    def add_listed(self, topology: Topology) -> None:
        """Add the masters of a topology, and their replicas that have their first copy."""
        if not self._shard_by_node:
            self._dead_at_start = frozenset(topology.dead_masters)
        shards = {master: self._extend_shard(master) for master in topology.masters}
        for master, shard in shards.items():
            self._shard_by_node.update(dict.fromkeys(master.node_ids, shard))
        self._dead_at_start = self._dead_at_start.difference(self._shard_by_node)

    def find_masters_to_ask(self, topology: Topology) -> list[Master]:
        """Return the masters that seem to have lost a member. `remove_departed` needs their own topologies."""
        if self._find_forgotten_masters(topology):
            return list(topology.masters)
        return [master for master in topology.masters if self._find_departed(master, topology)]

    def remove_departed(self, own_topologies: Mapping[str, Topology]) -> None:
        """Remove the members that have left, by what each master reports itself. The keys are node ids.

        Also forget the masters that were dead when this process started, and that none of these topologies lists any
        more.
        """
        for master_id, topology in own_topologies.items():
            for master in topology.masters:
                if master.node_ids[0] == master_id and (departed := self._find_departed(master, topology)):
                    shard = self._shard_by_node[master_id]
                    self._shard_by_node[master_id] = Shard(shard.members - departed, shard.masters - departed)
        forgotten = [self._find_forgotten_masters(topology) for topology in own_topologies.values()]
        if forgotten:
            self._dead_at_start -= frozenset.intersection(*forgotten)

    def are_all_listed(self, master: Master) -> bool:
        """Return whether a master of the last `add_listed` has no members but those in that topology."""
        return self._shard_by_node[master.node_ids[0]].members.issubset(master.node_ids)

    def count_replicas(self, topology: Topology) -> dict[Master, int]:
        """Return the number of replicas of each master in the topology of the last `add_listed`.

        Unreachable replicas count, too. Masters that were dead already when this process started (`_dead_at_start`)
        belong to unknown shards. They are spread over the smallest shards, and each master counts at least as many
        replicas as the smallest shard would have then.
        """
        counts = {master: len(self._shard_by_node[master.node_ids[0]].members) - 1 for master in topology.masters}
        # A dead master may return as a replica of any other. So each is added where there are the fewest.
        counts_after_return = sorted(counts.values())
        for _ in self._dead_at_start:
            counts_after_return[0] += 1
            counts_after_return.sort()
        return {master: max(count, counts_after_return[0]) for master, count in counts.items()}

    def _extend_shard(self, master: Master) -> Shard:
        """Return the known members of a master's shard, plus those that a new topology lists for it.

        A new replica joins only when it has loaded its first copy, because acks=all would fail until then. It joins at
        once if the shard is seen for the first time, or if it is a former master that was dead when this process
        started.
        """
        master_id = master.node_ids[0]
        listed = frozenset(master.node_ids)
        before = self._shard_by_node.get(master_id)
        if before is None:  # a replica that loads may have had the data before
            return Shard(members=listed, masters=frozenset({master_id}))
        without_first_copy = master.loading_ids - self._dead_at_start
        return Shard(members=before.members | (listed - without_first_copy), masters=before.masters | {master_id})

    def _find_departed(self, master: Master, topology: Topology) -> frozenset[str]:
        """Return the members of a master's shard that a topology has with another master, or not at all.

        A failover can leave a member outside of its shard, as a dead or empty master or as the replica of one. Such a
        member can return, so it has not departed. Nothing is returned if the topology may be incomplete.
        """
        shard = self._shard_by_node.get(master.node_ids[0])
        if shard is None or not topology.lists_all_nodes:
            return frozenset()
        displaced = {*topology.dead_masters, *topology.nodes_without_shard}  # by a failover
        for node_ids in topology.empty_shards:
            if not node_ids.isdisjoint(shard.masters):
                displaced |= node_ids
        return shard.members.difference(master.node_ids, displaced)

    def _find_forgotten_masters(self, topology: Topology) -> frozenset[str]:
        """Return the masters that were dead at the start, and that a topology does not have any more."""
        if not topology.lists_all_nodes:
            return frozenset()
        return self._dead_at_start.difference(*topology.empty_shards, *(master.node_ids for master in topology.masters))
