"""Loads and stores the positions of a group (`engine/rules/group_position.py`), over Redis or through the port."""

from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.admin.lookups import find_topic
from redbroker.admin.positions import Position, resolve_position
from redbroker.admin.reports import catalog
from redbroker.admin.reports.done import parse_done_rows
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.metadata.configs import METADATA_MIN
from redbroker.engine.rules.done_journal import JournalEntry, create_name
from redbroker.engine.rules.done_records import format_done
from redbroker.engine.rules.group_position import GroupPosition

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.interface import ClientDoneJournals

METADATA_MAX = 4_096
"""Unless the cluster sets a lower limit."""


async def load_noted_positions(cluster: Cluster, name: str) -> dict[TopicPartition, GroupPosition]:
    """Return the position of a group in each partition where it has finished records after its committed offset."""
    return parse_done_rows(await cluster.load_report(catalog.GROUP_DONE, name))


async def load_read_starts(cluster: Cluster, offsets: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
    """Return where a group with these offsets continues: there, or at the log start if retention has passed them."""
    partitions_by_topic = defaultdict[str, list[int]](list)
    for topic_name, partition in offsets:
        partitions_by_topic[topic_name].append(partition)
    read_starts = {}
    for topic_name, partitions in partitions_by_topic.items():
        topic = await find_topic(cluster, topic_name)
        log_starts = await resolve_position(cluster, topic, Position("start"), partitions)
        for partition, log_start in log_starts.items():
            key = TopicPartition(topic_name, partition)
            read_starts[key] = max(offsets[key], log_start)
    return read_starts


async def store_positions(
    cluster: Cluster,
    name: str,
    positions: Mapping[TopicPartition, GroupPosition],
    *,
    planned: Mapping[TopicPartition, int | None],
    ledgers: Mapping[TopicPartition, str],
) -> None:
    """Commit positions for a consumer group without members: each offset, and which later records are done.

    `ledgers` has the encoded list of the events that the group has skipped in a partition, which also goes into the
    metadata. `planned` has the offsets that must still be committed (see `Cluster.move_offsets`), or is empty.
    """
    offsets = {partition: position.offset for partition, position in positions.items()}

    async def store(metadata_max: int) -> None:
        metadata = {}
        for partition, position in positions.items():
            ledger = ledgers.get(partition, "")
            room = metadata_max - len(ledger) - 1
            word = await store_note(cluster.done_journals, name, partition, position, room=room)
            metadata[partition] = f"{word} {ledger}".strip()
        await cluster.move_offsets(name, offsets, planned=planned, share=False, metadata=metadata)

    try:
        await store(METADATA_MAX)
    except KafkaError as error:
        if error.code is not ErrorCode.OFFSET_METADATA_TOO_LARGE:
            raise
        await store(METADATA_MIN)  # the cluster has a lower limit than the default


async def store_note(
    journals: ClientDoneJournals, name: str, partition: TopicPartition, position: GroupPosition, *, room: int
) -> str:
    """Return the word for a commit's metadata that says which records after the offset are done, or "" if none is.

    If that list needs more than `room` characters, store it outside of the commit, as the only entry of a new journal,
    and return a word that names this journal. A cluster without journals gets the long word anyway.
    """
    if position.done is None:
        return ""
    word = format_done(position.offset, position.done.pack())
    if len(word) <= room or not journals.is_supported:
        return word
    pointer = position.build_pointer(create_name())
    entry = JournalEntry.from_note(position.done).pack()
    if not await journals.append(name, partition, pointer.name, 0, entry):
        raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, f"Too many records wait in {partition} to store which are done.")
    return pointer.format(position.offset)


async def load_positions(cluster: Cluster, group: str) -> dict[TopicPartition, GroupPosition]:
    """Return how far a group is in each partition that it has begun. A share group may have finished later records."""
    report = await cluster.load_report(catalog.GROUP_OFFSETS, group)
    if report is None:
        return {}
    positions = {TopicPartition(topic, number): GroupPosition(offset) for topic, number, offset in report["offsets"]}
    # The commits of a consumer group also list the records that it has finished after its offset.
    if not report["share"]:
        positions.update(await load_noted_positions(cluster, group))
    return positions
