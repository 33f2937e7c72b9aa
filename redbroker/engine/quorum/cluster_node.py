"""What a server of a Redis Cluster reports about itself, and the settings that voters need there.

CLUSTER NODES   <id> <address> myself,master - 0 0 <config epoch> connected 0-5460 5462 [5462->-<id>]
                <id> <address> myself,slave <id of its master> …
"""

from __future__ import annotations

from itertools import chain
from typing import NamedTuple

from redbroker.engine.keys import copies_key
from redbroker.engine.storage import read_address
from redbroker.machines.quorum.state import QuorumState, Shard

Ranges = tuple[tuple[int, int], ...]


class ClusterNode(NamedTuple):
    """One server of a Redis Cluster."""

    node: str
    """Its id."""
    master: str = "-"
    """The id of a replica's master."""
    follows: frozenset[str] = frozenset()
    """The addresses of a replica's master: with its IP address, and with its host name."""
    slots: Ranges = ()
    """The first and last hash slot of each range that a master serves."""
    moving: frozenset[int] = frozenset()
    """Those of its slots that are moving to another master."""

    def slots_from(self, slot: int) -> Ranges:
        """Its slots, beginning with the one of the copy list: `slot`, or another one if that does not stay here."""
        candidates = chain((slot,), *(range(first, last + 1) for first, last in self.slots))
        begin = next((each for each in candidates if self._keeps(each)), slot)
        ranges: list[tuple[int, int]] = []
        for first, last in self.slots:
            ranges += [(first, begin - 1), (begin, last)] if first < begin <= last else [(first, last)]
        return tuple(sorted(ranges, key=lambda each: (each[0] != begin, each)))

    def _keeps(self, slot: int) -> bool:
        return slot not in self.moving and any(first <= slot <= last for first, last in self.slots)


def read_myself(reply: bytes) -> ClusterNode:
    """Read the line about the server itself in its CLUSTER NODES reply."""
    node, _, _, master, _, _, _, _, *served = _line_with(reply, b" myself,")
    followed = _line_with(b"\n" + reply, b"\n%b " % master.encode())
    follows = _names(followed[1]) if followed else frozenset()
    ranges = (word.partition("-") for word in served if word[0] != "[")
    moving = (word[1:].partition("->-")[0] for word in served if "->-" in word)
    slots = tuple((int(first), int(last or first)) for first, _, last in ranges)
    return ClusterNode(node, master, follows, slots, frozenset(map(int, moving)))


def _line_with(reply: bytes, part: bytes) -> list[str]:
    """The words of the line in which `part` ends, or none. A large cluster has hundreds of other lines."""
    found = reply.find(part)
    if found < 0:
        return []
    start = reply.rfind(b"\n", 0, found + 1) + 1
    end = reply.find(b"\n", found + 1)
    return reply[start : end if end > 0 else None].decode().split()


def serves_slots(reply: bytes, node: bytes) -> bool:
    """Whether a node serves slots, as the server that sent this CLUSTER NODES reply knows it."""
    return any(line.startswith(node) and len(line.split(b" ")) > 8 for line in reply.splitlines())


def _names(place: str) -> frozenset[str]:
    """The addresses in `10.0.0.7:6379@16379,host name,…`."""
    address, _, more = place.partition("@")
    ip, _, port = address.rpartition(":")
    hosts = {ip, more.partition(",")[2].partition(",")[0]} - {""}
    return frozenset(f"{host}:{port}" for host in hosts)


def list_key(state: QuorumState, shard: Shard) -> bytes:
    """The key of a shard's copy list. In a Redis Cluster, it is in the shard's first slot."""
    return copies_key(shard.slots[0][0] if state.redis_cluster else None)


def settings_of(copy: str, *, redis_cluster: bool) -> dict[str, str]:
    """What each replica needs in its configuration: its name in the copy list, and no elections by Redis."""
    host, port = read_address(copy)
    names = {"replica-announce-ip": host, "replica-announce-port": str(port)}
    if redis_cluster:
        names |= {
            "cluster-replica-no-failover": "yes",
            "cluster-allow-replica-migration": "no",
            "cluster-allow-reads-when-down": "yes",  # the order to lead reads the copy list first
        }
    return names
