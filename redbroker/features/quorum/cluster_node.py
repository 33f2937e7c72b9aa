"""What a server of a Redis Cluster reports about itself, and the settings that voters need there.

CLUSTER NODES   <id> <address> myself,master - 0 0 <config epoch> connected 0-5460 5462 [5462->-<id>]
                <id> <address> myself,slave <id of its master> …
"""

from itertools import chain
from typing import NamedTuple

from redbroker.engine.keys import copies_key
from redbroker.engine.storage import parse_address
from redbroker.features.quorum.rules.state import QuorumState, Shard

Ranges = tuple[tuple[int, int], ...]
NO_MASTER = "-"
"""What CLUSTER NODES shows as the master of a node that is a master itself."""
FIELDS_BEFORE_SLOTS = 8
CLUSTER_CONFIG = {
    "cluster-replica-no-failover": "yes",
    "cluster-allow-replica-migration": "no",
    "cluster-allow-reads-when-down": "yes",  # the order to lead reads the copy list first
}
"""The settings that each replica needs in a Redis Cluster, so that only the voters select masters."""


class ClusterNode(NamedTuple):
    """One server of a Redis Cluster."""

    node: str
    """The id of the node."""
    master: str = NO_MASTER
    """The id of a replica's master."""
    follows: frozenset[str] = frozenset()
    """The addresses of a replica's master: with its IP address, and with its host name."""
    slots: Ranges = ()
    """The first and last hash slot of each range that a master serves."""
    moving: frozenset[int] = frozenset()
    """Those of its slots that are moving to another master."""

    def order_slots_from(self, list_slot: int) -> Ranges:
        """Return the slot ranges of this node, arranged to begin with the slot that should have the copy list.

        The copy list, a key that names the copies that acks=all waits for, is always in the very first slot of a
        shard's ranges. Now it is in `list_slot`. It stays there if this node keeps that slot. Otherwise it goes to the
        first slot that is not moving to another master.
        """
        candidates = chain((list_slot,), *(range(first, last + 1) for first, last in self.slots))
        start = next((slot for slot in candidates if self._keeps_slot(slot)), list_slot)
        # Split the range that contains `start`, so that one range begins with it.
        ranges: list[tuple[int, int]] = []
        for first, last in self.slots:
            if first < start <= last:
                ranges += [(first, start - 1), (start, last)]
            else:
                ranges.append((first, last))
        # That range comes first, and the others follow in ascending order.
        return tuple(sorted(ranges, key=lambda slot_range: (slot_range[0] != start, slot_range)))

    def _keeps_slot(self, slot: int) -> bool:
        """Return whether this node serves a slot, and the slot is not moving to another master."""
        return slot not in self.moving and any(first <= slot <= last for first, last in self.slots)


class SlotOwner(NamedTuple):
    """A master with slots, in the words of CLUSTER NODES."""

    node: str
    config_epoch: str
    slots: tuple[str, ...]


def read_slot_owners(reply: bytes) -> frozenset[SlotOwner]:
    """Return the masters that have slots, according to a reply to CLUSTER NODES."""
    owners = set()
    for line in reply.decode().splitlines():
        node_id, _, _, _, _, _, config_epoch, _, *slot_words = line.split()
        if slot_words:
            owners.add(SlotOwner(node_id, config_epoch, tuple(slot_words)))
    return frozenset(owners)


def read_myself(reply: bytes) -> ClusterNode:
    """Return what a server says about itself in its reply to CLUSTER NODES."""
    node_id, _, _, master_id, _, _, _, _, *slot_words = _find_line(reply, b" myself,")
    # The line of its master begins with the master's id. The second word of a line is the address.
    master_line = _find_line(b"\n" + reply, b"\n%b " % master_id.encode())
    follows = _parse_addresses(master_line[1]) if master_line else frozenset()
    slots = []
    moving = []
    for word in slot_words:
        if "->-" in word:  # [5462->-<id>]
            moving.append(int(word[1:].partition("->-")[0]))
        elif not word.startswith("["):  # 0-5460, or 5462
            first, _, last = word.partition("-")
            slots.append((int(first), int(last or first)))
    return ClusterNode(node_id, master_id, follows, tuple(slots), frozenset(moving))


def _find_line(reply: bytes, part: bytes) -> list[str]:
    """Return the words of the first line of `reply` that contains `part`, or an empty list if there is none.

    `part` may begin with a newline, to match only at the start of a line. The reply is not split into lines, because a
    large cluster has hundreds of them.
    """
    position = reply.find(part)
    if position < 0:
        return []
    start = reply.rfind(b"\n", 0, position + 1) + 1
    end = reply.find(b"\n", position + 1)
    return reply[start : end if end > 0 else None].decode().split()


def serves_slots(reply: bytes, node: bytes) -> bool:
    """Return whether the node with this id serves any slot, according to a reply to CLUSTER NODES."""
    return any(line.startswith(node) and len(line.split(b" ")) > FIELDS_BEFORE_SLOTS for line in reply.splitlines())


def _parse_addresses(field: str) -> frozenset[str]:
    """Return `10.0.0.7:6379` and `name:6379` for the address field `10.0.0.7:6379@16379,name,…` of CLUSTER NODES."""
    address, _, after_address = field.partition("@")
    ip, _, port = address.rpartition(":")
    _, _, after_bus_port = after_address.partition(",")
    host_name, _, _ = after_bus_port.partition(",")
    return frozenset(f"{host}:{port}" for host in (ip, host_name) if host)


def copy_list_key(state: QuorumState, shard: Shard) -> bytes:
    """Return the key of a shard's copy list. In a Redis Cluster, it is in the shard's first slot."""
    return copies_key(shard.slots[0][0] if state.redis_cluster else None)


def build_name_config(copy: str) -> dict[str, str]:
    """Return the Redis settings with which a replica reports its name in the copy list to its master."""
    host, port = parse_address(copy)
    return {"replica-announce-ip": host, "replica-announce-port": str(port)}
