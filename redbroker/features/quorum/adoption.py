"""`redbroker cluster adopt`: voters take over the masters of a running system, and give them back.

    adopt     note the masters and copies    Redis or Sentinel selects masters, and the voters note them (`mirror.py`)
              ... workers change to redis+voters://, one after the other ...
    finish    switch the elections of Redis off, then let the voters select masters
    go_back   let the voters only note, then switch the elections of Redis on

At any time at most one side selects masters. Each step can be repeated.
"""

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.engine.keys import copies_key
from redbroker.engine.redis.discovery import discover
from redbroker.engine.redis.queries import ask_allowing_errors
from redbroker.engine.redis.replicas import parse_replication_clients
from redbroker.engine.redis.target import Access, Target, parse_target
from redbroker.engine.redis.topology import Master
from redbroker.engine.redis.url_options import build_url_error
from redbroker.engine.storage import StorageError, parse_address, parse_info
from redbroker.engine.storage_url import format_storage_name, is_embedded
from redbroker.features.quorum.changes import (
    change_state,
    command_error,
    hold_term_with_state,
    newest_state,
    newest_status,
    parse_voters_target,
)
from redbroker.features.quorum.cluster_node import copy_list_key
from redbroker.features.quorum.creation import find_existing_state, join_all, read_all_voters
from redbroker.features.quorum.observer import Observer
from redbroker.features.quorum.redis_elections import RedisElections, ask_all, select_elections
from redbroker.features.quorum.rules.state import ALL_SLOTS, QuorumState, Shard

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

IN_SYNC_S = 15.0
COPY_TIMEOUT_S = 2.0
POLL_INTERVAL_S = 0.1
BY_VOTERS = "the voters select the masters"
BY_REDIS = "Redis selects the masters"
FORBIDDEN = ("NOPERM", "ERR unknown")


async def adopt(old_settings: Settings, voter_settings: Settings, copies_min: int) -> QuorumState:
    """Store the servers of `old_settings` at the voters of `voter_settings`, and return the stored state.

    This is the first step of a change to voters. Afterwards the voters only record which servers are masters: Redis or
    Sentinel still selects them, until `finish`. Raises `StorageError` if voters could not lead the servers.
    """
    target = _parse_old_target(old_settings)
    topology = await discover(target)
    shards = await asyncio.gather(
        *(_examine_shard(master, target.access, redis_cluster=topology.cluster) for master in topology.masters)
    )
    smallest_shard = min(shards, key=lambda shard: len(shard.copies))
    if len(smallest_shard.copies) < copies_min:
        raise command_error(
            f"{smallest_shard.master} has {len(smallest_shard.copies) - 1} replicas,"
            f" too few for --copies-min {copies_min}."
            " fix: add a replica, or choose a smaller number"
        )
    copies = list(chain.from_iterable(shard.copies for shard in shards))
    if len(set(copies)) < len(copies):
        raise command_error("The masters share replicas. fix: wait until a failover has ended, and try again")
    elections = select_elections(target, copies, redis_cluster=topology.cluster)
    voters_target = parse_voters_target(voter_settings)
    statuses = await read_all_voters(voters_target)
    state = find_existing_state(statuses, [shard.copies for shard in shards])
    if state is None:
        state = QuorumState(
            cluster_id=secrets.token_hex(8),
            voters=dict(enumerate(map(str, voters_target.seeds), start=1)),
            shards=tuple(shards),
            copies_min=copies_min,
            redis_cluster=topology.cluster,
            elections_by_redis=True,
            redis_elections=await elections.read_settings(),
        ).with_event(int(time.time() * 1000), "the cluster was created: Redis still selects the masters")
        await join_all(voters_target, state, statuses)
    elif not state.elections_by_redis:
        raise command_error("The voters select the masters already. fix: to go back, add --back")
    await elections.prepare()
    async with hold_term_with_state(state, voters_target.seed_access):
        return state  # winning a term has stored it at all voters


async def finish(old_settings: Settings, voter_settings: Settings) -> QuorumState:
    """Switch the elections of Redis off, and let the voters select the masters.

    Returns the state when all copies are in sync. Raises `StorageError` if one is not, before or after the change.
    """
    async with ObservedCluster.open(old_settings, voter_settings) as cluster:
        if cluster.state.elections_by_redis:
            await cluster.wait_in_sync("Nothing was changed")
        await cluster.elections.switch_off(cluster.state)
        await change_state(voter_settings, lambda state: _set_selector(state, by_redis=False), BY_VOTERS)
        return await cluster.wait_in_sync("The voters select the masters now")


async def go_back(old_settings: Settings, voter_settings: Settings) -> QuorumState:
    """Let Redis or Sentinel select the masters again, as before `finish`, and return the state.

    All copies must be in sync, because Redis may promote any of them. If one is not after the voters have stopped
    selecting, they take over again, and `StorageError` is raised.
    """
    async with ObservedCluster.open(old_settings, voter_settings) as cluster:
        if not cluster.state.elections_by_redis:
            await cluster.wait_in_sync("Nothing was changed")
            await change_state(voter_settings, lambda state: _set_selector(state, by_redis=True), BY_REDIS)
            try:
                await cluster.wait_in_sync("The voters still select the masters")
            except StorageError:
                await change_state(voter_settings, lambda state: _set_selector(state, by_redis=False), BY_VOTERS)
                raise
        await cluster.elections.switch_on(cluster.state)
        return cluster.state


def _set_selector(state: QuorumState, *, by_redis: bool) -> QuorumState:
    """Return the state in which Redis, or else the voters, select the masters.

    If that is a change, each shard gets a new epoch, so that late orders of a former leader have no effect.
    """
    if state.elections_by_redis == by_redis:
        return state
    shards = tuple(replace(shard, epoch=shard.epoch + 1) for shard in state.shards)
    return replace(state, shards=shards, elections_by_redis=by_redis)


class ObservedCluster:
    """The state of the voters, and an observer for each copy, while a command runs."""

    def __init__(self, voter_settings: Settings, access: Access, elections: RedisElections, state: QuorumState) -> None:
        self._voter_settings = voter_settings
        self.elections = elections
        self.state = state
        get_copies = (lambda: state.all_copies) if state.redis_cluster else None
        self._observers: dict[str, Observer] = {}
        for shard in state.shards:
            key = copy_list_key(state, shard)
            for copy in shard.copies:
                self._observers[copy] = Observer(
                    copy, access, key=key, copy_timeout_s=COPY_TIMEOUT_S, changed=asyncio.Event(), get_copies=get_copies
                )

    @classmethod
    @contextlib.asynccontextmanager
    async def open(cls, old_settings: Settings, voter_settings: Settings) -> AsyncIterator[ObservedCluster]:
        """Read the newest state, and observe all its copies until the block ends."""
        target = _parse_old_target(old_settings)
        state = await newest_state(voter_settings)
        elections = select_elections(target, state.all_copies, redis_cluster=state.redis_cluster)
        cluster = cls(voter_settings, target.access, elections, state)
        tasks = [start_own_task(observer.run()) for observer in cluster._observers.values()]
        try:
            yield cluster
        finally:
            await cancel_and_wait(*tasks)

    async def wait_in_sync(self, consequence: str) -> QuorumState:
        """Wait until a voter leads, and all replicas have caught up with their masters. Update `state`, and return it.

        After `IN_SYNC_S`, raises `StorageError` that names the first copy that is not in sync. `consequence` is added
        to its message, and says what the command has done so far, such as "Nothing was changed".
        """
        end_offsets: dict[str, int] = {}
        deadline_s = time.monotonic() + IN_SYNC_S
        while True:
            newest = await newest_status(self._voter_settings)
            assert newest.state is not None
            self.state = newest.state
            lagging_copies = [
                self._find_lagging_copy(shard, newest.entry.term, end_offsets) for shard in self.state.shards
            ]
            if not any(lagging_copies):
                return self.state
            if time.monotonic() > deadline_s:
                copy = next(filter(None, lagging_copies))
                raise command_error(f"{copy} is not in sync. {consequence}. fix: start it, and try again")
            await asyncio.sleep(POLL_INTERVAL_S)

    def _find_lagging_copy(self, shard: Shard, term: int, end_offsets: dict[str, int]) -> str | None:
        """Return the address of a copy of the shard that is not in sync yet, or None if all are.

        The master itself is returned until the voters' leader of `term` has written a copy list to it that names all
        copies. From then on, acks=all waits for all of them.

        The replicas must also have the writes from before that. So the master's offset is saved in `end_offsets` when
        the list is first observed, and each replica must reach it. Pass the same dict to each call.
        """
        master = self._observers[shard.master].get_observation(COPY_TIMEOUT_S)
        if master is None:
            return shard.master
        has_complete_list = master.list_version == (shard.epoch, term) and master.listed == set(shard.copies)
        if not has_complete_list:
            return shard.master
        end_offset = end_offsets.setdefault(f"{master.run_id} {shard.epoch} {term}", master.offset)
        for copy in shard.copies:
            if copy not in shard.in_sync:
                return copy
            if copy != shard.master and master.acked.get(copy, 0) < end_offset:
                return copy
        return None


# --- before: is the system one that voters can take over? -------------------------------------------------------


def _parse_old_target(old_settings: Settings) -> Target:
    """Return the servers of the URL that workers have had so far. Raises `StorageError` if voters cannot adopt them."""
    name = format_storage_name(old_settings.storage_url)
    if is_embedded(old_settings.storage_url):
        raise build_url_error(f"{name} belongs to one machine. fix: redbroker dev --copies 3")
    target = parse_target(old_settings)
    if target.voters:
        raise build_url_error(f"{name} has voters already. fix: pass the URL that workers had before")
    if not target.seeds[0].port:
        raise build_url_error(f"{name} is a unix socket, which other machines cannot reach. fix: redis://HOST:PORT")
    if target.access.database:
        raise build_url_error(f"{name} uses database {target.access.database}. Voters support only database 0.")
    return target


async def _examine_shard(master: Master, access: Access, *, redis_cluster: bool) -> Shard:
    """Check a master and its replicas, and return them as a shard. Raises `StorageError` if voters could not lead it.

    Only the master counts as in sync at first. If earlier voters have left their copy list on the master, the shard's
    epoch is one above that of the list, because the master rejects orders with an older epoch.
    """
    name = str(master.address)
    master_info = await _inspect_server(name, access, redis_cluster=redis_cluster)
    if master_info["role"] != "master":
        raise command_error(f"{name} is no master any more. fix: wait until the failover has ended, and try again")
    run_ids = {name: master_info["run_id"]}
    for replica in master_info["replicas"].split():
        replica_info = await _inspect_server(replica, access, redis_cluster=redis_cluster, master=name)
        run_ids[replica] = replica_info["run_id"]
        is_same_server_twice = len(set(run_ids.values())) < len(run_ids)
        if replica_info["role"] == "master" or is_same_server_twice:
            raise command_error(
                f"{name} lists a replica as {replica}, but another server replies there."
                " fix: set replica-announce-ip and replica-announce-port on the replica"
            )
        if replica_info["replicas"]:
            raise command_error(f"{replica} is a replica, and has replicas of its own. fix: let these follow {name}")
    replica_count = len(run_ids) - 1  # without the master
    if int(master_info["connected_slaves"]) > replica_count:
        raise command_error(
            f"{name} lists two replicas under the same name. fix: set replica-announce-port to each replica's own port"
        )
    if master.replicas > replica_count:
        raise command_error(
            f"{name} has {master.replicas} replicas, but only {replica_count} are connected. fix: start the others,"
            " or remove them from Sentinel (SENTINEL RESET) or from the cluster (CLUSTER FORGET)"
        )
    slots = master.ranges if redis_cluster else ALL_SLOTS
    key = copies_key(slots[0][0] if redis_cluster else None)
    (epoch,) = await ask_all(master.address, access, ("HGET", key, "epoch"))
    return Shard(
        master=name,
        copies=tuple(run_ids),
        in_sync={name: master_info["run_id"]},
        epoch=int(epoch or 0) + 1,
        slots=slots,
    )


async def _inspect_server(server: str, access: Access, *, redis_cluster: bool, master: str = "") -> dict[str, str]:
    """Return the INFO fields of a server, and under `replicas` the addresses of its replicas, separated by spaces.

    Raises `StorageError` if it does not reply, or if its user may not do what voters do. For a replica, `master` is the
    server that lists it; it is only used in the message.
    """
    role_probe = ("CLUSTER", "FAILOVER", "none") if redis_cluster else ("REPLICAOF", "127.0.0.1", "none")
    probes = (role_probe, ("CONFIG", "SET", "redbroker-none", "1"))  # wrong arguments: only the permission is tested
    try:
        address = parse_address(server)
        server_info, replication_info, *probe_replies = await ask_allowing_errors(
            address, access, ("INFO", "server"), ("INFO", "replication"), *probes
        )
    except OSError as error:
        reason = str(error) or "timeout"
        if not master:
            raise command_error(f"Redis at {server} does not reply: {reason}") from None
        raise command_error(
            f"{master} lists a replica as {server}, which cannot be reached: {reason}. fix: set replica-announce-ip"
            " and replica-announce-port on it; if it is a migration tool, stop it"
        ) from None
    for reply in (server_info, replication_info, *probe_replies):
        if str(reply).startswith(FORBIDDEN):
            raise command_error(
                f"Redis at {server} forbids what voters need: {reply}. A managed Redis selects its masters itself:"
                " keep its URL. On a server of your own, change the ACL of the user"
            )
    replicas = " ".join(
        f"{host.decode()}:{port.decode()}" for host, port in parse_replication_clients(replication_info)
    )
    return {**parse_info(server_info), **parse_info(replication_info), "replicas": replicas}
