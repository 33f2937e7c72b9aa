"""Finds out which of the records of a trace a group has skipped, because it had no handler for their type."""

import contextlib
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from redbroker.admin.skipped_events.record_types import RecordTypes, UnknownTypeError
from redbroker.admin.trace.lines import Outcome
from redbroker.base.types import TopicPartition
from redbroker.engine.rules.done_records import name_type
from redbroker.engine.rules.skipped_events import BY_OFFSET, format_resend_command

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.trace.outcomes import GroupProgress
    from redbroker.admin.trace.record_kinds import Copy

NOT_NOTED = "It is done, or was skipped for its type. That is stored when no earlier record waits any more."
MAYBE_SKIPPED = "The group may have skipped it: near this record, it has skipped more types than it can store."


async def mark_skipped(
    cluster: Cluster, copies: Iterable[Copy], progress: Mapping[str, Mapping[str, GroupProgress]]
) -> None:
    """Fill in `skipped` of each group. `progress` is by topic and group."""
    record_types = RecordTypes(cluster.settings, cluster.extensions)
    for copy in copies:
        for group in progress.get(copy.position.topic, {}).values():
            if outcome := await _describe_skip(record_types, group, copy):
                group.skipped[copy.position] = outcome


async def _describe_skip(record_types: RecordTypes, progress: GroupProgress, copy: Copy) -> Outcome | None:
    """Return the outcome of a record that a group has or may have skipped, or else None.

    A group skips events for whose type it has no handler. Its ledger has their ranges of offsets by type, and
    `overflow` has those for whose types there was no room.
    """
    if await _may_be_skipped_after_commit(record_types, progress, copy):
        return Outcome(progress.group, "unknown", detail=NOT_NOTED)
    ledger = progress.ledgers.get(copy.position.partition)
    if ledger is None:
        return None
    try:
        skipped = await record_types.find_range(ledger.ranges, copy.record)
    except UnknownTypeError as error:
        return Outcome(progress.group, "unknown", detail=f"The group has skipped events near this record. {error}")
    if skipped is not None:
        detail = f"The service did not know the type {skipped.type!r}."
        if skipped.is_declared:
            detail = f"The group had no handler for the type {skipped.type!r}."
        command = format_resend_command(progress.group, [skipped.type] if skipped.is_declared else [])
        return Outcome(
            progress.group,
            "skipped",
            detail=detail,
            resend_command=command,
            is_declared=skipped.is_declared,
        )
    overflow = ledger.overflow
    if overflow and overflow.start <= copy.position.offset < overflow.end:
        return Outcome(progress.group, "done" if overflow.is_declared else "unknown", detail=MAYBE_SKIPPED)
    return None


async def _may_be_skipped_after_commit(record_types: RecordTypes, progress: GroupProgress, copy: Copy) -> bool:
    """Return whether a record after the commit may only seem done, because it was skipped for its type.

    The ledger of skipped events does not have such a record yet. `done.open_types` has, for each type that the group
    skips there, the offset from which it does.
    """
    topic, partition, offset = copy.position
    position = progress.noted_positions.get(TopicPartition(topic, partition))
    done = None if position is None else position.done
    if done is None or not min(done.open_types.values(), default=done.end) <= offset < done.end:
        return False
    # Only earlier skips show where the service finds the type.
    places = {skipped.found_by for ledger in progress.ledgers.values() for skipped in ledger.ranges}
    type_name = None
    if len(places) == 1 and BY_OFFSET not in places:
        with contextlib.suppress(UnknownTypeError):
            type_name = await record_types.read_name(copy.record, places.pop())
    return type_name is None or offset >= done.open_types.get(name_type(type_name), done.end)
