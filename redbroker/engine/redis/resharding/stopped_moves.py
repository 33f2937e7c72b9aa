"""Finds the slots that a move has opened and not closed. Only moves that go key by key open a slot."""

import asyncio
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.engine.redis.queries import ask
from redbroker.engine.redis.rejections import count_migrate_calls
from redbroker.engine.redis.resharding.nodes import ClusterView, Node, load_cluster_view

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage

WATCH_S = 5.0
"""A move has stopped if its slot stays open for so long, while its source replies and moves no key."""


class StoppedMove(NamedTuple):
    """An open slot. `source` owns it. `is_target_empty` is True only if `target` is known to have no key of it."""

    slot: int
    source: Node
    target: Node
    is_target_empty: bool


async def find_stopped_moves(storage: Storage, earlier: ClusterView) -> list[StoppedMove]:
    """Return the moves that have stopped. If a slot is open in `earlier`, this takes `WATCH_S`.

    A slot is open while it is marked as migrating or importing. Its move has stopped if it is still open after that
    time, and no MIGRATE has succeeded on its source meanwhile.
    """
    earlier_moves = _list_open_moves(earlier)
    if not earlier_moves:
        return []
    await asyncio.sleep(WATCH_S)
    view = await load_cluster_view(storage)
    if view is None:
        return []
    moves = []
    for slot, source_id, target_id in sorted(earlier_moves & _list_open_moves(view)):
        source = view.nodes[source_id]
        target = view.nodes[target_id]
        if count_migrate_calls(source.info) == count_migrate_calls(earlier.nodes[source_id].info):
            moves.append(StoppedMove(slot, source, target, await _lacks_keys(view, target, slot)))
    return moves


def _list_open_moves(view: ClusterView) -> set[tuple[int, str, str]]:
    """Return each open slot with the ids of its source and target. After a failover, only one of them may show it."""
    moves = set()
    for source in view.masters:
        if not source.info:  # MIGRATE can be blocking it
            continue
        for slot, target_id in source.migrating.items():
            if target := view.nodes.get(target_id):
                # After a failover, the former target is a replica, and its master is the target.
                moves.add((slot, source.id, target.master_id or target.id))
        for target in view.masters:
            moves.update((slot, source.id, target.id) for slot in target.importing if source.owns(slot))
    return moves


async def _lacks_keys(view: ClusterView, node: Node, slot: int) -> bool:
    """Return whether a server has no key in a slot; False if it does not reply, or forbids the command."""
    # Redis 8.4 and later do not count the keys in a slot that they neither own nor import.
    if node.move_method == "redis" and slot not in node.importing:
        return False
    try:
        (key_count,) = await ask(node.address, view.access, ("CLUSTER", "COUNTKEYSINSLOT", slot))
    except OSError, KafkaError:
        return False
    return not key_count
