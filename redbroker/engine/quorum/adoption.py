"""`redbroker cluster adopt`: voters take over the masters of a running system, and give them back.

    adopt     note the masters and copies    Redis or Sentinel selects masters, and the voters note them (`mirror.py`)
              ... workers change to redis+voters://, one after the other ...
    finish    switch the elections of Redis off, then let the voters select masters
    go_back   let the voters only note, then switch the elections of Redis on

At any time at most one side selects masters. Each step can be repeated.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import TYPE_CHECKING

from redbroker.base.background import stop
from redbroker.engine.keys import copies_key
from redbroker.engine.quorum.changes import change, failure, newest_state, newest_status, reign_of, target_of
from redbroker.engine.quorum.cluster_node import list_key
from redbroker.engine.quorum.creation import created_before, free_voters, join_all
from redbroker.engine.quorum.observer import Observer
from redbroker.engine.quorum.redis_elections import RedisElections, ask_all, elections_of
from redbroker.engine.redis.discovery import discover, replies_of
from redbroker.engine.redis.replicas import replication_clients
from redbroker.engine.redis.target import Access, Target, parse_target, wrong
from redbroker.engine.redis.topology import Master
from redbroker.engine.storage import StorageError, parse_info, read_address
from redbroker.engine.storage_url import is_embedded, storage_name
from redbroker.machines.quorum.state import ALL_SLOTS, QuorumState, Shard

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

IN_SYNC_S = 15.0
LATE_S = 2.0
LOOK_S = 0.1
BY_VOTERS = "the voters select the masters"
BY_REDIS = "Redis selects the masters"
FORBIDDEN = ("NOPERM", "ERR unknown")


async def adopt(old: Settings, voters: Settings, copies_min: int) -> QuorumState:
    """Let the voters note the masters that `old.storage_url` leads to. Returns the state that was stored."""
    target = _target(old)
    topology = await discover(target)
    shards = await asyncio.gather(
        *(_examine(each, target.access, redis_cluster=topology.cluster) for each in topology.masters)
    )
    fewest = min(shards, key=lambda shard: len(shard.copies))
    if len(fewest.copies) < copies_min:
        raise failure(
            f"{fewest.master} has {len(fewest.copies) - 1} replicas, too few for --copies-min {copies_min}."
            " fix: add a replica, or choose a smaller number"
        )
    copies = [copy for shard in shards for copy in shard.copies]
    if len(set(copies)) < len(copies):
        raise failure("The masters share replicas. fix: wait until a failover has ended, and try again")
    elections = elections_of(target, copies, redis_cluster=topology.cluster)
    new = target_of(voters)
    free = await free_voters(new)
    state = created_before(free, [shard.copies for shard in shards])
    if state is None:
        state = QuorumState(
            cluster_id=secrets.token_hex(8),
            voters=dict(enumerate(map(str, new.seeds), 1)),
            shards=tuple(shards),
            copies_min=copies_min,
            redis_cluster=topology.cluster,
            elections_by_redis=True,
            redis_elections=await elections.settings(),
        ).with_event(int(time.time() * 1000), "the cluster was created: Redis still selects the masters")
        await join_all(new, state, free)
    elif not state.elections_by_redis:
        raise failure("The voters select the masters already. fix: to go back, add --back")
    await elections.prepare()
    async with reign_of(state, new.seed_access):
        return state


async def finish(old: Settings, voters: Settings) -> QuorumState:
    """Let the voters select the masters. Returns the state when all copies are in sync."""
    async with System.open(old, voters) as system:
        if system.state.elections_by_redis:
            await system.wait_in_sync("Nothing was changed")
        await system.elections.switch_off(system.state)
        await change(voters, lambda state: _selecting(state, by_redis=False), BY_VOTERS)
        return await system.wait_in_sync("The voters select the masters now")


async def go_back(old: Settings, voters: Settings) -> QuorumState:
    """Let Redis or Sentinel select the masters again, as before `finish`."""
    async with System.open(old, voters) as system:
        if not system.state.elections_by_redis:
            await system.wait_in_sync("Nothing was changed")
            await change(voters, lambda state: _selecting(state, by_redis=True), BY_REDIS)
            try:
                await system.wait_in_sync("The voters still select the masters")
            except StorageError:
                await change(voters, lambda state: _selecting(state, by_redis=False), BY_VOTERS)
                raise
        await system.elections.switch_on(system.state)
        return system.state


def _selecting(state: QuorumState, *, by_redis: bool) -> QuorumState:
    """The state after the change. With a new epoch, late orders of a former leader have no effect."""
    if state.elections_by_redis == by_redis:
        return state
    shards = tuple(replace(shard, epoch=shard.epoch + 1) for shard in state.shards)
    return replace(state, shards=shards, elections_by_redis=by_redis)


class System:
    """The voters, and all copies, while a command runs."""

    def __init__(self, voters: Settings, access: Access, elections: RedisElections, state: QuorumState) -> None:
        self._voters = voters
        self.elections = elections
        self.state = state
        keys = {copy: list_key(state, shard) for shard in state.shards for copy in shard.copies}
        copies = (lambda: tuple(keys)) if state.redis_cluster else None
        self._observers = {
            copy: Observer(copy, access, key, LATE_S, asyncio.Event(), copies) for copy, key in keys.items()
        }

    @classmethod
    @contextlib.asynccontextmanager
    async def open(cls, old: Settings, voters: Settings) -> AsyncIterator[System]:
        """Look at all copies until the block ends."""
        target = _target(old)
        state = await newest_state(voters)
        elections = elections_of(target, _copies(state), redis_cluster=state.redis_cluster)
        system = cls(voters, target.access, elections, state)
        tasks = [asyncio.create_task(observer.run()) for observer in system._observers.values()]
        try:
            yield system
        finally:
            await stop(*tasks)

    async def wait_in_sync(self, otherwise: str) -> QuorumState:
        """Return when a voter leads, and every copy has what its master had when it wrote its copy list.

        Raises `StorageError` after `IN_SYNC_S`, with the first copy that is not in sync.
        """
        ends: dict[str, int] = {}
        deadline_s = time.monotonic() + IN_SYNC_S
        while True:
            newest = await newest_status(self._voters)
            assert newest.state is not None
            self.state = newest.state
            missing = [self._missing(shard, newest.entry.term, ends) for shard in self.state.shards]
            if not any(missing):
                return self.state
            if time.monotonic() > deadline_s:
                copy = next(filter(None, missing))
                raise failure(f"{copy} is not in sync. {otherwise}. fix: start it, and try again")
            await asyncio.sleep(LOOK_S)

    def _missing(self, shard: Shard, term: int, ends: dict[str, int]) -> str | None:
        """A copy that is not in sync. `ends`: the offset of each master when it had the copy list of this term."""
        master = self._observers[shard.master].seen(LATE_S)
        if master is None or master.list_of != (shard.epoch, term) or master.listed != set(shard.copies):
            return shard.master
        end = ends.setdefault(f"{master.run_id} {shard.epoch} {term}", master.offset)
        return next(
            (
                copy
                for copy in shard.copies
                if copy not in shard.in_sync or (copy != shard.master and master.acked.get(copy, 0) < end)
            ),
            None,
        )


def _copies(state: QuorumState) -> list[str]:
    return [copy for shard in state.shards for copy in shard.copies]


# --- before: is the system one that voters can take over? -------------------------------------------------------


def _target(old: Settings) -> Target:
    name = storage_name(old.storage_url)
    if is_embedded(old.storage_url):
        raise wrong(f"{name} belongs to one machine. fix: redbroker dev --copies 3")
    target = parse_target(old)
    if target.voters:
        raise wrong(f"{name} has voters already. fix: pass the URL that workers had before")
    if not target.seeds[0].port:
        raise wrong(f"{name} is a unix socket, which other machines cannot reach. fix: redis://HOST:PORT")
    if target.access.database:
        raise wrong(f"{name} uses database {target.access.database}. Voters support only database 0.")
    return target


async def _examine(master: Master, access: Access, *, redis_cluster: bool) -> Shard:
    """The shard of a master. Raises `StorageError` if the voters could not lead it."""
    name = str(master.address)
    found = await _look(name, access, redis_cluster=redis_cluster)
    if found["role"] != "master":
        raise failure(f"{name} is no master any more. fix: wait until the failover has ended, and try again")
    run_ids = {name: found["run_id"]}
    for replica in found["replicas"].split():
        fields = await _look(replica, access, redis_cluster=redis_cluster, master=name)
        run_ids[replica] = fields["run_id"]
        if fields["role"] == "master" or len(set(run_ids.values())) < len(run_ids):
            raise failure(
                f"{name} lists a replica as {replica}, but another server replies there."
                " fix: set replica-announce-ip and replica-announce-port on the replica"
            )
        if fields["replicas"]:
            raise failure(f"{replica} is a replica, and has replicas of its own. fix: let these follow {name}")
    if int(found["connected_slaves"]) >= len(run_ids):
        raise failure(
            f"{name} lists two replicas under the same name. fix: set replica-announce-port to each replica's own port"
        )
    if master.replicas >= len(run_ids):
        raise failure(
            f"{name} has {master.replicas} replicas, but only {len(run_ids) - 1} are connected. fix: start the others,"
            " or remove them from Sentinel (SENTINEL RESET) or from the cluster (CLUSTER FORGET)"
        )
    slots = master.ranges if redis_cluster else ALL_SLOTS
    key = copies_key(slots[0][0] if redis_cluster else None)
    (epoch,) = await ask_all(master.address, access, ("HGET", key, "epoch"))
    return Shard(name, tuple(run_ids), {name: found["run_id"]}, int(epoch or 0) + 1, slots)


async def _look(server: str, access: Access, *, redis_cluster: bool, master: str = "") -> dict[str, str]:
    """What INFO reports of a copy, and its `replicas`. Raises `StorageError` if its user may not do what voters do."""
    order = ("CLUSTER", "FAILOVER", "none") if redis_cluster else ("REPLICAOF", "127.0.0.1", "none")
    orders = (order, ("CONFIG", "SET", "redbroker-none", "1"))  # wrong arguments: they have no effect
    try:
        address = read_address(server)
        identity, info, *refusals = await replies_of(
            address, access, ("INFO", "server"), ("INFO", "replication"), *orders
        )
    except OSError as error:
        reason = str(error) or "timeout"
        if not master:
            raise failure(f"Redis at {server} does not reply: {reason}") from None
        raise failure(
            f"{master} lists a replica as {server}, which cannot be reached: {reason}. fix: set replica-announce-ip"
            " and replica-announce-port on it; if it is a migration tool, stop it"
        ) from None
    for refusal in (identity, info, *refusals):
        if str(refusal).startswith(FORBIDDEN):
            raise failure(
                f"Redis at {server} forbids what voters need: {refusal}. A managed Redis selects its masters itself:"
                " keep its URL. On a server of your own, change the ACL of the user"
            )
    replicas = " ".join(f"{host.decode()}:{port.decode()}" for host, port in replication_clients(info))
    return {**parse_info(identity), **parse_info(info), "replicas": replicas}
