"""Adds, removes and promotes copies: `redbroker cluster add-copy`, `remove-copy`, `lead` and `elect`.

Only `lead` gives orders to the servers itself, because writes wait meanwhile. All others leave that to the keepers.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode
from redbroker.engine.redis.connection import CommandRejected
from redbroker.engine.redis.queries import ask, read_info
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import StorageError, parse_address, parse_info
from redbroker.features.quorum.admission import check_data, check_users, examine, read_list_epoch
from redbroker.features.quorum.changes import (
    change_state,
    command_error,
    hold_term,
    newest_state,
    parse_voters_target,
    store_change,
)
from redbroker.features.quorum.cluster_node import copy_list_key
from redbroker.features.quorum.orders import Orders
from redbroker.features.quorum.rules.shard import Follow, Lead
from redbroker.features.quorum.rules.state import QuorumState, Shard
from redbroker.features.quorum.won_term import WonTerm

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

KEEPER_TIMEOUT_S = 15.0
"""How long a command waits until the keepers have carried out its change."""
POLL_S = 0.01
CATCH_UP_S = 1.0
"""How long writes may wait for the new master. It is shorter than the silence after which a keeper leads."""
PAUSE_MS = 5_000
"""The pause ends by itself after so long, if the command is killed."""


async def add_copy(settings: Settings, index: int, copy: str, *, overwrite: bool = False) -> QuorumState:
    """Add a server to a shard, and return the stored state. A keeper then makes it a replica, and brings it in sync.

    Raises `StorageError` if it is a copy already, lacks Redis users of the master, or has data of its own that
    `overwrite` does not allow to delete.
    """
    access = parse_voters_target(settings).access
    newest = await newest_state(settings)
    _check_new_copy(newest, index, copy)
    master = newest.shards[index].master
    servers = await examine([copy, master], access)
    foreign_list = servers[copy].list_version  # only a server that has had voters has a copy list
    if foreign_list and not servers[copy].is_contained_in(servers[master]) and not overwrite:
        raise command_error(
            f"{copy} is a copy of another cluster, or was one. fix: if its data is not needed, add --overwrite"
        )
    check_data(servers[master], [servers[copy]], overwrite=[copy] if overwrite else [])
    await check_users(master, [copy], access)
    others = newest.all_copies
    run_ids = await asyncio.gather(*(find_run_id(other, access) for other in others))
    if servers[copy].run_id in run_ids:
        other_name = others[run_ids.index(servers[copy].run_id)]
        raise command_error(f"{copy} is {other_name}, which is a copy already")
    foreign_epoch = foreign_list.epoch if foreign_list else 0

    def add_to_state(state: QuorumState) -> QuorumState:
        _check_new_copy(state, index, copy)
        shard = state.shards[index]
        # The new copy rejects orders with an older epoch than that of its copy list, so the shard may need a newer one.
        epoch = shard.epoch if foreign_epoch <= shard.epoch else foreign_epoch + 1
        return state.with_shard(index, replace(shard, copies=(*shard.copies, copy), epoch=epoch))

    return await change_state(settings, add_to_state, f"{copy} was added")


def _check_new_copy(state: QuorumState, index: int, copy: str) -> None:
    """Raise `StorageError` if there is no shard with this index, or if any shard has this copy already."""
    get_shard(state, index)
    for shard_index, shard in enumerate(state.shards):
        if copy in shard.copies:
            raise command_error(f"{copy} is already a copy of shard {shard_index}")


async def remove_copy(settings: Settings, index: int, copy: str) -> QuorumState:
    """Remove a replica from the shard with this index, and return the stored state.

    This returns when acks=all no longer waits for the replica, so its server may then be stopped. Raises `StorageError`
    if it is the master, or if too few copies in sync would remain.
    """

    def remove_from_state(state: QuorumState) -> QuorumState:
        shard = get_shard(state, index)
        check_has_copy(shard, index, copy)
        if copy == shard.master:
            successor = next((other for other in shard.in_sync if other != copy), "COPY")
            raise command_error(f"{copy} is the master. fix: first redbroker cluster lead {index} {successor}")
        in_sync = {other: run_id for other, run_id in shard.in_sync.items() if other != copy}
        if len(in_sync) < state.copies_min and copy in shard.in_sync:
            raise command_error(
                f"Writes with acks=all need {state.copies_min} copies in sync, and without {copy} there is"
                f" {len(in_sync)}. fix: first add another copy, or start those that are missing"
            )
        copies = tuple(other for other in shard.copies if other != copy)
        return state.with_shard(index, replace(shard, copies=copies, in_sync=in_sync))

    state = await change_state(settings, remove_from_state, f"{copy} was removed")
    await wait_for_master(settings, index, f"acks=all still waits for {copy}", without=copy)
    return state


async def lead(settings: Settings, index: int, copy: str) -> QuorumState:
    """Make an in-sync copy the master, without losing writes that were acknowledged with acks=1.

    The old master rejects no write meanwhile: it lets them wait until the new one has everything. Returns the stored
    state when the copy is the master. Raises `StorageError`.
    """
    access = parse_voters_target(settings).access
    newest = await newest_state(settings)
    shard = get_shard(newest, index)
    check_has_copy(shard, index, copy)
    if copy == shard.master:
        return newest
    await _check_can_lead(shard, copy, access)
    async with hold_term(settings) as won_term:
        # The shard may have changed since the checks. Only its epoch, the master and `copy` must be the same.
        current = won_term.state.shards[index]
        both_in_sync = all(current.in_sync.get(server) == shard.in_sync[server] for server in (copy, shard.master))
        if not both_in_sync or current.epoch != shard.epoch:
            raise command_error(f"Shard {index} has changed meanwhile. fix: repeat the command")
        await _hand_over(won_term, index, current, copy, access)
        state = won_term.state
    await wait_for_master(settings, index, f"{copy} is not the master yet")
    return state


async def _check_can_lead(shard: Shard, copy: str, access: Access) -> None:
    """Raise `StorageError` unless the copy is in sync with a running master, connected to it, and has its users."""
    if copy not in shard.in_sync:
        raise command_error(
            f"{copy} is not in sync. fix: wait until redbroker cluster status shows that it is;"
            " if no copy in sync will ever be back: redbroker cluster elect SHARD HOST:PORT"
        )
    for server in (copy, shard.master):
        run_id = await find_run_id(server, access)
        if run_id != shard.in_sync.get(server):  # the run id with which the server came in sync
            problem = "was restarted" if run_id else "does not reply"
            raise command_error(f"{server} {problem}. fix: wait a moment")
    replication = await read_info(parse_address(copy), access, "replication")
    if replication.get("master_link_status") != "up":
        raise command_error(f"{copy} is not connected to the master. fix: read the log of this server")
    await check_users(shard.master, [copy], access)


async def _hand_over(won_term: WonTerm, index: int, shard: Shard, copy: str, access: Access) -> None:
    """Pause writes at the master, wait until `copy` has them all, then store and promote `copy` as the new master.

    Raises `StorageError` if the copy does not catch up, or the voters do not confirm. From the moment the change may be
    stored, the old master is unpaused only if it has become a replica. Otherwise its pause ends after `PAUSE_MS`.
    """
    old_master = parse_address(shard.master)
    new_shard = replace(shard, master=copy, epoch=shard.epoch + 1)
    pause = ("CLIENT", "PAUSE", PAUSE_MS, "WRITE")
    key = copy_list_key(won_term.state, shard)
    orders = Orders(access, won_term.term, redis_cluster=won_term.state.redis_cluster)

    async def copy_has_caught_up() -> bool:
        replication = await read_info(parse_address(copy), access, "replication")
        return int(replication.get("slave_repl_offset", 0)) >= end_offset

    async def old_master_is_replica() -> bool:
        replication = await read_info(old_master, access, "replication")
        return replication["role"] != "master"

    may_unpause = True
    try:
        await ask(old_master, access, pause)
        master_info = await read_info(old_master, access, "replication")
        end_offset = int(master_info["master_repl_offset"])
        if not await wait_until(copy_has_caught_up, CATCH_UP_S):
            raise command_error(
                f"{copy} did not catch up within {CATCH_UP_S:g} s, so {shard.master} remains the master."
                " fix: repeat the command when there are fewer writes",
                ErrorCode.REQUEST_TIMED_OUT,
            )
        await ask(old_master, access, pause)  # renew the pause, so that it lasts for the full `PAUSE_MS` from now
        may_unpause = False  # `copy` may be the master from now on, so writes to the old master would be lost
        await store_change(
            won_term, lambda state: state.with_shard(index, new_shard), f"{copy} is the new master by command"
        )
        with suppress(OSError, CommandRejected, StorageError):  # the next leader of the voters repeats failed orders
            await orders.lead(Lead(copy, required=frozenset(shard.in_sync)), shard.in_sync[copy], new_shard, key)
            follow_orders = []
            for other, run_id in shard.in_sync.items():
                if other != copy:
                    follow_orders.append(orders.follow(Follow(other, master=copy), run_id, new_shard.epoch, key))
            await asyncio.gather(*follow_orders, return_exceptions=True)
            may_unpause = await wait_until(old_master_is_replica, CATCH_UP_S)
    finally:
        if may_unpause:
            with suppress(OSError, StorageError):
                await ask(old_master, access, ("CLIENT", "UNPAUSE"))


async def wait_until(condition: Callable[[], Awaitable[bool]], within_s: float) -> bool:
    """Wait for a condition. Returns False if it is not true in time."""
    deadline = time.monotonic() + within_s
    while not await condition():
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(POLL_S)
    return True


async def elect(settings: Settings, index: int, copy: str) -> QuorumState:
    """Force a copy that is not in sync to become the master, although it may lack acknowledged writes.

    Returns the stored state when the copy is the master. Raises `StorageError` if `check_forced_election` does.
    """
    shard, run_id = await check_forced_election(settings, index, copy)
    access = parse_voters_target(settings).access
    list_epochs = await asyncio.gather(*(read_list_epoch(server, shard, access) for server in shard.copies))

    def elect_in_state(state: QuorumState) -> QuorumState:
        if state.shards[index] != shard:
            raise command_error(f"Shard {index} has changed meanwhile. fix: look at redbroker cluster status")
        # Servers reject orders with an older epoch than that of their copy list. In a restored backup of another
        # cluster, that epoch can be newer than the shard's.
        epoch = max(shard.epoch, *list_epochs) + 1
        return state.with_shard(index, replace(shard, master=copy, epoch=epoch, in_sync={copy: run_id}))

    event = f"{copy} is the new master by command, and may lack acknowledged writes"
    state = await change_state(settings, elect_in_state, event)
    await wait_for_master(settings, index, f"{copy} is not the master yet")
    return state


async def check_forced_election(settings: Settings, index: int, copy: str) -> tuple[Shard, str]:
    """Check that `copy` may be elected by force. Returns the shard, and the run id of `copy`.

    Raises `StorageError` if a copy with all acknowledged writes is running, so that nothing needs to be lost; if `copy`
    does not reply; or if it is empty while another copy has data.
    """
    access = parse_voters_target(settings).access
    newest = await newest_state(settings)
    shard = get_shard(newest, index)
    check_has_copy(shard, index, copy)
    replies = await asyncio.gather(*(find_run_id(server, access) for server in shard.copies))
    run_ids = dict(zip(shard.copies, replies, strict=True))
    # A copy has all acknowledged writes if it is in sync, and still has the same run id: it was not restarted.
    complete_copies = [server for server, run_id in shard.in_sync.items() if run_ids[server] == run_id]
    if not complete_copies and run_ids[shard.master] and copy != shard.master:
        # The master was restarted. It has kept its data if it still has a copy list.
        master_has_data = newest.redis_cluster or await read_list_epoch(shard.master, shard, access) > 0
        if master_has_data:
            complete_copies = [shard.master]
    if complete_copies and newest.failover_paused:
        raise command_error(
            f"Failovers are paused. fix: start {shard.master}; if it will never be back:"
            " redbroker cluster resume-failover --accept-loss"
        )
    if complete_copies:
        first_step = "" if shard.master in complete_copies else f"wait until {complete_copies[0]} is the master, then "
        raise command_error(
            f"{complete_copies[0]} runs, and has all acknowledged writes, so nothing needs to be lost."
            f" fix: {first_step}redbroker cluster lead {index} {copy}"
        )
    run_id = run_ids[copy]
    if run_id is None:
        raise command_error(f"{copy} does not reply. fix: start it")
    copy_is_empty = not await read_info(parse_address(copy), access, "keyspace")
    if copy_is_empty:
        for other in shard.copies:
            if run_ids[other] and await read_info(parse_address(other), access, "keyspace"):
                raise command_error(
                    f"{copy} is empty, and {other} has data. fix: redbroker cluster elect {index} {other}"
                )
    return shard, run_id


async def set_copies_min(settings: Settings, copies_min: int) -> QuorumState:
    """Store how many copies must stay in sync, and return the state. Raises `StorageError` if a shard has fewer now."""

    def set_in_state(state: QuorumState) -> QuorumState:
        for index, shard in enumerate(state.shards):
            if len(shard.in_sync) < copies_min:
                raise command_error(
                    f"Shard {index} has {len(shard.in_sync)} copies in sync, so writes with acks=all would stop."
                    f" fix: first redbroker cluster add-copy {index} HOST:PORT"
                )
        return replace(state, copies_min=copies_min)

    return await change_state(settings, set_in_state, f"writes with acks=all need {copies_min} in sync")


async def find_run_id(copy: str, access: Access) -> str | None:
    """Ask a server for its run id, which changes with each start. Returns None if it does not reply."""
    with suppress(OSError, StorageError):
        return (await read_info(parse_address(copy), access, "server"))["run_id"]
    return None


def get_shard(state: QuorumState, index: int) -> Shard:
    """Return the shard with this index. Raises `StorageError` if there is none."""
    if not 0 <= index < len(state.shards):
        last = len(state.shards) - 1
        valid_indexes = f"a number from 0 to {last}" if last else "0"
        raise command_error(f"There is no shard {index}. fix: use {valid_indexes}")
    return state.shards[index]


def check_has_copy(shard: Shard, index: int, copy: str) -> None:
    """Raise `StorageError` if the shard has no such copy."""
    if copy not in shard.copies:
        raise command_error(f"Shard {index} has no copy {copy}. Its copies: {', '.join(shard.copies)}")


async def wait_for_master(settings: Settings, index: int, timeout_reason: str, without: str = "") -> None:
    """Wait until the leader of the voters has carried out a stored change at the master of the shard with this index.

    That is so when the server is a master, and its copy list, which names the copies that acks=all waits for, has the
    shard's present epoch. If `without` is the address of a removed copy, the list must not name it any more.

    After `KEEPER_TIMEOUT_S`, raises `StorageError` with `timeout_reason` in its message.
    """
    access = parse_voters_target(settings).access

    async def is_carried_out() -> bool:
        with suppress(OSError, StorageError):
            state = await newest_state(settings)
            shard = state.shards[index]
            commands = (("INFO", "replication"), ("HMGET", copy_list_key(state, shard), "epoch", "required"))
            info, (epoch, required) = await ask(parse_address(shard.master), access, *commands)
            has_current_list = parse_info(info)["role"] == "master" and epoch == b"%d" % shard.epoch
            return has_current_list and without not in required.decode().split()
        return False

    if not await wait_until(is_carried_out, KEEPER_TIMEOUT_S):
        raise command_error(
            f"The change is stored, but {timeout_reason}. fix: wait, and look at redbroker cluster status",
            ErrorCode.REQUEST_TIMED_OUT,
        )
