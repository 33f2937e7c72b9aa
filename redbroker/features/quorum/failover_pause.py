"""Stops the voters from replacing masters while hash slots move: `redbroker cluster pause-failover`.

A move waits for no replica of its target, and the source deletes its keys at once. So for a moment, an in-sync copy can
lack acknowledged records, or not know that its master has their slots. The pause ends only after that moment.
"""

import asyncio
import re
import time
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode
from redbroker.engine.redis.queries import ask, read_pairs
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import parse_address, parse_info
from redbroker.features.quorum.changes import change_state, command_error, newest_state, parse_voters_target
from redbroker.features.quorum.cluster_node import SlotOwner, read_slot_owners
from redbroker.features.quorum.rules.state import QuorumState

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

CATCH_UP_S = 60.0
POLL_S = 0.2
DURABLE_CONFIG = {"appendonly": "yes", "appendfsync": "always"}
RUNNING_MOVE = re.compile(rb"(slot_import|migration_active_tasks):[1-9]|\[\d+-[<>]-")
"""How INFO of Valkey and CLUSTER INFO of Redis show an atomic move, and CLUSTER NODES an open slot."""


class CopyView(NamedTuple):
    """What a server reports about its data, and about the slots of the cluster."""

    replication_id: str
    offset: int
    is_moving: bool
    owners: frozenset[SlotOwner]


Views = dict[str, CopyView]
"""By the address of each copy that replies."""


async def pause_failover(settings: Settings) -> QuorumState:
    """Store that no master may be replaced, and return the state. Raises `StorageError`."""
    state = await newest_state(settings)
    if not state.redis_cluster:
        raise command_error("These servers are no Redis Cluster, so no slots can move. fix: leave this command out")
    if state.elections_by_redis:
        raise command_error(
            "Redis still selects the masters. fix: first `redbroker cluster adopt URL --voters VOTERS --finish`"
        )
    obstacle = await _find_unfit_copy(state, parse_voters_target(settings).access)
    if obstacle:
        raise command_error(f"Move NO slots yet: {obstacle}")
    return await change_state(settings, lambda state: replace(state, failover_paused=True), "failovers are paused")


async def _find_unfit_copy(state: QuorumState, access: Access) -> str:
    """Return which copy would prevent the end of the pause, or lose records in it, and the fix; or an empty string.

    A master that restarts during the pause stays the master, so its replicas lose whatever is not on its disk.
    """
    for shard in state.shards:
        for copy in dict.fromkeys((shard.master, *shard.in_sync)):
            commands = ("CONFIG", "GET", *DURABLE_CONFIG), ("CLUSTER", "INFO")
            try:
                config, cluster_info = await ask(parse_address(copy), access, *commands, optional=1)
            except OSError:
                return f"{copy} does not reply. fix: start it, or remove it"
            if cluster_info is None:
                return f"{copy} has rejected CLUSTER INFO. fix: apply the rules of `redbroker doctor --redis-acl voter`"
            if read_pairs(config) != DURABLE_CONFIG:
                return f"a crash of {copy} could lose records. fix: set appendonly yes and appendfsync always"
    return ""


async def resume_failover(settings: Settings, *, accept_loss: bool = False) -> QuorumState:
    """Wait until all moves have ended and reached every copy, then end the pause, and return the state.

    Raises `StorageError` if that takes longer than `CATCH_UP_S`. With `accept_loss`, it does not wait.
    """
    state = await newest_state(settings)
    if state.failover_paused and not accept_loss:
        await _wait_for_copies(settings)
    return await change_state(settings, lambda state: replace(state, failover_paused=False), "failovers are resumed")


async def _wait_for_copies(settings: Settings) -> None:
    """Return when no slot moves, and each copy has what its master had after the last move. Raises `StorageError`."""
    access = parse_voters_target(settings).access
    deadline_s = time.monotonic() + CATCH_UP_S
    settled_views: Views | None = None  # the first of the present series without a move
    while True:
        state = await newest_state(settings)
        views = await _read_views(state, access)
        obstacle = _find_unsettled(state, views)
        if obstacle:
            settled_views = None
        elif settled_views is None or not _has_same_masters(state, settled_views, views):
            settled_views = views
            obstacle = "The slots or the masters have just changed"
        else:
            obstacle = _find_lagging(state, views, settled_views)
        if not obstacle:
            return
        if time.monotonic() > deadline_s:
            raise command_error(
                f"Failovers are STILL PAUSED. {obstacle}. fix: start the servers that are down, and repeat the command."
                " If one will never be back, add --accept-loss: records of the moved slots may then be lost",
                ErrorCode.REQUEST_TIMED_OUT,
            )
        await asyncio.sleep(POLL_S)


async def _read_views(state: QuorumState, access: Access) -> Views:
    """Ask all copies at the same time. Raises `StorageError` if one rejects a command."""
    copies = state.all_copies
    views = await asyncio.gather(*(_read_view(copy, access) for copy in copies))
    return {copy: view for copy, view in zip(copies, views, strict=True) if view}


async def _read_view(copy: str, access: Access) -> CopyView | None:
    """Return what a server reports, or None if it does not reply."""
    try:
        cluster_info, nodes, info = await ask(
            parse_address(copy), access, ("CLUSTER", "INFO"), ("CLUSTER", "NODES"), ("INFO",)
        )
    except OSError:
        return None
    fields = parse_info(info)
    return CopyView(
        replication_id=fields["master_replid"],
        offset=int(fields["master_repl_offset"]),
        is_moving=bool(RUNNING_MOVE.search(cluster_info + nodes + info)),
        owners=read_slot_owners(nodes),
    )


def _find_unsettled(state: QuorumState, views: Views) -> str:
    """Return why the moves may not have ended everywhere, or an empty string."""
    for shard in state.shards:
        for copy in (shard.master, *shard.in_sync):
            if copy not in views:
                return f"{copy} does not reply"
        if views[shard.master].is_moving:
            return f"{shard.master} still moves slots"
    if len({view.owners for view in views.values()}) > 1:
        return "The servers do not agree which master has which slots"
    return ""


def _has_same_masters(state: QuorumState, earlier: Views, views: Views) -> bool:
    """Return whether each master has the same history of data as earlier, and knows the same owners of slots."""
    for shard in state.shards:
        before = earlier.get(shard.master)
        now = views[shard.master]
        if before is None or (before.replication_id, before.owners) != (now.replication_id, now.owners):
            return False
    return True


def _find_lagging(state: QuorumState, views: Views, settled_views: Views) -> str:
    """Return which copy lacks what its master had in `settled_views`, or an empty string.

    Copies that are not in sync count, too, because they can be at any moment.
    """
    for shard in state.shards:
        master = settled_views[shard.master]
        for copy in views.keys() & shard.copies:
            view = views[copy]
            if view.replication_id != master.replication_id or view.offset < master.offset:
                return f"{copy} has not caught up with {shard.master}"
    return ""
