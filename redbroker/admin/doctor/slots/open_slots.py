"""Describes a move that has stopped, with the commands that end it."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.admin import sizing
from redbroker.admin.wording import format_size
from redbroker.engine.health.findings import Finding
from redbroker.engine.redis.resharding.commands import MoveCommands, join_commands

if TYPE_CHECKING:
    from redbroker.admin.doctor.slots.contents import Content
    from redbroker.engine.redis.resharding.nodes import ClusterView
    from redbroker.engine.redis.resharding.stopped_moves import StoppedMove


def describe_stopped_move(view: ClusterView, move: StoppedMove, contents: Sequence[Content]) -> Finding:
    """Return the risk of an open slot. It changes the exit code only if requests fail because of it."""
    slot, source, target, is_target_empty = move
    own_contents = [content for content in contents if content.slot == slot]
    names = ", ".join(content.name for content in own_contents) or "whatever is stored in this slot"
    key_bytes = max((content.largest_key_bytes for content in own_contents), default=0)
    commands = MoveCommands(view)
    if not source.owns(slot):
        lines = [commands.close(slot, source)]
        effect = "close the slot, which has moved"
    elif is_target_empty:
        lines = commands.cancel(slot, source, target)
        effect = "cancel the move"
    else:
        lines = commands.move_key_by_key(slot, source, target)
        effect = "finish the move (`redis-cli --cluster fix` can lose records)"
        if slot not in source.migrating:
            effect += (
                ". If they print keys and stop, each master has its own version of these:"
                " back up both, because closing the slot loses one version"
            )
        if key_bytes > sizing.MOVABLE_BYTES_MAX:
            lines.insert(0, commands.allow_large_key(target, key_bytes))
            effect += (
                f". Both masters pause meanwhile, and need up to {format_size(5 * key_bytes)} of free memory."
                " The raised limits last until a restart"
            )
        if view.has_voters:
            effect += (
                ". Run `redbroker cluster pause-failover` before them, and `redbroker cluster resume-failover` after"
                f" them. Otherwise a failover of {target.address} can lose the moved records"
            )
        lines = commands.without_failover(commands.hold_replicas(lines, target), source)
    if not target.info:
        effect += f". They need {target.address}, which does not reply"
    if view.is_managed:
        effect += ". If your provider forbids them, ask it to end the move"
    return Finding(
        level="risk",
        server=str(source.address),
        sentence=f"slot {slot} is open: its move from {source.address} to {target.address} has stopped",
        loses=f"requests for {names} can fail. These commands {effect}{commands.describe_login()}",
        fix=join_commands(lines),
        problem_kind="open_slot",
        slot=slot,
        is_tolerated=not source.owns(slot) or (is_target_empty and slot not in source.migrating),
    )
