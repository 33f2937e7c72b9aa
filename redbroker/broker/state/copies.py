"""The replicas of a partition as clients see them. With voters, the copies in Redis (docs/internals/decisions/0014).

    without voters   replicas 2                    in sync 2              worker 2 leads the partition
    with voters      replicas 2, 20002, 20003      in sync 2, 20003       the second copy is missing

The leader stands for the Redis master, because clients write to it and read from it. Each other copy has a node id that
no worker has, so no client connects to it.

With `copies_min` copies, the voters remove none from the copies in sync, also if it has failed: it may lead when it is
back. In Kafka, such a replica is not in sync either, but an eligible leader (KIP-966). The master reports which copies
are connected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from time import monotonic
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.engine.storage import Address, read_address

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.machines.quorum.state import QuorumState, Shard

COPY_IDS = 20_001
"""The node id of the first copy of the first shard. The others follow in the order of `redbroker cluster status`."""
MAX_AGE_S = 1.0
"""The masters are asked again after this time."""
READ_TIMEOUT_S = 0.4
"""After this time, clients receive the last known copies, so that Metadata works without Redis."""
LAG_MAX_S = 2
"""A connected replica that has acknowledged nothing for longer has failed, as in `in_sync_replicas.lua`."""


class Replicas(NamedTuple):
    """Node ids of a partition's replicas. The leader is the first of `all` and of `in_sync`."""

    all: list[int]
    in_sync: list[int]
    eligible: list[int]
    """Not in sync, but may become the master."""


class Copies:
    """Returns the replicas of partitions, by the state of the voters and the reports of the masters."""

    __slots__ = ("_asked_at", "_by_address", "_connected", "_engine", "_reading", "_slots", "_state", "_version")

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._state: QuorumState | None = None
        self._by_address: dict[Address, Replicas] = {}
        self._slots: list[Any] = []  # of each shard
        self._version = object()
        self._connected: dict[str, set[Address]] = {}  # by the address of the master
        self._asked_at = float("-inf")
        self._reading: asyncio.Task[None] | None = None

    async def refresh(self) -> None:
        """Ask the masters for their replicas, at most once in `MAX_AGE_S`. Without voters, do nothing."""
        if self._engine.storage.quorum is None:
            return
        now = monotonic()
        if self._reading is None:
            if now - self._asked_at < MAX_AGE_S:
                return
            self._asked_at, self._reading = now, asyncio.create_task(self._read())
        left_s = self._asked_at + READ_TIMEOUT_S - now
        if left_s > 0:  # otherwise a master hangs
            await asyncio.wait([self._reading], timeout=left_s)

    def of(self, topic: Topic, partition: int, leader: int) -> Replicas:
        """The replicas of a partition."""
        storage = self._engine.storage
        if storage.quorum is None:
            only = [leader]
            return Replicas(only, only, [])
        if storage.quorum is not self._state:
            self._use(storage.quorum)
        master = self._engine.log.master_of(topic, partition)
        others = self._by_address.get(master, Replicas([], [], []))
        return Replicas([leader, *others.all], [leader, *others.in_sync], others.eligible)

    def version(self) -> object:
        """Return another object if `of` may return other replicas."""
        quorum = self._engine.storage.quorum
        if quorum is None:
            return None
        if quorum.redis_cluster:
            return object()  # a slot may move at any time
        if quorum is not self._state:
            self._use(quorum)
        return self._version

    async def _read(self) -> None:
        try:
            masters = await self._engine.status.masters()
            self._connected = {at: set(connected(master.info)) for at, master in masters.items() if master}
            self._state = None
        finally:
            self._reading = None

    def _use(self, state: QuorumState) -> None:
        """Number the copies. After a failover, the address of a former master leads to the same shard."""
        before = self._by_address
        self._state = state
        self._by_address = {}
        first = COPY_IDS
        for shard in state.shards:
            replicas = self._replicas(shard, first)
            self._by_address.update((read_address(copy), replicas) for copy in shard.copies)
            first += len(shard.copies)
        slots = [shard.slots for shard in state.shards]
        if (before, self._slots) != (self._by_address, slots):
            self._slots, self._version = slots, object()

    def _replicas(self, shard: Shard, first: int) -> Replicas:
        """The copies of a shard without its master."""
        connected = self._connected.get(shard.master)
        replicas = Replicas([], [], [])
        for node_id, copy in enumerate(shard.copies, first):
            if copy != shard.master:
                replicas.all.append(node_id)
                if copy in shard.in_sync:
                    runs = connected is None or read_address(copy) in connected
                    (replicas.in_sync if runs else replicas.eligible).append(node_id)
        return replicas


def connected(info: Mapping[str, str]) -> Iterator[Address]:
    """The replicas in a master's INFO: `slave0:ip=10.0.0.2,port=6379,state=online,offset=840,lag=0`."""
    for name, value in info.items():
        if name.startswith("slave") and value.startswith("ip="):
            fields = dict(each.split("=", 1) for each in value.split(","))
            if fields["state"] == "online" and int(fields["lag"]) <= LAG_MAX_S:
                yield Address(fields["ip"], int(fields["port"]))
