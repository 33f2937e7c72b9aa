"""Finds out whether the new replicas in a Redis Cluster have their first copy of the data. Only then do they count.

The cluster calls a replica "loading" only while its offset is 0. But a server that had other data before keeps its old
offset, for example a master that has given away its last slot. So the master of each new replica is asked.
"""

import asyncio
from dataclasses import replace

from redbroker.base.errors import KafkaError
from redbroker.engine.redis.queries import ask
from redbroker.engine.redis.replicas import parse_replication_clients
from redbroker.engine.redis.target import Access
from redbroker.engine.redis.topology import Master, Topology

TIMEOUT_S = 1.0


def find_new_replicas(topology: Topology, known: Topology) -> set[str]:
    """Return the ids of the replicas that seem to have their data, but did not have it in the `known` topology.

    All replicas of a new master count at once, and so does one that has failed. These are left out.
    """
    known_master_by_node = {node_id: master for master in known.masters for node_id in master.node_ids}
    new_ids = set()
    for master in topology.masters:
        known_master = known_master_by_node.get(master.node_ids[0])
        if known_master is None:
            continue
        loading_ids = known_master.loading_ids
        for node_id, replica in master.replicas_by_id.items():
            had_data = node_id in known_master.node_ids and node_id not in loading_ids
            if not (had_data or replica.loading or replica.has_failed):
                new_ids.add(node_id)
    return new_ids


async def mark_loading_replicas(topology: Topology, known: Topology, access: Access) -> Topology:
    """Return the topology with each new replica marked as loading that has acknowledged nothing to its master."""
    new_ids = find_new_replicas(topology, known)
    if not new_ids:
        return topology
    masters = await asyncio.gather(*(_ask_master(master, new_ids, access) for master in topology.masters))
    return replace(topology, masters=tuple(masters))


async def _ask_master(master: Master, new_ids: set[str], access: Access) -> Master:
    """Ask a master which of its new replicas have acknowledged nothing yet, and return it with these as loading.

    acks=all does not wait for a loading replica. In doubt none is marked: waiting costs time, but no records.
    """
    if new_ids.isdisjoint(master.node_ids):
        return master
    try:
        (info,) = await ask(master.address, access, ("INFO", "replication"), timeout_s=TIMEOUT_S)
    except OSError, KafkaError:
        return master
    synced_names = {name for name, offset in parse_replication_clients(info).items() if offset}
    loading_ids = set()
    for node_id, replica in master.replicas_by_id.items():
        if node_id in new_ids and synced_names.isdisjoint(replica.names):
            loading_ids.add(node_id)
    # If more clients are synced than that leaves, a replica that seems to load may only have another name (NAT).
    if len(synced_names) > master.replicas - len(loading_ids):
        return master
    replicas = tuple(
        replica._replace(loading=True) if node_id in loading_ids else replica
        for node_id, replica in master.replicas_by_id.items()
    )
    return replace(master, named_replicas=replicas, loading=master.loading + len(loading_ids))
