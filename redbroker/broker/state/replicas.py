"""The replicas of a partition as clients see them. With voters, the copies in Redis (docs/internals/decisions/0014).

    without voters   replicas 2                    in sync 2              worker 2 leads the partition
    with voters      replicas 2, 20002, 20003      in sync 2, 20003       the second copy is missing

The leader stands for the Redis master, because clients write to it and read from it. Each other copy has a node id that
no worker has, so no client connects to it.

With `copies_min` copies, the voters remove none from the copies in sync, also if it has failed: it may lead when it is
back. In Kafka, such a replica is not in sync either, but an eligible leader (KIP-966). The master reports which copies
are connected.
"""

import asyncio
from collections.abc import Iterator, Mapping
from time import monotonic
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.background import start_own_task
from redbroker.engine.storage import Address, parse_address

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import VotedShard, VotedState

FIRST_COPY_ID = 20_001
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
    """Presents the Redis servers that store a partition as its Kafka replicas, with made-up node ids.

    A copy is one such server, master or replica. The voters, which elect the masters, know which copies are in sync,
    and each master knows which are connected. Without voters, a partition's only replica is its leader.
    """

    __slots__ = (
        "_asked_s",
        "_connected_by_master",
        "_engine",
        "_read_task",
        "_replicas_by_address",
        "_slots_by_shard",
        "_state",
        "_version",
    )

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._state: VotedState | None = None
        self._replicas_by_address: dict[Address, Replicas] = {}
        self._slots_by_shard: list[Any] = []
        self._version = object()
        self._connected_by_master: dict[str, set[Address]] = {}  # by the address of the master
        self._asked_s = float("-inf")
        self._read_task: asyncio.Task[None] | None = None

    async def refresh(self) -> None:
        """Ask the masters which replicas are connected, at most once in `MAX_AGE_S`. Without voters, do nothing.

        Wait for the answer until `READ_TIMEOUT_S` after the read has begun. Concurrent calls share one read.
        """
        if self._engine.storage.quorum is None:
            return
        now_s = monotonic()
        if self._read_task is None:
            if now_s - self._asked_s < MAX_AGE_S:
                return
            self._asked_s = now_s
            self._read_task = start_own_task(self._read_connected())
        remaining_s = self._asked_s + READ_TIMEOUT_S - now_s
        if remaining_s > 0:  # otherwise the read is overdue, and the last known replicas must do
            await asyncio.wait([self._read_task], timeout=remaining_s)

    def get_replicas(self, topic: Topic, partition: int, leader: int) -> Replicas:
        """Return the node ids of a partition's replicas: the worker `leader`, and with voters the other copies.

        Voters are the processes that decide on failovers of Redis. A copy is a Redis replica, under a made-up node id.
        """
        storage = self._engine.storage
        if storage.quorum is None:
            only_leader = [leader]
            return Replicas(all=only_leader, in_sync=only_leader, eligible=[])
        if storage.quorum is not self._state:
            self._apply_state(storage.quorum)
        master = self._engine.log.get_master(topic, partition)
        others = self._replicas_by_address.get(master, Replicas(all=[], in_sync=[], eligible=[]))
        return Replicas(all=[leader, *others.all], in_sync=[leader, *others.in_sync], eligible=others.eligible)

    def get_version_token(self) -> object:
        """Return an object that shows a cache whether replicas have changed: compare it by identity.

        It stays the same object as long as the replicas of all partitions stay the same. Without voters, it is always
        None.
        """
        quorum = self._engine.storage.quorum
        if quorum is None:
            return None
        if quorum.redis_cluster:
            return object()  # always a new one, because a hash slot may move to another shard at any time
        if quorum is not self._state:
            self._apply_state(quorum)
        return self._version

    async def _read_connected(self) -> None:
        """Ask each master which of its replicas are connected, and have the node ids computed anew at the next use."""
        try:
            masters = await self._engine.status.load_masters()
            self._connected_by_master = {
                address: set(parse_connected_replicas(master.info)) for address, master in masters.items() if master
            }
            self._state = None  # so that the next use calls `_apply_state`
        finally:
            self._read_task = None

    def _apply_state(self, state: VotedState) -> None:
        """Compute the Kafka replicas of each shard from the voters' state. If they have changed, replace `_version`.

        The replicas are stored under the address of every Redis server in the shard, not only of its master. So they
        are also found if this worker still uses the former master after a failover.
        """
        previous_replicas = self._replicas_by_address
        self._state = state
        self._replicas_by_address = {}
        first_node_id = FIRST_COPY_ID
        for shard in state.shards:
            replicas = self._number_copies(shard, first_node_id)
            for copy in shard.copies:
                self._replicas_by_address[parse_address(copy)] = replicas
            first_node_id += len(shard.copies)
        slots_by_shard = [shard.slots for shard in state.shards]
        if previous_replicas != self._replicas_by_address or slots_by_shard != self._slots_by_shard:
            self._slots_by_shard = slots_by_shard
            self._version = object()

    def _number_copies(self, shard: VotedShard, first_node_id: int) -> Replicas:
        """Give the Redis servers of a shard consecutive node ids, and return those of the replicas, without the master.

        A replica is in sync if the voters list it as in sync and it is connected to the master. If they list it but it
        is not connected, it is only eligible: it may still become the master (KIP-966).
        """
        connected_addresses = self._connected_by_master.get(shard.master)  # None if the master has not answered
        replicas = Replicas(all=[], in_sync=[], eligible=[])
        for node_id, copy in enumerate(shard.copies, first_node_id):
            if copy == shard.master:
                continue
            replicas.all.append(node_id)
            if copy not in shard.in_sync:
                continue
            if connected_addresses is None or parse_address(copy) in connected_addresses:
                replicas.in_sync.append(node_id)
            else:
                replicas.eligible.append(node_id)
        return replicas


def parse_connected_replicas(info: Mapping[str, str]) -> Iterator[Address]:
    """Yield the address of each replica in a master's INFO that is online and lags at most `LAG_MAX_S`.

    A replica looks like `slave0:ip=10.0.0.2,port=6379,state=online,offset=840,lag=0`.
    """
    for name, value in info.items():
        if name.startswith("slave") and value.startswith("ip="):
            fields = dict(pair.split("=", 1) for pair in value.split(","))
            if fields["state"] == "online" and int(fields["lag"]) <= LAG_MAX_S:
                yield Address(fields["ip"], int(fields["port"]))
