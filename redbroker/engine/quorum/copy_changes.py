"""Adds, removes and promotes copies: `redbroker cluster add-copy`, `remove-copy`, `lead` and `elect`.

Only `lead` gives orders to the servers itself, because writes wait meanwhile. All others leave that to the keepers.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode
from redbroker.engine.quorum.admission import check_data, check_users, examine, list_epoch
from redbroker.engine.quorum.changes import change, failure, newest_state, reign, store, target_of
from redbroker.engine.quorum.cluster_node import list_key
from redbroker.engine.quorum.orders import Orders
from redbroker.engine.quorum.reign import Reign
from redbroker.engine.redis.connection import CommandRejected
from redbroker.engine.redis.discovery import ask, read_info
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import StorageError, parse_info, read_address
from redbroker.machines.quorum.shard import Follow, Lead
from redbroker.machines.quorum.state import QuorumState, Shard

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

CARRIED_OUT_S = 15.0
"""How long a command waits until the keepers have carried out its change."""
POLL_S = 0.01
CATCH_UP_S = 1.0
"""How long writes may wait for the new master. It is shorter than the silence after which a keeper leads."""
PAUSE_MS = 5_000
"""The pause ends by itself after so long, if the command is killed."""


async def add_copy(settings: Settings, index: int, copy: str, *, overwrite: bool = False) -> QuorumState:
    """Add a server to a shard. It copies the data, and is then in sync."""
    access = target_of(settings).access
    newest = await newest_state(settings)
    _check_new(newest, index, copy)
    master = newest.shards[index].master
    servers = await examine([copy, master], access)
    if servers[copy].list_of and not servers[copy].continues(servers[master]) and not overwrite:
        raise failure(
            f"{copy} is a copy of another cluster, or was one. fix: if its data is not needed, add --overwrite"
        )
    check_data(servers[master], [servers[copy]], [copy] if overwrite else [])
    await check_users(master, [copy], access)
    others = [other for shard in newest.shards for other in shard.copies]
    run_ids = await asyncio.gather(*(find_run_id(other, access) for other in others))
    if servers[copy].run_id in run_ids:
        raise failure(f"{copy} is {others[run_ids.index(servers[copy].run_id)]}, which is a copy already")
    foreign, _, _ = servers[copy].list_of or (0, 0, 0)

    def added(state: QuorumState) -> QuorumState:
        _check_new(state, index, copy)
        shard = state.shards[index]
        epoch = shard.epoch if foreign <= shard.epoch else foreign + 1  # a server obeys no older epoch than it knows
        return state.with_shard(index, replace(shard, copies=(*shard.copies, copy), epoch=epoch))

    return await change(settings, added, f"{copy} was added")


def _check_new(state: QuorumState, index: int, copy: str) -> None:
    shard_of(state, index)
    for number, shard in enumerate(state.shards):
        if copy in shard.copies:
            raise failure(f"{copy} is already a copy of shard {number}")


async def remove_copy(settings: Settings, index: int, copy: str) -> QuorumState:
    """Remove a replica. Returns when acks=all no longer waits for it: then its server may be stopped."""

    def removed(state: QuorumState) -> QuorumState:
        shard = shard_of(state, index)
        check_copy_of(shard, index, copy)
        if copy == shard.master:
            other = next((each for each in shard.in_sync if each != copy), "COPY")
            raise failure(f"{copy} is the master. fix: first redbroker cluster lead {index} {other}")
        in_sync = {each: run_id for each, run_id in shard.in_sync.items() if each != copy}
        if len(in_sync) < state.copies_min and copy in shard.in_sync:
            raise failure(
                f"Writes with acks=all need {state.copies_min} copies in sync, and without {copy} there is"
                f" {len(in_sync)}. fix: first add another copy, or start those that are missing"
            )
        copies = tuple(each for each in shard.copies if each != copy)
        return state.with_shard(index, replace(shard, copies=copies, in_sync=in_sync))

    state = await change(settings, removed, f"{copy} was removed")
    await wait_for_master(settings, index, f"acks=all still waits for {copy}", without=copy)
    return state


async def lead(settings: Settings, index: int, copy: str) -> QuorumState:
    """Make an in-sync copy the master, without losing writes that were acknowledged with acks=1.

    The old master rejects no write meanwhile: it lets them wait until the new one has everything.
    """
    access = target_of(settings).access
    newest = await newest_state(settings)
    shard = shard_of(newest, index)
    check_copy_of(shard, index, copy)
    if copy == shard.master:
        return newest
    if copy not in shard.in_sync:
        raise failure(
            f"{copy} is not in sync. fix: wait until redbroker cluster status shows that it is;"
            " if no copy in sync will ever be back: redbroker cluster elect"
        )
    for each in (copy, shard.master):
        if (run_id := await find_run_id(each, access)) != shard.in_sync.get(each):
            raise failure(f"{each} {'was restarted' if run_id else 'does not reply'}. fix: wait a moment")
    if (await read_info(read_address(copy), access, "replication")).get("master_link_status") != "up":
        raise failure(f"{copy} is not connected to the master. fix: read the log of this server")
    await check_users(shard.master, [copy], access)
    async with reign(settings) as won:
        now = won.state.shards[index]  # another copy may have changed meanwhile
        if (
            any(now.in_sync.get(each) != shard.in_sync[each] for each in (copy, shard.master))
            or now.epoch != shard.epoch
        ):
            raise failure(f"Shard {index} has changed meanwhile. fix: repeat the command")
        await _hand_over(won, index, now, copy, access)
        state = won.state
    await wait_for_master(settings, index, f"{copy} is not the master yet")
    return state


async def _hand_over(won: Reign, index: int, shard: Shard, copy: str, access: Access) -> None:
    old = read_address(shard.master)
    new = replace(shard, master=copy, epoch=shard.epoch + 1)
    pause = ("CLIENT", "PAUSE", PAUSE_MS, "WRITE")
    key = list_key(won.state, shard)
    orders = Orders(access, won.term, redis_cluster=won.state.redis_cluster)

    async def has_everything() -> bool:
        return int((await read_info(read_address(copy), access, "replication")).get("slave_repl_offset", 0)) >= end

    async def is_replica() -> bool:
        return (await read_info(old, access, "replication"))["role"] != "master"

    resumes = True
    try:
        await ask(old, access, pause)
        end = int((await read_info(old, access, "replication"))["master_repl_offset"])
        if not await until(has_everything, CATCH_UP_S):
            raise failure(
                f"{copy} did not catch up within {CATCH_UP_S:g} s, so {shard.master} remains the master."
                " fix: repeat the command when there are fewer writes",
                ErrorCode.REQUEST_TIMED_OUT,
            )
        await ask(old, access, pause)  # the time begins again
        resumes = False  # what the old master accepted from now on would be lost
        await store(won, lambda state: state.with_shard(index, new), f"{copy} is the new master by command")
        with suppress(OSError, CommandRejected, StorageError):  # a keeper repeats what fails
            await orders.lead(Lead(copy, frozenset(shard.in_sync)), shard.in_sync[copy], new, key)
            follows = (
                orders.follow(Follow(each, copy), run_id, new.epoch, key)
                for each, run_id in shard.in_sync.items()
                if each != copy
            )
            await asyncio.gather(*follows, return_exceptions=True)
            resumes = await until(is_replica, CATCH_UP_S)
    finally:
        if resumes:
            with suppress(OSError, StorageError):
                await ask(old, access, ("CLIENT", "UNPAUSE"))


async def until(condition: Callable[[], Awaitable[bool]], within_s: float) -> bool:
    """Wait for a condition. Returns False if it is not true in time."""
    deadline = time.monotonic() + within_s
    while not await condition():
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(POLL_S)
    return True


async def elect(settings: Settings, index: int, copy: str) -> QuorumState:
    """Make a copy the master that is not in sync: it may lack acknowledged writes. Returns when it is the master."""
    shard, run_id = await check_lost(settings, index, copy)
    lists = await asyncio.gather(*(list_epoch(each, shard, target_of(settings).access) for each in shard.copies))

    def elected(state: QuorumState) -> QuorumState:
        if state.shards[index] != shard:
            raise failure(f"Shard {index} has changed meanwhile. fix: look at redbroker cluster status")
        epoch = max(shard.epoch, *lists) + 1  # a restored backup of another cluster can have a newer list
        return state.with_shard(index, replace(shard, master=copy, epoch=epoch, in_sync={copy: run_id}))

    event = f"{copy} is the new master by command, and may lack acknowledged writes"
    state = await change(settings, elected, event)
    await wait_for_master(settings, index, f"{copy} is not the master yet")
    return state


async def check_lost(settings: Settings, index: int, copy: str) -> tuple[Shard, str]:
    """Check that no copy with all acknowledged writes is running. Returns the shard, and the run id of `copy`."""
    access = target_of(settings).access
    newest = await newest_state(settings)
    shard = shard_of(newest, index)
    check_copy_of(shard, index, copy)
    found = await asyncio.gather(*(find_run_id(each, access) for each in shard.copies))
    run_ids = dict(zip(shard.copies, found, strict=True))
    complete = [each for each, run_id in shard.in_sync.items() if run_ids[each] == run_id]
    if not complete and run_ids[shard.master] and copy != shard.master:
        complete = [shard.master] if newest.redis_cluster or await list_epoch(shard.master, shard, access) else []
    if complete:
        first = "" if shard.master in complete else f"wait until {complete[0]} is the master, then "
        raise failure(
            f"{complete[0]} runs, and has all acknowledged writes, so nothing needs to be lost."
            f" fix: {first}redbroker cluster lead {index} {copy}"
        )
    run_id = run_ids[copy]
    if run_id is None:
        raise failure(f"{copy} does not reply. fix: start it")
    if not await read_info(read_address(copy), access, "keyspace"):
        for other in shard.copies:
            if run_ids[other] and await read_info(read_address(other), access, "keyspace"):
                raise failure(f"{copy} is empty, and {other} has data. fix: redbroker cluster elect {index} {other}")
    return shard, run_id


async def set_copies_min(settings: Settings, number: int) -> QuorumState:
    """Change how many copies stay in sync."""

    def changed(state: QuorumState) -> QuorumState:
        for index, shard in enumerate(state.shards):
            if len(shard.in_sync) < number:
                raise failure(
                    f"Shard {index} has {len(shard.in_sync)} copies in sync, so writes with acks=all would stop."
                    f" fix: first redbroker cluster add-copy {index} HOST:PORT"
                )
        return replace(state, copies_min=number)

    return await change(settings, changed, f"writes with acks=all need {number} in sync")


async def find_run_id(copy: str, access: Access) -> str | None:
    """The run id of a server; None if it does not reply."""
    with suppress(OSError, StorageError):
        return (await read_info(read_address(copy), access, "server"))["run_id"]
    return None


def shard_of(state: QuorumState, index: int) -> Shard:
    """A shard by its number. Raises `StorageError`."""
    if not 0 <= index < len(state.shards):
        last = len(state.shards) - 1
        raise failure(f"There is no shard {index}. fix: use {f'a number from 0 to {last}' if last else '0'}")
    return state.shards[index]


def check_copy_of(shard: Shard, index: int, copy: str) -> None:
    """Raise `StorageError` if the shard has no such copy."""
    if copy not in shard.copies:
        raise failure(f"Shard {index} has no copy {copy}. Its copies: {', '.join(shard.copies)}")


async def wait_for_master(settings: Settings, index: int, otherwise: str, without: str = "") -> None:
    """Wait until the master has the copy list of its present epoch, and the list does not name `without`."""
    access = target_of(settings).access

    async def is_right() -> bool:
        with suppress(OSError, StorageError):
            state = await newest_state(settings)
            shard = state.shards[index]
            asked = (("INFO", "replication"), ("HMGET", list_key(state, shard), "epoch", "required"))
            info, (epoch, required) = await ask(read_address(shard.master), access, *asked)
            is_master = parse_info(info)["role"] == "master" and epoch == b"%d" % shard.epoch
            return is_master and without not in required.decode().split()
        return False

    if not await until(is_right, CARRIED_OUT_S):
        raise failure(
            f"The change is stored, but {otherwise}. fix: wait, and look at redbroker cluster status",
            ErrorCode.REQUEST_TIMED_OUT,
        )
