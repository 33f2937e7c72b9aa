"""Creates a cluster: `redbroker cluster init`. Everything is checked before anything is changed.

    check the voters and the servers ──► each voter joins, still without a state ──► the first one receives the state
    ──► a short reign stores it at all voters ──► a keeper makes the masters

After an interruption, the same command continues: a voter without a state has promised nothing, so it may join again.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from redbroker.engine.keys import copies_key
from redbroker.engine.quorum.admission import Server, check_data, check_users, examine
from redbroker.engine.quorum.changes import ask_voters, failure, join, reign_of, target_of
from redbroker.engine.quorum.copy_changes import wait_for_master
from redbroker.engine.redis.discovery import ask, discover, reason
from redbroker.engine.redis.target import Access, Target
from redbroker.engine.storage import StorageError, read_address
from redbroker.machines.quorum.report import VoterStatus
from redbroker.machines.quorum.state import ALL_SLOTS, QuorumState, Shard

if TYPE_CHECKING:
    from redbroker.engine.redis.checks import Finding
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
    target = target_of(settings)
    voters = await free_voters(target)
    created = created_before(voters, shards)
    if created is None:
        plan = await _plan(target, shards, copies_min, overwrite, new_voters)
        await join_all(target, plan.state, voters)
    else:
        plan = Plan(created, (), exists=True)
    async with reign_of(plan.state, target.seed_access):
        pass
    for index, shard in enumerate(plan.state.shards):
        await wait_for_master(settings, index, f"{shard.master} is not the master yet")
    return plan


async def free_voters(target: Target) -> dict[str, VoterStatus]:
    """The status of each voter. Raises `StorageError` if one does not reply."""
    voters: dict[str, VoterStatus] = {}
    for voter, status in (await ask_voters(target.seeds, target.seed_access)).items():
        if isinstance(status, StorageError):
            raise status
        if isinstance(status, Exception):
            tls, other = ("with", "redis") if target.seed_access.tls else ("without", "rediss")
            raise failure(
                f"The voter {voter} does not reply {tls} TLS ({reason(status)}). fix: start it: redbroker voter; if it"
                f" runs, try --voters {other}+voters://{','.join(map(str, target.seeds))}"
            )
        voters[voter] = status
    if len(voters) < len(target.seeds):
        raise failure("A voter is named twice. fix: name each once")
    return voters


def created_before(voters: dict[str, VoterStatus], shards: Sequence[Sequence[str]]) -> QuorumState | None:
    """The state of an earlier `init` with the same servers. Raises `StorageError` if there is another cluster."""
    with_state = {voter: status for voter, status in voters.items() if status.entry.state}
    if not with_state:
        return None
    voter, newest = max(with_state.items(), key=lambda each: each[1].entry)
    state = newest.state
    assert state is not None
    same = set(state.voters.values()) == set(voters) and all(
        status.cluster_id in ("", state.cluster_id) for status in voters.values()
    )
    if not same or sorted(sorted(each.copies) for each in state.shards) != sorted(map(sorted, shards)):
        raise failure(
            f"{voter} is a voter of another cluster ({state.cluster_id}: {', '.join(state.voters.values())})."
            " fix: name other voters; to give up that cluster, stop its voters and delete their folders"
        )
    for emptied in (voter for voter, status in voters.items() if not status.cluster_id):
        raise failure(
            f"The cluster exists, and its voter {emptied} has lost its data."
            f" fix: redbroker cluster remove-voter {emptied}, then add-voter {emptied}"
        )
    return state


async def _plan(
    target: Target, shards: Sequence[Sequence[str]], copies_min: int, overwrite: Collection[str], new_voters: bool
) -> Plan:
    """Check the servers, and return the first state."""
    copies = [copy for shard in shards for copy in shard]
    if twice := [copy for copy, count in Counter(copies).items() if count > 1]:
        raise failure(f"{twice[0]} is named twice. fix: a server is one copy of one shard")
    servers = await examine(copies, target.access)
    redis_cluster = any(server.info.get("cluster_enabled") == "1" for server in servers.values())
    planned = (
        await shards_of_cluster(copies[0], target.access)
        if redis_cluster
        else [
            Shard(each[0], tuple(each), {}, slots=slots)
            for each, slots in zip(shards, divide_slots(len(shards)), strict=True)
        ]
    )
    for shard in planned:
        await check_users(shard.master, (copy for copy in shard.copies if copy != shard.master), target.access)
    epoch = 1
    for shard in () if redis_cluster else planned:
        epoch = max(epoch, _check_shard(shard, servers, copies_min, overwrite, new_voters))
    if redis_cluster:
        servers |= await examine((each.master for each in planned), target.access)
        epoch = max(await asyncio.gather(*(_first_epoch(each, target.access, new_voters) for each in planned)))
    state = QuorumState(
        cluster_id=secrets.token_hex(8),
        voters=dict(enumerate(map(str, target.seeds), 1)),
        shards=tuple(
            replace(each, in_sync={each.master: servers[each.master].run_id}, epoch=epoch) for each in planned
        ),
        copies_min=copies_min,
        redis_cluster=redis_cluster,
    ).with_event(int(time.time() * 1000), "the cluster was created")
    return Plan(state, [finding for server in servers.values() for finding in server.findings])


def _check_shard(
    shard: Shard, servers: dict[str, Server], copies_min: int, overwrite: Collection[str], new_voters: bool
) -> int:
    """Raise `StorageError` if the copies do not fit together. Returns the first epoch."""
    if len(shard.copies) < copies_min:
        raise failure(
            f"A shard has {len(shard.copies)} copies, and writes with acks=all would need {copies_min} in sync."
            " fix: name more copies, or lower --copies-min"
        )
    master, *others = (servers[copy] for copy in shard.copies)
    lists = {each.address: each.list_of for each in (master, *others) if each.list_of}
    if not lists:
        check_data(master, others, overwrite)
        return 1
    _check_voters(next(iter(lists)), new_voters)
    newest = max(lists, key=lambda copy: lists[copy] or (0, 0, 0))
    if lists[newest] != master.list_of and master.address not in overwrite:
        raise failure(f"{newest} was in sync after {master.address}. fix: name {newest} first")
    check_data(master, others, overwrite)
    return max(epoch for epoch, _, _ in filter(None, lists.values())) + 1


async def _first_epoch(shard: Shard, access: Access, new_voters: bool) -> int:
    """The first epoch of a shard in a Redis Cluster. It is higher than that of former voters."""
    key = copies_key(shard.slots[0][0])
    (epoch,) = await ask(read_address(shard.master), access, ("HGET", key, "epoch"))
    if epoch is not None:
        _check_voters(shard.master, new_voters)
    return int(epoch or 0) + 1


def _check_voters(copy: str, new_voters: bool) -> None:
    """Raise `StorageError` if the former voters of a copy may still run."""
    if not new_voters:
        raise failure(
            f"{copy} is a copy of another cluster, or was one. fix: name other servers; if the voters of"
            " that cluster are lost or stopped for good, add --new-voters"
        )


async def join_all(target: Target, state: QuorumState, voters: dict[str, VoterStatus]) -> None:
    """Make the voters members of the new cluster. Only the first one has the state until a reign stores it."""
    for number, voter in state.voters.items():
        await join(voter, voters[voter], state.cluster_id, number, target.seed_access)
    first = ("JOIN", state.cluster_id, 1, state.to_json())
    await ask(read_address(state.voters[1]), target.seed_access, first)


async def shards_of_cluster(server: str, access: Access) -> list[Shard]:
    """The shards of a Redis Cluster, from any of its servers."""
    found = await discover(Target((read_address(server),), access))
    return [
        Shard(
            str(master.address),
            tuple(map(str, (master.address, *(each.address for each in master.named_replicas if each.address)))),
            {},
            slots=master.ranges,
        )
        for master in found.masters
    ]


def divide_slots(shards: int) -> list[tuple[tuple[int, int], ...]]:
    """Equal ranges of hash slots for each shard."""
    (first, last) = ALL_SLOTS[0]
    bounds = [first + (last + 1) * index // shards for index in range(shards + 1)]
    return [((start, end - 1),) for start, end in pairwise(bounds)]
