"""The masters and their replicas, as CLUSTER SLOTS, CLUSTER SHARDS and CLUSTER NODES report them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from redbroker.engine.keys import copies_key
from redbroker.engine.redis.replicas import Names, Replica, names_of
from redbroker.engine.storage import Address, VotedState


@dataclass(frozen=True, slots=True)
class Master:
    """A master, the slots it serves, and its replicas."""

    address: Address
    ranges: tuple[tuple[int, int], ...]
    """The first and the last slot of each range."""
    replicas: int
    loading: int = 0
    """How many of the replicas have not received their first copy."""
    node_ids: tuple[str, ...] = ("",)
    """The ids of the master and its replicas in a cluster; the master is the first."""
    named_replicas: tuple[Replica, ...] = ()
    """The replicas whose names are known."""

    @property
    def replicas_by_id(self) -> dict[str, Replica]:
        """The replicas by their node ids. It is empty unless a Redis Cluster has reported them."""
        return dict(zip(self.node_ids[1:], self.named_replicas, strict=False))

    @property
    def loading_ids(self) -> set[str]:
        """The node ids of the replicas that are loading, in a Redis Cluster."""
        return {node_id for node_id, replica in self.replicas_by_id.items() if replica.loading}


@dataclass(frozen=True, slots=True)
class Topology:
    """All masters, as one server or voter reports them."""

    cluster: bool
    """Whether keys have hash slots. Without them there is one master with one slot, 0."""
    masters: tuple[Master, ...]
    epoch: int = 0
    lists_unreachable: bool = True
    """Whether unreachable replicas are counted."""
    dead_masters: tuple[str, ...] = ()
    """Node ids of former masters that are unreachable. Redis 7.0 does not report which master replaced them."""
    empty_shards: frozenset[frozenset[str]] = frozenset()
    """The node ids of each master without slots and its replicas. On Redis 7.0, a replaced master is among them."""
    nodes_without_shard: frozenset[str] = frozenset()
    """Node ids of replicas whose master has become a replica while they were away. Redis 7.0 has them in no shard."""
    lists_all_nodes: bool = False
    """Whether a Redis Cluster has forgotten each node that is not listed. A server that is cut off cannot know that."""
    replication_id: str = ""
    """Identifies the data of a master that was found without a cluster and without Sentinel."""
    server_ids: frozenset[str] = frozenset()
    """Identifies its server (see `read_master_ids`): after a failover, the same address can lead to another one."""
    quorum: VotedState | None = None
    """What the voters have stored, if `storage_url` names voters."""

    @property
    def is_redis_cluster(self) -> bool:
        """Whether the servers accept CLUSTER commands. With voters, several single servers have hash slots, too."""
        return self.cluster and (self.quorum is None or self.quorum.redis_cluster)

    @property
    def follows_address(self) -> bool:
        """Whether the master was found only by its address, without a cluster, Sentinel or voters.

        Only such a topology has a `replication_id`.
        """
        return bool(self.replication_id)

    def is_older_than(self, other: Topology) -> bool:
        """Return whether both topologies come from the voters of one cluster, and this one is the older state."""
        if self.quorum is None or other.quorum is None or self.quorum.cluster_id != other.quorum.cluster_id:
            return False
        return self.epoch < other.epoch

    def has_replaced(self, server_ids: frozenset[str]) -> bool:
        """Return whether this topology's master is another server than the one with `server_ids`.

        That happens when an address leads to a new master after a failover. It is False if one of the two is unknown.
        """
        return bool(server_ids and self.server_ids) and server_ids.isdisjoint(self.server_ids)

    def copies_key(self, master: Address) -> bytes:
        """Return the key of the hash in which the voters name the replicas that must have a master's writes.

        In a Redis Cluster, this key is in the master's first slot. Call this only if there are voters.
        """
        assert self.quorum is not None
        if not self.quorum.redis_cluster:
            return copies_key()
        for shard in self.quorum.shards:
            if str(master) in shard.copies:
                first_slot, _ = shard.slots[0]
                return copies_key(first_slot)
        return copies_key(slot=0)


class Shards(NamedTuple):
    """The nodes of a cluster by id, including unreachable ones."""

    nodes: tuple[tuple[str, ...], ...] = ()
    """Each master that serves slots, followed by its replicas."""
    loading: frozenset[str] = frozenset()
    dead_masters: tuple[str, ...] = ()
    names: Mapping[str, Names] = {}
    failed: frozenset[str] = frozenset()
    empty: frozenset[frozenset[str]] = frozenset()
    """Each master without slots, with its replicas."""


def read_cluster_slots(reply: Sequence[Any], server: Address, epoch: int, shards: Shards | None) -> Topology:
    """Return the topology in the CLUSTER SLOTS reply of `server`: `[[first, last, [host, port, id, …], replica…]…]`.

    An empty or null host means the host of `server`. The host "?" is not known yet. CLUSTER SLOTS omits unreachable
    replicas, so those in `shards` are added (None: unknown).
    """
    known_shards = shards or Shards()
    ranges_by_master: dict[Address, list[tuple[int, int]]] = {}
    nodes_by_master: dict[Address, dict[str, Address | None]] = {}
    for first_slot, last_slot, *nodes in reply:
        master_host, master_port, *_ = nodes[0]
        master_address = reported_address(master_host, master_port, server)
        if master_address is None:
            continue
        ranges_by_master.setdefault(master_address, []).append((first_slot, last_slot))
        address_by_id = nodes_by_master.setdefault(master_address, {})
        for host, port, node_id, *_ in nodes:
            address_by_id[node_id.decode()] = reported_address(host, port, server)
    masters = tuple(
        _build_master(address, ranges, nodes_by_master[address], known_shards)
        for address, ranges in ranges_by_master.items()
    )
    return Topology(
        cluster=True,
        masters=masters,
        epoch=epoch,
        lists_unreachable=shards is not None,
        dead_masters=known_shards.dead_masters,
        empty_shards=known_shards.empty,
        nodes_without_shard=frozenset(known_shards.names).difference(*known_shards.nodes, *known_shards.empty),
    )


def _build_master(
    address: Address, ranges: list[tuple[int, int]], reachable_nodes: dict[str, Address | None], shards: Shards
) -> Master:
    """Return a master with its replicas, including the unreachable ones that only `shards` lists.

    `reachable_nodes` has the addresses from CLUSTER SLOTS by node id, the master first.
    """
    nodes = dict(reachable_nodes)
    master_id = next(iter(nodes))
    for shard in shards.nodes:
        if master_id in shard:
            for node_id in shard:
                nodes.setdefault(node_id, None)
    replicas = tuple(_build_replica(node_id, nodes[node_id], shards) for node_id in nodes if node_id != master_id)
    return Master(
        address,
        ranges=tuple(ranges),
        replicas=len(replicas),
        loading=len(shards.loading & nodes.keys()),
        node_ids=tuple(nodes),
        named_replicas=replicas,
    )


def _build_replica(node_id: str, address: Address | None, shards: Shards) -> Replica:
    """Return a replica with the names that `shards` has for it, or else with the name of its address."""
    names = shards.names.get(node_id, ())
    if not names and address is not None:
        names = names_of([address.host], [address.port])
    return Replica(address, names, loading=node_id in shards.loading, has_failed=node_id in shards.failed)


def read_cluster_shards(reply: Sequence[Any]) -> Shards:
    """Read a CLUSTER SHARDS reply: `[[slots, […], nodes, [[id, …, health, …]…]]…]`.

    A master that was replaced while unreachable is listed in the shard of its successor. On Redis 7.0 it is listed in a
    shard of its own, without slots.
    """
    shards: list[tuple[str, ...]] = []
    loading: set[str] = set()
    failed: set[str] = set()
    empty: set[frozenset[str]] = set()
    dead_masters: list[str] = []
    names: dict[str, Names] = {}
    for fields in reply:
        shard = _pair_up(fields)
        nodes = [_pair_up(node) for node in shard[b"nodes"]]
        health = {node[b"id"].decode(): node[b"health"] for node in nodes}
        for node in nodes:
            hosts = (node.get(field, b"").decode() for field in (b"ip", b"endpoint", b"hostname"))
            ports = [node.get(b"port", 0), node.get(b"tls-port", 0)]
            names[node[b"id"].decode()] = names_of(hosts, ports)
        failed.update(node for node, state in health.items() if state == b"fail")
        if shard[b"slots"]:
            shards.append(tuple(health))  # the ids of its nodes
            loading.update(node for node, state in health.items() if state == b"loading")
        else:
            empty.add(frozenset(health))
            dead_masters += [node for node in health if node in failed]
    return Shards(
        nodes=tuple(shards),
        loading=frozenset(loading),
        dead_masters=tuple(dead_masters),
        names=names,
        failed=frozenset(failed),
        empty=frozenset(empty),
    )


def count_nodes_in_shards(reply: Sequence[Any]) -> int:
    """Return how many nodes a CLUSTER SHARDS reply lists."""
    return sum(len(_pair_up(fields)[b"nodes"]) for fields in reply)


def _pair_up(fields: Sequence[Any]) -> dict[bytes, Any]:
    """Return the flat list `[name, value, name, value, …]` as a dict."""
    return dict(zip(fields[::2], fields[1::2], strict=True))


def read_cluster_nodes(reply: bytes) -> Shards:
    """Read a CLUSTER NODES reply, which does not report replicas that are loading.

    Each line: `<id> <address> <flags> <master or -> … <link> [<slots>…]`.
    """
    replicas: dict[str, list[str]] = {}
    masters = []
    empty_masters = []
    failed = set()
    names = {}
    for line in reply.decode().splitlines():
        node_id, location, flags, master_id, *_, link_and_slots = line.split(" ", 7)
        flag_list = flags.split(",")
        if "handshake" in flag_list:
            continue
        # `location` has the form `host:port@bus_port[,hostname[,…]]`.
        address, _, extra_fields = location.partition(",")
        host, _, port = address.partition("@")[0].rpartition(":")
        hostname = extra_fields.partition(",")[0]
        names[node_id] = names_of([host, hostname], [int(port)])
        slots = link_and_slots.split()[1:]  # the first word is the state of the link
        if "fail" in flag_list:
            failed.add(node_id)
        if master_id != "-":
            replicas.setdefault(master_id, []).append(node_id)
        elif any(not slot.startswith("[") for slot in slots):  # a slot in brackets is only being moved
            masters.append(node_id)
        else:
            empty_masters.append(node_id)

    def list_shard(master_id: str) -> tuple[str, ...]:
        return master_id, *replicas.get(master_id, ())

    return Shards(
        nodes=tuple(list_shard(master_id) for master_id in masters),
        dead_masters=tuple(master_id for master_id in empty_masters if master_id in failed),
        names=names,
        failed=frozenset(failed),
        empty=frozenset(frozenset(list_shard(master_id)) for master_id in empty_masters),
    )


def reported_address(host: bytes | str | None, port: int, server: Address) -> Address | None:
    """Return the address of a node in a reply of `server`, or None for the host "?", which is not known yet.

    An empty or null host means the host of `server`.
    """
    name = host.decode() if isinstance(host, bytes) else host
    if name == "?":
        return None
    return Address(name or server.host, int(port))


def read_redirect(error_message: str, server: Address) -> tuple[int, Address | None]:
    """Return the slot and the address in the error `MOVED 3999 host:port` or `ASK …` from `server`."""
    _, slot, location = error_message.split(" ")[:3]
    host, _, port = location.rpartition(":")
    return int(slot), reported_address(host, int(port), server)
