"""Check whether masters list their replicas under the addresses that the cluster reports.

acks=all recognises replicas by these addresses. They differ behind NAT, and if a replica announces another address to
its master. Then acks=all counts all clients that replicate, as WAIT does.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from redbroker.engine.redis.discovery import is_connected_replica
from redbroker.engine.redis.replicas import Replica, replication_clients

if TYPE_CHECKING:
    from redbroker.engine.redis.storage import RedisStorage


async def check_replica_names(storage: RedisStorage) -> None:
    """Let acks=all count all clients if a connected replica is listed under another address."""
    if storage.unnamed_reason or not (unlisted := await _unlisted(storage)):
        return
    replicas = list(unlisted)
    access = storage.target.access
    connected = await asyncio.gather(*(is_connected_replica(each.address, access) for each in replicas))
    renamed = {replica for replica, is_connected in zip(replicas, connected, strict=True) if is_connected}
    if found := renamed & await _unlisted(storage):  # not those that have connected meanwhile
        address = next(iter(found)).address
        storage.count_connections(f"the replica {address} is connected to its master under another address")


async def _unlisted(storage: RedisStorage) -> set[Replica]:
    """The replicas that a master does not list, if it lists unknown clients instead."""
    calls = storage.each_master("INFO", "replication", fail_fast=True)
    replies = dict(zip(calls, await asyncio.gather(*calls.values(), return_exceptions=True), strict=True))
    found: set[Replica] = set()
    for master in storage.topology.masters:
        reply = replies.get(str(master.address))
        listed = replication_clients(reply).keys() if isinstance(reply, bytes) else set()
        unlisted = {each for each in master.named_replicas if not listed & set(each.names)}
        if len(listed) > len(master.named_replicas) - len(unlisted):
            found |= unlisted
    return found
