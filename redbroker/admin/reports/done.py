"""The report about the records that a group has finished after its committed offsets."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, NotRequired, TypedDict

from redbroker.base.types import TopicPartition
from redbroker.engine.rules.done_records import format_done
from redbroker.engine.rules.group_position import GroupPosition

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.engine import Engine
    from redbroker.engine.groups.group_positions import GroupPositions
    from redbroker.engine.groups.offsets import Committed


class DoneRow(TypedDict):
    """The position of a group in a partition in which it has finished records after its committed offset."""

    topic: str
    partition: int
    committed: int
    note: str
    """The note of the commit, from its metadata or its journal. It can have any length."""
    journal_note: NotRequired[str]
    """Where a worker of 0.12.0 puts the note of a journal. It replaces `note`."""


async def load_done(engine: Engine, request: ReportRequest) -> list[DoneRow]:
    """Return the notes of the requested group, in the topics that the reader may see."""
    commits = await engine.offsets.fetch(request.name)
    visible_commits = {key: commit for key, commit in commits.items() if request.sees_topic(key.topic)}
    return await load_done_rows(engine.positions, request.name, visible_commits)


async def load_done_rows(
    positions: GroupPositions, group: str, commits: Mapping[TopicPartition, Committed]
) -> list[DoneRow]:
    """Return a row for each commit after whose offset the group has finished records. `note` encodes which."""
    rows = []
    for key, commit in commits.items():
        position = await positions.load(group, key, commit)
        if position.done is None:
            continue
        note = format_done(position.offset, position.done.pack())
        rows.append(DoneRow(topic=key.topic, partition=key.partition, committed=position.offset, note=note))
    return rows


def parse_done_rows(rows: list[DoneRow]) -> dict[TopicPartition, GroupPosition]:
    """Return the positions of a report by partition."""
    positions = {}
    for row in rows:
        position = GroupPosition.parse(row["committed"], row.get("journal_note", row["note"]), journal_entries=())
        positions[TopicPartition(row["topic"], row["partition"])] = position
    return positions
