"""Keeps the topology up to date without new connections, as long as nothing has happened.

A failover promotes a replica, which then leaves its master. So there was none while each master is still a master, with
its replication id and exactly its known replicas. Any other reply, or none, starts a full discovery (`discovery.py`).

Two set-ups need a new connection for each poll, unless the process is idle:

    one address   a proxy or a DNS name can lead to another server, while open connections still lead to the old one
    voters        only they know their state, and their port keeps too few connections for all processes
"""

import asyncio
import random
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.engine.redis.discovery import CLUSTER_COMMANDS, needs_node_list, parse_cluster_topology
from redbroker.engine.redis.queries import ask
from redbroker.engine.redis.replicas import parse_following_clients
from redbroker.engine.redis.routing.new_replicas import find_new_replicas
from redbroker.engine.storage import parse_info

if TYPE_CHECKING:
    from redbroker.engine.redis.routing.masters import Masters
    from redbroker.engine.redis.target import Access
    from redbroker.engine.redis.topology import Master, Topology
    from redbroker.engine.storage import Address, Storage
    from redbroker.settings.config import Settings

IDLE_POLL_SHARE = 0.75
"""An idle process polls after this part of `Masters.silence_max_s`, so that the poll saves the PING."""


class TopologyCheck:
    """Compares the known topology with what the masters reply."""

    def __init__(self, storage: Storage, masters: Masters, access: Access, settings: Settings) -> None:
        self._storage = storage
        self._masters = masters
        self._access = access
        self._settings = settings
        self._idleness = storage.idleness
        self._loop = asyncio.get_running_loop()
        self._checked_s = self._loop.time()
        self._replication_ids: dict[Address, str] = {}  # at the last check

    async def poll(self) -> bool:
        """Bring the topology up to date, and return whether that took a full discovery. Call it regularly.

        A full discovery asks several servers over new connections. An idle process only checks its masters over the
        open ones, rarely, and starts a discovery in the background if they have changed. With a single address or
        voters, any other process always needs a discovery: its open connections may still lead to a replaced master.
        """
        topology = self._masters.topology
        if self._idleness.is_idle:
            is_due = self._loop.time() - self._checked_s >= IDLE_POLL_SHARE * self._masters.silence_max_s
            if is_due and not await self._are_masters_unchanged(topology, reconnect=False):
                self._masters.refresh_soon()
            return False
        if topology.follows_address or topology.quorum is not None:
            await self._masters.refresh()
            return True
        if await self.check():
            return True
        self._masters.apply(self._masters.topology)  # also an unchanged one lets replicas count as in sync again
        return False

    async def check(self) -> bool:
        """Bring the topology up to date now, and return whether that took a full discovery.

        If the masters and their replicas are unchanged, the slots that one master reports are used. Anything else needs
        a full discovery, which asks several servers over new connections.
        """
        known = self._masters.topology
        is_unchanged, reported = await asyncio.gather(
            self._are_masters_unchanged(known, reconnect=known.follows_address), self._read_slots(known)
        )
        if not is_unchanged or reported is None or self._needs_discovery(reported, known):
            self._idleness.wake_soon()  # after a sign of trouble, an idle process works at its normal pace again
            await self._masters.refresh()
            return True
        if reported != known and self._masters.topology is known:  # otherwise a discovery has been faster
            self._masters.apply(reported)
        return False

    def _needs_discovery(self, reported: Topology, known: Topology) -> bool:
        """Return whether one server reports a change that others must confirm: of masters, or of their replicas."""
        if reported.epoch != known.epoch or find_new_replicas(reported, known):
            return True
        return bool(self._masters.shard_members.find_masters_to_ask(reported))

    async def _are_masters_unchanged(self, topology: Topology, *, reconnect: bool) -> bool:
        """Ask all masters, and return whether each reply fits the topology and the reply before it.

        Each must still be a master, with the same replication id and exactly its known replicas. Then there was no
        failover. With `reconnect`, the only master is asked over a new connection, because its address may lead to
        another server now.
        """
        self._checked_s = self._loop.time()
        replies = await self._read_replication(topology, reconnect=reconnect)
        earlier_ids = self._replication_ids
        self._replication_ids = {}
        is_unchanged = len(replies) == len(topology.masters)
        for master in topology.masters:
            reply = replies.get(str(master.address), b"")
            info = parse_info(reply)
            replication_id = info.get("master_replid", "")
            self._replication_ids[master.address] = replication_id
            known_id = topology.replication_id or earlier_ids.get(master.address, replication_id)
            is_unchanged &= info.get("role") == "master" and replication_id == known_id
            is_unchanged &= self._has_known_replicas(master, reply)
        return is_unchanged

    async def _read_replication(self, topology: Topology, *, reconnect: bool) -> dict[str, bytes]:
        """Return the replies of the masters to INFO replication, by address. Those that fail are missing."""
        if reconnect:
            address = topology.masters[0].address
            try:
                (reply,) = await ask(address, self._access, ("INFO", "replication"))
            except OSError, KafkaError:
                return {}
            return {str(address): reply}
        calls = self._storage.each_master("INFO", "replication", fail_fast=True)
        await asyncio.gather(*calls.values(), return_exceptions=True)
        return {server: call.result() for server, call in calls.items() if not call.exception()}

    def _has_known_replicas(self, master: Master, reply: bytes) -> bool:
        """Return whether all replicas of a master follow it, and no other client does."""
        if master.loading and not self._storage.cluster:  # in a cluster, `_read_slots` shows the end of the loading
            return False
        clients = parse_following_clients(reply)
        if len(clients) != master.replicas:
            return False
        if self._masters.unnamed_reason:  # replicas cannot be recognized by name, so their number must be enough
            return True
        return all(not clients.isdisjoint(replica.names) for replica in master.named_replicas)

    async def _read_slots(self, known: Topology) -> Topology | None:
        """Return the topology that any master of a Redis Cluster reports, or None if it fails. Elsewhere, `known`."""
        if not known.cluster or known.quorum is not None:
            return known
        node = random.choice(list(self._masters.nodes.values()))
        connection = node.pipeline.connection
        if connection is None:
            return None
        try:
            async with asyncio.timeout(self._settings.storage_timeout_ms / 1000 / 10):
                slots, info, shards = await connection.ask(*CLUSTER_COMMANDS)
                nodes = None
                if isinstance(info, bytes) and needs_node_list(info, shards):
                    (nodes,) = await connection.ask(("CLUSTER", "NODES"))
            if any(isinstance(reply, Exception) for reply in (slots, info)) or connection.closed.is_set():
                return None
            return parse_cluster_topology(node.address, slots, info, shards, nodes)
        except OSError:
            return None
