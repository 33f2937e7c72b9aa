"""The replicas of a master, recognized by the names under which the master lists them.

    INFO   slave0:ip=10.0.0.7,port=6379,state=online,offset=2814,lag=0
    ROLE   [master, 2851, [[10.0.0.7, 6379, 2814]]]

A master lists every replication client, and WAIT counts them all. That includes migration tools, and a replica twice
while its old connection hangs. So acks=all takes the connections that WAIT has counted, which are those with the
highest offsets, and looks for the newest connection of each replica among them.

ROLE runs directly after WAIT, in the same iteration of the server's event loop, so both see the same connections. Only
a connection that closes in this iteration is counted and not listed. If fewer are listed than before, the next WAIT
decides.
"""

import re
from collections.abc import Iterable, Sequence
from itertools import chain, product
from typing import NamedTuple

from redbroker.engine.storage import Address

CLIENT_IN_INFO = re.compile(rb":ip=([^,]+),port=(\d+),state=[^,]+,offset=(\d+)")
ONLINE_CLIENT_IN_INFO = re.compile(rb":ip=([^,]+),port=(\d+),state=online,offset=\d+,lag=(-?\d+)")
LAG_MAX_S = 2
"""As in lua/lib/in_sync_replicas.lua. A replica that is cut off stays online for a minute, but its lag grows."""

UNREACHED_OFFSET = 1 << 63
"""An offset that no replica reaches."""

Name = tuple[bytes, bytes]
"""Host and port of a replication client, as the master lists them."""
Names = tuple[Name, ...]
"""All names that one replica can have: one for each of its addresses."""


class Replica(NamedTuple):
    """A replica of a master."""

    address: Address | None
    """Its address for clients; None: unknown."""
    names: Names
    loading: bool = False
    """Whether the replica has not yet received its first copy of the data."""
    unverified: bool = False
    """Whether this is a replication client that this process cannot connect to, to check that it is a replica."""
    has_failed: bool = False
    """Whether a Redis Cluster reports it as unreachable."""


def names_of(hosts: Iterable[str], ports: Iterable[int]) -> Names:
    """Return all names under which a master can list a server: each known host with each port that is not 0."""
    known_hosts = sorted(set(hosts) - {"", "?"})  # Redis reports an unknown host in these two ways
    known_ports = sorted(set(ports) - {0})
    return tuple((host.encode(), b"%d" % port) for host, port in product(known_hosts, known_ports))


def parse_replication_clients(info: bytes) -> dict[Name, int]:
    """Return the replication clients in a master's INFO reply, each with the offset of its newest connection."""
    return {(host, port): int(offset) for host, port, offset in CLIENT_IN_INFO.findall(info)}


def parse_following_clients(info: bytes) -> set[Name]:
    """Return the replication clients in a master's INFO reply that are online, and have acknowledged lately."""
    return {(host, port) for host, port, lag in ONLINE_CLIENT_IN_INFO.findall(info) if int(lag) <= LAG_MAX_S}


def count_acked(clients: Sequence[Sequence[bytes]], wait_count: int, replicas: Iterable[Names] | None) -> int:
    """Return how many of these replicas belong to the `wait_count` clients that WAIT has counted.

    `clients` is the list in the ROLE reply after that WAIT: host, port and offset of each. If the names of the replicas
    are unknown (None), every counted client is taken for a replica.
    """
    if replicas is None:
        return wait_count
    if wait_count < len(clients):  # WAIT has counted those with the highest offsets
        offsets = sorted(int(offset) for _, _, offset in clients)
        lowest_counted_offset = offsets[-wait_count] if wait_count else UNREACHED_OFFSET
        # If a replica has two connections, the newer one is listed later, and decides.
        offset_by_name = {(host, port): int(offset) for host, port, offset in clients}
        acked_names = {name for name, offset in offset_by_name.items() if offset >= lowest_counted_offset}
    else:
        acked_names = {(host, port) for host, port, _ in clients}
    acked_replicas = [names for names in replicas if not acked_names.isdisjoint(names)]
    return len(acked_replicas)


def non_replicas(clients: Iterable[Sequence[bytes]], replicas: Iterable[Names]) -> bytes:
    """Return the clients that are none of these replicas, written as in INFO, for scripts that count replicas."""
    replica_names = set(chain.from_iterable(replicas))
    others = {b":ip=%b,port=%b," % (host, port) for host, port, _ in clients if (host, port) not in replica_names}
    return b" ".join(sorted(others))
