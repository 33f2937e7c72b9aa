"""Asks each server of a Redis Cluster about itself: only it knows its open slots, its version and its memory."""

import asyncio
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Literal, NamedTuple, cast

from redbroker.base.errors import KafkaError
from redbroker.engine.redis.queries import ask
from redbroker.engine.storage import Address, parse_info

if TYPE_CHECKING:
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.redis.target import Access
    from redbroker.engine.storage import Storage

MoveMethod = Literal["valkey", "redis", "key by key"]
"""Valkey and Redis each have an atomic move, which the other does not understand."""
ATOMIC_MOVE_FIELDS = ("mem_cluster_slot_import", "mem_cluster_slot_export", "cluster_slot_migration_active_tasks")
"""One of these is above 0 during an atomic move. The commands that list such moves are for administrators only."""


@dataclass(frozen=True, slots=True)
class Node:
    """A server. `info` has its INFO and CLUSTER INFO, and is empty if it has not replied."""

    id: str
    address: Address
    master_id: str = ""
    """Empty for a master."""
    ranges: tuple[tuple[int, int], ...] = ()
    migrating: Mapping[int, str] = field(default_factory=dict)
    """The id of the target, by slot."""
    importing: frozenset[int] = frozenset()
    info: Mapping[str, str] = field(default_factory=dict)
    is_failover_paused: bool = False
    """Whether it has `cluster-replica-no-failover yes`."""

    def owns(self, slot: int) -> bool:
        """Return whether this server is the master of a slot."""
        return any(first <= slot <= last for first, last in self.ranges)

    @property
    def move_method(self) -> MoveMethod:
        """The best method that its version has. Valkey reports `redis_version` 7.2 in all versions."""
        if _parse_version(self.info.get("valkey_version", "")) >= (9, 0):
            return "valkey"
        if _parse_version(self.info.get("redis_version", "")) >= (8, 4):
            return "redis"
        return "key by key"

    @property
    def is_moving(self) -> bool:
        """Whether it takes part in a move of any method."""
        moves_atomically = any(self.info.get(name, "0") != "0" for name in ATOMIC_MOVE_FIELDS)
        return moves_atomically or bool(self.migrating or self.importing)


class ClusterView(NamedTuple):
    """All servers of a Redis Cluster by id, also masters without slots, and how to log in to them."""

    nodes: Mapping[str, Node]
    access: Access
    is_managed: bool
    has_voters: bool

    @property
    def masters(self) -> list[Node]:
        """The servers that are no replicas."""
        return [node for node in self.nodes.values() if not node.master_id]

    @property
    def move_method(self) -> MoveMethod:
        """The method that all servers have. Replicas count, because they take part in an atomic move."""
        methods = {node.move_method for node in self.nodes.values() if node.info}
        return methods.pop() if len(methods) == 1 else "key by key"


async def load_cluster_view(opened: Storage) -> ClusterView | None:
    """Ask all servers. Return None if the storage is no Redis Cluster, or if no server replies.

    If CLUSTER NODES is forbidden, the view lacks open slots, and masters without slots.
    """
    storage = cast("RedisStorage", opened)
    if not storage.is_redis_cluster:
        return None
    access = storage.target.access
    known_nodes = []
    for master in storage.topology.masters:
        master_id, *replica_ids = master.node_ids
        known_nodes.append(Node(master_id, master.address, ranges=master.ranges))
        for replica_id, replica in zip(replica_ids, master.named_replicas, strict=False):
            if replica.address:
                known_nodes.append(Node(replica_id, replica.address, master_id))
    nodes: dict[str, Node] = {}
    listed_nodes: dict[str, Node] = {}
    for node, peers in await asyncio.gather(*(_ask_node(node, access) for node in known_nodes)):
        nodes[node.id or str(node.address)] = node  # voters know no ids
        listed_nodes |= {peer.id: peer for peer in peers}
    # The topology lacks some servers, such as masters without slots. The others have listed them.
    other_nodes = [node for node in listed_nodes.values() if node.id not in nodes]
    for node, _ in await asyncio.gather(*(_ask_node(node, access) for node in other_nodes)):
        nodes[node.id] = node
    if not any(node.info for node in nodes.values()):
        return None
    is_managed = storage.config_access.is_managed or bool(storage.service)
    return ClusterView(nodes, access, is_managed=is_managed, has_voters=storage.keeps_in_sync)


async def _ask_node(node: Node, access: Access) -> tuple[Node, list[Node]]:
    """Return a server as it describes itself, and the others that it knows. Without a reply, it stays as it is."""
    commands = (("INFO",), ("INFO", "commandstats"), ("CLUSTER", "INFO"), ("CLUSTER", "NODES"))
    try:
        *info_replies, nodes_reply = await ask(node.address, access, *commands, optional=3)
    except OSError, KafkaError:
        return node, []
    info: dict[str, str] = {}
    for reply in info_replies:
        info |= parse_info(reply or b"")
    listing = (nodes_reply or b"").decode()
    uses_hostnames = f",{node.address.host}" in listing
    peers = []
    for line in listing.splitlines():
        flags = line.split()[2].split(",")
        if "myself" in flags:
            node = replace(_parse_node(line, uses_hostnames), address=node.address)
        elif "handshake" not in flags and "noaddr" not in flags:
            peers.append(_parse_node(line, uses_hostnames))
    return replace(node, info=info), peers


def _parse_node(line: str, uses_hostnames: bool) -> Node:
    """Parse `<id> <ip:port@bus[,hostname]> <flags> <master or -> … 0-99 120 [7->-<target>] [8-<-<source>]`."""
    node_id, location, flags, master_id, _, _, _, _, *slots = line.split()
    host, _, port = location.partition("@")[0].rpartition(":")
    if uses_hostnames and "," in location:
        host = location.split(",")[1] or host
    ranges = []
    for span in slots:
        if not span.startswith("["):
            first, _, last = span.partition("-")
            ranges.append((int(first), int(last or first)))
    return Node(
        id=node_id,
        address=Address(host, int(port)),
        master_id="" if master_id == "-" else master_id,
        ranges=tuple(ranges),
        migrating={int(slot): target_id for slot, target_id in re.findall(r"\[(\d+)->-(\w+)]", line)},
        importing=frozenset(int(slot) for slot in re.findall(r"\[(\d+)-<-", line)),
        is_failover_paused="nofailover" in flags.split(","),
    )


def _parse_version(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", version))
