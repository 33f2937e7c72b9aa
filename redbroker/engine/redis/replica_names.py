"""Check whether masters list their replicas under the addresses that the cluster reports.

acks=all recognises replicas by these addresses. They differ behind NAT, and if a replica announces another address to
its master. Then acks=all counts all clients that replicate, as WAIT does.
"""

import asyncio
from typing import TYPE_CHECKING

from redbroker.engine.redis.discovery import is_connected_replica
from redbroker.engine.redis.replicas import Replica, parse_replication_clients

if TYPE_CHECKING:
    from redbroker.engine.redis.storage import RedisStorage


async def check_replica_names(storage: RedisStorage) -> None:
    """Check that masters list their replicas under the addresses that the cluster reports for them.

    acks=all recognizes replicas by these addresses, which can differ behind NAT. If a replica says that it is
    connected, but its master does not list it, acks=all counts every replication client as a replica from now on.
    """
    if storage.masters.unnamed_reason:  # every client counts already
        return
    unlisted = list(await _find_unlisted_replicas(storage))
    if not unlisted:
        return
    access = storage.target.access
    connected = await asyncio.gather(*(is_connected_replica(replica.address, access) for replica in unlisted))
    renamed = {replica for replica, is_connected in zip(unlisted, connected, strict=True) if is_connected}
    still_unlisted = await _find_unlisted_replicas(storage)  # without those that have connected meanwhile
    if misnamed := renamed & still_unlisted:
        address = next(iter(misnamed)).address
        storage.masters.count_all_clients(f"the replica {address} is connected to its master under another address")


async def _find_unlisted_replicas(storage: RedisStorage) -> set[Replica]:
    """Return the replicas that their master does not list in INFO, but only if it lists unknown clients instead."""
    calls = storage.each_master("INFO", "replication", fail_fast=True)
    replies = await asyncio.gather(*calls.values(), return_exceptions=True)
    reply_by_master = dict(zip(calls, replies, strict=True))
    all_unlisted: set[Replica] = set()
    for master in storage.topology.masters:
        reply = reply_by_master.get(str(master.address))
        client_names = set(parse_replication_clients(reply)) if isinstance(reply, bytes) else set()
        unlisted = {replica for replica in master.named_replicas if client_names.isdisjoint(replica.names)}
        listed_replica_count = len(master.named_replicas) - len(unlisted)
        if len(client_names) > listed_replica_count:
            all_unlisted |= unlisted
    return all_unlisted
