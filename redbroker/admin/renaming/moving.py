"""Carries out a rename: copies the offsets of a group, stores the rename, and moves the waiting retries."""

import asyncio
import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from redbroker.admin.group_positions import load_noted_positions, store_positions
from redbroker.admin.groups import load_skipped_metadata
from redbroker.admin.lookups import find_topic
from redbroker.admin.renaming.plan import RenamePlan
from redbroker.admin.renaming.retry_mover import RetryMover, ensure_target
from redbroker.admin.reports import catalog
from redbroker.base.types import TopicPartition
from redbroker.engine.rules.group_position import GroupPosition

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.dead_letters.senders import Sender
    from redbroker.engine.metadata.topic import Topic


async def rename_group(
    cluster: Cluster, plan: RenamePlan, create_sender: Callable[[Topic], Sender], *, seconds_max: float = math.inf
) -> int:
    """Carry out a plan, and return the number of moved retries. The old group stays, without waiting retries.

    `create_sender` returns a sender for a retry topic of the old group. After `seconds_max`, this stops early. To
    continue then, or after an error or a kill, plan again, and call this again.

    Raises `UsageError` if another process moves the same retries, or if some are in an open transaction.
    """
    deadline_s = asyncio.get_running_loop().time() + seconds_max
    moved_count = 0
    await cluster.load_report(catalog.ALL_GROUPS_RENAMES)  # a worker that cannot store the rename refuses here
    # Each offset is copied with its metadata: the events that the group has skipped, and the later records that it has
    # finished. The latter fit only if the offset is still that of the plan.
    ledgers = await load_skipped_metadata(cluster, plan.old, plan.offsets)
    noted_positions = await load_noted_positions(cluster, plan.old)
    positions = {}
    for partition, offset in plan.offsets.items():
        noted = noted_positions.get(partition)
        positions[partition] = noted if noted and noted.offset == offset else GroupPosition(offset)

    async def commit(old_positions: Mapping[TopicPartition, GroupPosition]) -> None:
        await store_positions(cluster, plan.old, old_positions, planned={}, ledgers=ledgers)

    async with cluster.caller.audit_block("rename group", group=plan.old, to=plan.new):
        # The offsets come first: if the service starts after an interrupted rename, it must not begin at the start.
        if plan.offsets:  # it has none if only the retries are moved
            # None as the planned offset means that the new group must have no other commit in that partition.
            await store_positions(cluster, plan.new, positions, planned=dict.fromkeys(positions), ledgers=ledgers)
            await cluster.store_rename(plan.old, plan.new)
        for move in plan.moves:
            sender = create_sender(await find_topic(cluster, move.name))
            target = await ensure_target(cluster, sender.topic, move)
            mover = RetryMover(sender, sender.producer, target, old=plan.old, new=plan.new, commit=commit)
            moved_count += await mover.run(deadline_s)
            if asyncio.get_running_loop().time() > deadline_s:
                break
    return moved_count
