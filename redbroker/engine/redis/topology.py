"""The masters and their replicas, as CLUSTER SLOTS, CLUSTER SHARDS and CLUSTER NODES report them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from redbroker.engine.keys import copies_key
from redbroker.engine.redis.replicas import Names, Replica, names_of
from redbroker.engine.storage import Address
from redbroker.machines.quorum.state import QuorumState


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
    replication_id: str = ""
    """Identifies the data of a master that was found without a cluster and without Sentinel."""
    server_ids: frozenset[str] = frozenset()
    """Identifies its server (see `master_ids`): after a failover, the same address can lead to another one."""
    quorum: QuorumState | None = None
    """What the voters have stored, if `storage_url` names voters."""

    def is_older_than(self, known: Topology) -> bool:
        """Whether the voters of the same cluster have stored a newer state than this one."""
        if self.quorum is None or known.quorum is None or self.quorum.cluster_id != known.quorum.cluster_id:
            return False
        return self.epoch < known.epoch

    def has_replaced(self, server_ids: frozenset[str]) -> bool:
        """Whether the address of this server leads to another one now."""
        return bool(server_ids and self.server_ids) and server_ids.isdisjoint(self.server_ids)

    def copies_key(self, master: Address) -> bytes:
        """The key of a master's copy list, if there are voters."""
        assert self.quorum is not None
        if not self.quorum.redis_cluster:
            return copies_key()
        shards = self.quorum.shards
        return next((copies_key(each.slots[0][0]) for each in shards if str(master) in each.copies), copies_key(0))


class Shards(NamedTuple):
    """The nodes of a cluster by id, including unreachable ones."""

    nodes: tuple[tuple[str, ...], ...] = ()
    """Each master that serves slots, followed by its replicas."""
    loading: frozenset[str] = frozenset()
    dead_masters: tuple[str, ...] = ()
    names: Mapping[str, Names] = {}


def read_cluster_slots(reply: Sequence[Any], asked: Address, epoch: int, shards: Shards | None) -> Topology:
    """Read a CLUSTER SLOTS reply: `[[first, last, [host, port, id, …], replica…]…]`.

    An empty or null host means the host that was asked. The host "?" is not known yet. CLUSTER SLOTS omits unreachable
    replicas, so those in `shards` are added (None: unknown).
    """
    known = shards or Shards()
    ranges: dict[Address, list[tuple[int, int]]] = {}
    nodes: dict[Address, dict[str, Address | None]] = {}
    for first, last, *listed in reply:
        address = reported_address(listed[0][0], listed[0][1], asked)
        if address is None:
            continue
        ranges.setdefault(address, []).append((first, last))
        of_master = nodes.setdefault(address, {})
        of_master.update((node[2].decode(), reported_address(node[0], node[1], asked)) for node in listed)
    masters = []
    for address, slots in ranges.items():
        found = nodes[address]
        master_id = next(iter(found))
        for node in (node for shard in known.nodes if master_id in shard for node in shard):
            found.setdefault(node, None)
        loading = len(known.loading & found.keys())
        named = tuple(_replica(node, each, known) for node, each in found.items() if node != master_id)
        masters.append(Master(address, tuple(slots), len(found) - 1, loading, tuple(found), named))
    return Topology(True, tuple(masters), epoch, shards is not None, known.dead_masters)


def _replica(node: str, address: Address | None, shards: Shards) -> Replica:
    names = shards.names.get(node, ())
    if not names and address is not None:
        names = names_of([address.host], [address.port])
    return Replica(address, names, node in shards.loading)


def read_cluster_shards(reply: Sequence[Any]) -> Shards:
    """Read a CLUSTER SHARDS reply: `[[slots, […], nodes, [[id, …, health, …]…]]…]`.

    A master that was replaced while unreachable is listed in the shard of its successor. On Redis 7.0 it is listed in a
    shard of its own, without slots.
    """
    shards: list[tuple[str, ...]] = []
    loading: set[str] = set()
    dead: list[str] = []
    names: dict[str, Names] = {}
    for fields in reply:
        shard = dict(zip(fields[::2], fields[1::2], strict=True))
        nodes = [dict(zip(node[::2], node[1::2], strict=True)) for node in shard[b"nodes"]]
        health = {node[b"id"].decode(): node[b"health"] for node in nodes}
        for node in nodes:
            hosts = (node.get(field, b"").decode() for field in (b"ip", b"endpoint", b"hostname"))
            names[node[b"id"].decode()] = names_of(hosts, [node.get(b"port", 0), node.get(b"tls-port", 0)])
        if shard[b"slots"]:
            shards.append(tuple(health))
            loading.update(node for node, state in health.items() if state == b"loading")
        else:
            dead += [node for node, state in health.items() if state == b"fail"]
    return Shards(tuple(shards), frozenset(loading), tuple(dead), names)


def read_cluster_nodes(reply: bytes) -> Shards:
    """Read a CLUSTER NODES reply, which does not report replicas that are loading.

    Each line: `<id> <address> <flags> <master or -> … <link> [<slots>…]`.
    """
    replicas: dict[str, list[str]] = {}
    masters = []
    dead = []
    names = {}
    for line in reply.decode().splitlines():
        node, place, flags, master, *_, state = line.split(" ", 7)
        set_flags = flags.split(",")
        if "handshake" in set_flags:
            continue
        address, _, more = place.partition(",")
        host, _, port = address.partition("@")[0].rpartition(":")
        names[node] = names_of([host, more.partition(",")[0]], [int(port)])
        if master != "-":
            replicas.setdefault(master, []).append(node)
        elif any(word[0] != "[" for word in state.split()[1:]):
            masters.append(node)
        elif "fail" in set_flags:
            dead.append(node)
    shards = tuple((master, *replicas.get(master, ())) for master in masters)
    return Shards(shards, dead_masters=tuple(dead), names=names)


def reported_address(host: bytes | str | None, port: int, asked: Address) -> Address | None:
    """The address of a node in a reply from the server `asked`."""
    name = host.decode() if isinstance(host, bytes) else host
    if name == "?":
        return None
    return Address(name or asked.host, int(port))


def read_redirect(text: str, asked: Address) -> tuple[int, Address | None]:
    """The slot and the address in `MOVED 3999 host:port` or `ASK …`."""
    _, slot, place = text.split(" ")[:3]
    host, _, port = place.rpartition(":")
    return int(slot), reported_address(host, int(port), asked)
