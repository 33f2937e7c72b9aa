"""Creates a cluster: `redbroker cluster init`. Everything is checked before anything is changed.

    check the voters and the servers ──► each voter joins, still without a state ──► the first one receives the state
    ──► a short term stores it at all voters ──► a keeper makes the masters

After an interruption, the same command continues: a voter without a state has promised nothing, so it may join again.
"""

import asyncio
import secrets
import time
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import chain, pairwise
from typing import TYPE_CHECKING, NamedTuple

from redbroker.engine.keys import copies_key
from redbroker.engine.redis.discovery import discover
from redbroker.engine.redis.queries import ask, describe_connection_error
from redbroker.engine.redis.target import Access, Target
from redbroker.engine.storage import StorageError, parse_address
from redbroker.features.quorum.admission import Server, check_data, check_users, examine
from redbroker.features.quorum.changes import (
    ask_voters,
    command_error,
    hold_term_with_state,
    join_cluster,
    parse_voters_target,
)
from redbroker.features.quorum.copy_changes import wait_for_master
from redbroker.features.quorum.rules.report import VoterStatus
from redbroker.features.quorum.rules.state import ALL_SLOTS, QuorumState, Shard

if TYPE_CHECKING:
    from redbroker.engine.health.findings import Finding
    from redbroker.settings.config import Settings


class Plan(NamedTuple):
    """What `create` stores, and what is wrong with the servers."""

    state: QuorumState
    findings: Sequence[Finding]
    exists: bool = False
    """An earlier command has stored the state."""


async def create(
    settings: Settings,
    shards: Sequence[Sequence[str]],
    copies_min: int,
    *,
    overwrite: Collection[str] = (),
    new_voters: bool = False,
) -> Plan:
    """Create a cluster of the voters in `storage_url`. The first copy of each shard is its first master.

    `overwrite`: servers whose own data may be deleted. `new_voters`: the servers had other voters, which are lost.
    Raises `StorageError`.
    """
    target = parse_voters_target(settings)
    voters = await read_all_voters(target)
    existing_state = find_existing_state(voters, shards)
    if existing_state is None:
        plan = await _build_plan(target, shards, copies_min, overwrite, new_voters=new_voters)
        await join_all(target, plan.state, voters)
    else:
        plan = Plan(existing_state, findings=(), exists=True)
    async with hold_term_with_state(plan.state, target.seed_access):
        pass  # winning a term stores the state at all voters
    for index, shard in enumerate(plan.state.shards):
        await wait_for_master(settings, index, f"{shard.master} is not the master yet")
    return plan


async def read_all_voters(target: Target) -> dict[str, VoterStatus]:
    """Return the status of each voter, by address. Raises `StorageError` if one does not reply, or is named twice."""
    voters: dict[str, VoterStatus] = {}
    for voter, status in (await ask_voters(target.seeds, target.seed_access)).items():
        if isinstance(status, StorageError):
            raise status
        if isinstance(status, Exception):
            with_or_without = "with" if target.seed_access.tls else "without"
            other_scheme = "redis" if target.seed_access.tls else "rediss"
            raise command_error(
                f"The voter {voter} does not reply {with_or_without} TLS ({describe_connection_error(status)})."
                " fix: start it: `redbroker voter`; if it runs,"
                f" try --voters {other_scheme}+voters://{','.join(map(str, target.seeds))}"
            )
        voters[voter] = status
    if len(voters) < len(target.seeds):
        raise command_error("A voter is named twice. fix: name each once")
    return voters


def find_existing_state(voters: dict[str, VoterStatus], shards: Sequence[Sequence[str]]) -> QuorumState | None:
    """Return the state that an earlier command has stored for the same voters and shards, or None if no voter has one.

    Raises `StorageError` if the state is that of another cluster, or if one of its voters has lost its data.
    """
    with_state = [voter for voter, status in voters.items() if status.entry.state]
    if not with_state:
        return None
    newest_voter = max(with_state, key=lambda voter: voters[voter].entry)
    state = voters[newest_voter].state
    assert state is not None
    same_voters = set(state.voters.values()) == set(voters)
    # A voter with an empty cluster id belongs to no cluster. That is reported below.
    same_cluster = all(status.cluster_id in ("", state.cluster_id) for status in voters.values())
    stored_shards = sorted(sorted(shard.copies) for shard in state.shards)
    requested_shards = sorted(sorted(copies) for copies in shards)
    if not (same_voters and same_cluster and stored_shards == requested_shards):
        raise command_error(
            f"{newest_voter} is a voter of another cluster ({state.cluster_id}: {', '.join(state.voters.values())})."
            " fix: name other voters; to give up that cluster, stop its voters and delete their folders"
        )
    for voter, status in voters.items():
        if not status.cluster_id:
            raise command_error(
                f"The cluster exists, and its voter {voter} has lost its data."
                f" fix: `redbroker cluster remove-voter {voter}`, then `add-voter {voter}`"
            )
    return state


async def _build_plan(
    target: Target, shards: Sequence[Sequence[str]], copies_min: int, overwrite: Collection[str], new_voters: bool
) -> Plan:
    """Check the servers, and return the first state, in which only the masters are in sync. Raises `StorageError`.

    A Redis Cluster keeps its own shards. Otherwise the hash slots are divided evenly among `shards`. `overwrite` names
    servers whose data may be deleted. `new_voters` allows servers that have had other voters before.
    """
    copies = list(chain.from_iterable(shards))
    if repeated := [copy for copy, count in Counter(copies).items() if count > 1]:
        raise command_error(f"{repeated[0]} is named twice. fix: a server is one copy of one shard")
    servers = await examine(copies, target.access)
    redis_cluster = any(server.info.get("cluster_enabled") == "1" for server in servers.values())
    if redis_cluster:
        planned_shards = await discover_shards(copies[0], target.access)
    else:
        planned_shards = []
        for addresses, slots in zip(shards, divide_slots(len(shards)), strict=True):
            planned_shards.append(Shard(master=addresses[0], copies=tuple(addresses), in_sync={}, slots=slots))
    for shard in planned_shards:
        replicas = [copy for copy in shard.copies if copy != shard.master]
        await check_users(shard.master, replicas, target.access)
    if redis_cluster:
        servers |= await examine((shard.master for shard in planned_shards), target.access)
        epochs = await asyncio.gather(
            *(_read_first_epoch(shard, target.access, new_voters) for shard in planned_shards)
        )
    else:
        epochs = [_check_shard(shard, servers, copies_min, overwrite, new_voters) for shard in planned_shards]
    epoch = max(epochs)
    first_shards = []
    for shard in planned_shards:
        in_sync = {shard.master: servers[shard.master].run_id}
        first_shards.append(replace(shard, in_sync=in_sync, epoch=epoch))
    state = QuorumState(
        cluster_id=secrets.token_hex(8),
        voters=dict(enumerate(map(str, target.seeds), start=1)),
        shards=tuple(first_shards),
        copies_min=copies_min,
        redis_cluster=redis_cluster,
    ).with_event(int(time.time() * 1000), "the cluster was created")
    findings: list[Finding] = []
    for server in servers.values():
        findings.extend(server.findings)
    return Plan(state, findings)


def _check_shard(
    shard: Shard, servers: dict[str, Server], copies_min: int, overwrite: Collection[str], new_voters: bool
) -> int:
    """Check that the copies of `shard` can form a new shard, and return its first epoch.

    That is 1, unless earlier voters have left their copy list on one of the servers. Then `new_voters` must confirm
    that those voters are gone, the master must have the newest list, and the epoch is one above that list's.

    Raises `StorageError` if this is not so, if there are too few copies, or if a server that is not in `overwrite`
    could lose data.
    """
    if len(shard.copies) < copies_min:
        raise command_error(
            f"A shard has {len(shard.copies)} copies, and writes with acks=all would need {copies_min} in sync."
            " fix: name more copies, or lower --copies-min"
        )
    master, *others = (servers[copy] for copy in shard.copies)
    list_versions = {server.address: server.list_version for server in (master, *others) if server.list_version}
    if not list_versions:
        check_data(master, others, overwrite)
        return 1
    _require_new_voters(next(iter(list_versions)), new_voters)
    newest = max(list_versions, key=lambda copy: list_versions[copy])
    if list_versions[newest] != master.list_version and master.address not in overwrite:
        raise command_error(f"{newest} was in sync after {master.address}. fix: name {newest} first")
    check_data(master, others, overwrite)
    return list_versions[newest].epoch + 1


async def _read_first_epoch(shard: Shard, access: Access, new_voters: bool) -> int:
    """Return the first epoch for a new shard in a Redis Cluster.

    That is 1, unless earlier voters have left their copy list on the master. Then it is one above the epoch of that
    list, and `StorageError` is raised unless `new_voters` confirms that those voters are gone.
    """
    key = copies_key(shard.slots[0][0])
    (epoch,) = await ask(parse_address(shard.master), access, ("HGET", key, "epoch"))
    if epoch is not None:
        _require_new_voters(shard.master, new_voters)
    return int(epoch or 0) + 1


def _require_new_voters(copy: str, new_voters: bool) -> None:
    """Raise `StorageError` because `copy` has belonged to another cluster, unless `--new-voters` was passed."""
    if not new_voters:
        raise command_error(
            f"{copy} is a copy of another cluster, or was one. fix: name other servers; if the voters of"
            " that cluster are lost or stopped for good, add --new-voters"
        )


async def join_all(target: Target, state: QuorumState, voters: dict[str, VoterStatus]) -> None:
    """Make all voters members of the new cluster, and send its state to the first voter.

    The others receive the state when a leader is elected. `voters` has the present status of each, by address.
    """
    for voter_id, voter in state.voters.items():
        await join_cluster(voter, voters[voter], state.cluster_id, voter_id, target.seed_access)
    first_voter_id = 1
    join_with_state = ("JOIN", state.cluster_id, first_voter_id, state.to_json())
    await ask(parse_address(state.voters[first_voter_id]), target.seed_access, join_with_state)


async def discover_shards(server: str, access: Access) -> list[Shard]:
    """Ask any server of a Redis Cluster for its shards. No copy of them is in sync yet."""
    topology = await discover(Target((parse_address(server),), access))
    shards = []
    for master in topology.masters:
        address = str(master.address)
        replicas = [str(replica.address) for replica in master.named_replicas if replica.address]
        shards.append(Shard(master=address, copies=(address, *replicas), in_sync={}, slots=master.ranges))
    return shards


def divide_slots(shard_count: int) -> list[tuple[tuple[int, int], ...]]:
    """Divide all hash slots evenly, and return the ranges of each shard: one (first slot, last slot)."""
    first, last = ALL_SLOTS[0]
    bounds = [first + (last + 1) * index // shard_count for index in range(shard_count + 1)]
    return [((start, end - 1),) for start, end in pairwise(bounds)]
