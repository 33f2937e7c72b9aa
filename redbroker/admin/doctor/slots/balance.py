"""Finds a master that is much fuller than others. Redis evens out only the numbers of slots, whatever their sizes."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.admin import sizing
from redbroker.admin.doctor.slots.planner import MasterLoad, Move, plan_moves
from redbroker.admin.wording import format_size
from redbroker.engine.health.findings import Finding
from redbroker.engine.redis.resharding.commands import MoveCommands, join_commands

if TYPE_CHECKING:
    from redbroker.admin.doctor.slots.contents import Content
    from redbroker.engine.redis.resharding.nodes import ClusterView, Node

MIGRATE_ROOM_FACTOR = 2
"""The target of MIGRATE holds a key twice: as it has received it, and as it stores it."""


def check_balance(view: ClusterView, contents: Sequence[Content]) -> list[Finding]:
    """Return advice with the moves that even out the memory; none while a master fails, or slots are moving."""
    owners = [master for master in view.masters if master.ranges]
    if not owners or not all(master.info and master.id for master in owners):
        return []
    if any(master.is_moving for master in view.masters):
        return []
    # A server without slots may still wait for its replicas, or is about to become a replica itself.
    replica_counts = Counter(node.master_id for node in view.nodes.values())
    replicas_min = min(replica_counts[master.id] for master in owners)
    masters = [master for master in view.masters if master.info and replica_counts[master.id] >= replicas_min]
    uses_migrate = view.move_method == "key by key" or view.is_managed
    loads = _measure_masters(masters, contents, uses_migrate=uses_migrate)
    moves = plan_moves(loads, room_factor=MIGRATE_ROOM_FACTOR if uses_migrate else 1)
    return [_describe_moves(view, loads, moves)] if moves else []


def _measure_masters(masters: Sequence[Node], contents: Sequence[Content], *, uses_migrate: bool) -> list[MasterLoad]:
    """Return the data of each master. Buffers do not count, because they do not move with a slot."""
    slot_bytes = Counter[int]()
    for content in contents:
        slot_bytes[content.slot] += content.memory_bytes
    for content in contents:
        # MIGRATE cannot move so large a key, so its slot is not offered to the planner.
        if uses_migrate and content.largest_key_bytes > sizing.MOVABLE_BYTES_MAX:
            del slot_bytes[content.slot]
    used_bytes = {master.id: int(master.info.get("used_memory_dataset", 0)) for master in masters}
    limits = {master.id: int(master.info.get("maxmemory", 0)) for master in masters}
    # A master without a limit is assumed to be like the others.
    assumed_limit = max(limits.values()) or max(sizing.GIB, *used_bytes.values())
    loads = []
    for master in masters:
        own_slots = {slot: nbytes for slot, nbytes in slot_bytes.items() if nbytes and master.owns(slot)}
        loads.append(MasterLoad(master.id, used_bytes[master.id], limits[master.id] or assumed_limit, own_slots))
    return loads


def _describe_moves(view: ClusterView, loads: Sequence[MasterLoad], moves: Sequence[Move]) -> Finding:
    """Return the advice to make these moves. It has commands, unless a provider or voters manage the cluster."""
    slots_by_pair = defaultdict[tuple[str, str], list[int]](list)
    for move in moves:
        slots_by_pair[move.source, move.target].append(move.slot)
    fullest = next(load for load in loads if load.name == moves[0].source)
    emptiest = min(loads, key=lambda load: load.share)
    consequence = "it can run out of memory while others still have room"
    if not view.nodes[emptiest.name].ranges:
        consequence += (
            f". {view.nodes[emptiest.name].address} has no slots: if you are removing it, make sure that storage_url"
            " names another server, and run `redis-cli --cluster del-node` instead"
        )
    wishes = ", ".join(f"slot {move.slot} to {view.nodes[move.target].address}" for move in moves)
    if view.is_managed:
        fix = f"if your provider lets you assign slots, move {wishes}"
    elif view.has_voters:
        fix = f"give its servers more memory, or move {wishes}, as docs/guides/grow-and-shrink.md shows for voters"
    else:
        commands = MoveCommands(view)
        lines = []
        for (source_id, target_id), slots in slots_by_pair.items():
            lines += commands.move(slots, view.nodes[source_id], view.nodes[target_id])
        consequence += f". These commands move {format_size(sum(move.nbytes for move in moves))}"
        if view.move_method == "key by key":
            consequence += ", and each slot can block two masters for some seconds"
            lines = commands.without_failover(lines, view.nodes[fullest.name])
        fix = join_commands(lines)
        consequence += commands.describe_login()
    return Finding(
        level="advice",
        server=str(view.nodes[fullest.name].address),
        sentence=f"this master is much fuller than others: it has {_describe_load(view, fullest)},"
        f" and {view.nodes[emptiest.name].address} has {_describe_load(view, emptiest)}",
        loses=consequence,
        fix=fix,
    )


def _describe_load(view: ClusterView, load: MasterLoad) -> str:
    description = format_size(load.used_bytes)
    if int(view.nodes[load.name].info.get("maxmemory", 0)):
        description += f" ({load.share:.0%} of maxmemory)"
    return description
