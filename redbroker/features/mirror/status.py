"""Compares Kafka with its mirror, and lets a group return to Kafka."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Literal, TypedDict

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.base.units import AtMost
from redbroker.engine.groups.offsets import MIRRORED, Commit, encode_partition_field
from redbroker.features.mirror.heartbeats import MirrorSigns
from redbroker.features.mirror.left import count_records_left, list_partitions

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.mirror.source import Source


NO_OFFSET = -1

MirrorState = Literal["copying", "stopped", "finished"]
"""`stopped` means that no mirror runs for a topic that is not finished."""
ReadLocation = Literal["Kafka", "RedBroker", "both"]


class MirroredTopicRow(TypedDict):
    """A topic that is a mirror, or was one."""

    topic: str
    state: MirrorState
    partitions: int
    records_left: int | None
    """The number of records that only Kafka has. None if Kafka cannot say at the moment."""


class MirroredGroupRow(TypedDict):
    """A group that has offsets of a mirrored topic in Kafka. None means that Kafka cannot say at the moment."""

    group: str
    reads_in: ReadLocation | None
    offsets_left: int | None
    """The number of partitions whose newest committed offset is not copied."""


class MirrorStatus(TypedDict):
    """How far the move from a Kafka cluster has come."""

    topics: list[MirroredTopicRow]
    groups: list[MirroredGroupRow]


async def load_status(engine: Engine, source: Source) -> MirrorStatus:
    """Return the state of each mirrored topic that Kafka still has, and of each group that reads one in Kafka."""
    kafka_topics = await source.list_topics()
    all_topics = sorted(engine.topics.all().items())
    topics = {name: topic for name, topic in all_topics if topic.mirrored_id and name in kafka_topics}
    partition_counts = {name: kafka_topics[name] for name in topics}
    uncopied = await count_records_left(engine, source, partition_counts)
    with_running_mirror = await MirrorSigns(engine.storage, engine.settings.key_prefix).find_alive(list(topics))
    topic_rows = [
        _build_topic_row(topic, uncopied, is_running=name in with_running_mirror) for name, topic in topics.items()
    ]

    kafka_ends = await source.load_end_offsets(list_partitions(partition_counts))
    offsets_by_group = await source.load_committed_offsets()
    group_rows = []
    for name in sorted(offsets_by_group):
        row = await _load_group_row(engine, name, offsets_by_group[name], kafka_ends)
        if row is not None:
            group_rows.append(row)
    return {"topics": topic_rows, "groups": group_rows}


def _build_topic_row(
    topic: Topic, uncopied: Mapping[TopicPartition, int | None], *, is_running: bool
) -> MirroredTopicRow:
    """Return the row of a topic. `uncopied` has the number of records that only Kafka has, for all topics."""
    state: MirrorState
    if not topic.mirror_source:
        state = "finished"
    elif is_running:
        state = "copying"
    else:
        state = "stopped"
    counts = [count for partition, count in uncopied.items() if partition.topic == topic.name]
    records_left = None if None in counts else AtMost(sum(count or 0 for count in counts))
    return {"topic": topic.name, "state": state, "partitions": topic.partitions, "records_left": records_left}


async def _load_group_row(
    engine: Engine,
    name: str,
    kafka_offsets: Mapping[TopicPartition, int] | KafkaError,
    kafka_ends: Mapping[TopicPartition, int],
) -> MirroredGroupRow | None:
    """Compare a group's offsets in Kafka with those here. Return None if it reads no mirrored topic.

    `kafka_ends` has the end offsets of the mirrored partitions. The group reads a partition in Kafka until one of its
    consumers has committed an offset of it here.
    """
    if isinstance(kafka_offsets, KafkaError):
        return {"group": name, "reads_in": None, "offsets_left": None}
    partitions = kafka_offsets.keys() & kafka_ends.keys()
    stored = {key: (entry, commit.offset) for key, entry, commit in await engine.offsets.load_entries(name)}
    if not partitions:
        return None
    read_in_kafka_count = 0
    outdated_count = 0
    for partition in partitions:
        # An entry ends with MIRRORED if the mirror has stored it, and no consumer has committed here since. A missing
        # entry counts as such an entry, too.
        entry, offset_here = stored.get(encode_partition_field(partition), (MIRRORED, NO_OFFSET))
        if entry.endswith(MIRRORED):
            read_in_kafka_count += 1
            if offset_here != min(kafka_offsets[partition], kafka_ends[partition]):
                outdated_count += 1
    reads_in: ReadLocation
    if read_in_kafka_count == len(partitions):
        reads_in = "Kafka"
    elif read_in_kafka_count:
        reads_in = "both"
    else:
        reads_in = "RedBroker"
    return {"group": name, "reads_in": reads_in, "offsets_left": outdated_count}


async def return_group(engine: Engine, source: Source, name: str) -> dict[TopicPartition, int]:
    """Let a group continue in Kafka where it stopped here. Returns the offsets that its consumers have committed here.

    They are committed in Kafka, and marked here so that the mirror copies later offsets again. Raises NON_EMPTY_GROUP
    if the group has members here or in Kafka, and another `KafkaError` if it has no such offsets, or if one of their
    topics is finished.
    """
    group = await engine.groups.get(name)
    if group is not None and group.members:
        raise KafkaError(ErrorCode.NON_EMPTY_GROUP, f"Group {name} has members here. Stop them first.")
    topics = engine.topics.all()
    entries = {key: entry for key, entry, _ in await engine.offsets.load_entries(name)}
    offsets = {}
    for partition, commit in (await engine.offsets.fetch(name)).items():
        topic = topics.get(partition.topic)
        # The entries that the mirror has stored end with MIRRORED. Those that consumers have committed do not.
        entry = entries.get(encode_partition_field(partition))
        is_from_consumer = entry is not None and not entry.endswith(MIRRORED)
        if topic is not None and topic.mirrored_id and is_from_consumer:
            offsets[partition] = commit.offset
    if not offsets:
        message = f"Group {name} has committed no offsets of mirrored topics here, so Kafka has the newest ones."
        raise KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, message)
    finished_topics = {partition.topic for partition in offsets if not topics[partition.topic].mirror_source}
    if finished_topics:
        names = " ".join(sorted(finished_topics))
        message = f"Group {name} cannot return: {names} is finished, and Kafka does not have its newest records."
        raise KafkaError(ErrorCode.INVALID_REQUEST, message)
    try:
        await source.commit(name, offsets)
    except KafkaError as error:
        if error.code not in (ErrorCode.UNKNOWN_MEMBER_ID, ErrorCode.NON_EMPTY_GROUP):
            raise
        raise KafkaError(ErrorCode.NON_EMPTY_GROUP, f"Group {name} has members in Kafka. Stop them first.") from None
    commits = [Commit(*partition, offset) for partition, offset in offsets.items()]
    expected_entries = [entries[encode_partition_field(partition)] for partition in offsets]
    await engine.offsets.move(name, commits, expected_entries, mirrored=True)
    return offsets
