"""Plans a seek or the deletion of groups. The commands and the console display these plans."""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin import group_retries, groups, topics
from redbroker.admin.counts import count_records_between
from redbroker.admin.effects import describe_effects, name_owner
from redbroker.admin.group_positions import load_noted_positions, load_read_starts
from redbroker.admin.history import describe_seek
from redbroker.admin.losses import Loss
from redbroker.admin.reports import catalog
from redbroker.admin.reports.lag import get_unfinished
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.types import TopicPartition
from redbroker.base.units import format_count
from redbroker.engine.rules.group_position import GroupPosition
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.positions import Position
    from redbroker.engine.metadata.topic import Topic

REPLAY_WARNING = "The records that the group has finished after a waiting one are handled again, too."
SKIP_WARNING = (
    "This drops {count:,} records that the group has not handled. To make one waiting record a dead letter instead, use"
    " `redbroker group give-up`."
)


class MovedRecords(NamedTuple):
    """What a move does to the records of one partition. All are 0 if the group has no offset there yet."""

    reread: int = 0
    skipped: int = 0
    passed_done: int = 0
    """The records that it moves past, and that the group has finished."""
    replayed_done: int = 0
    """Those of `reread` that the group has finished after its old offset."""


class SeekPlan(NamedTuple):
    """How the offsets of a group would move. `groups.apply_plan` commits the moves."""

    moves: list[groups.Move]
    removes_delayed: bool
    """Whether it moves to the end, so that a queue also loses its delayed jobs."""
    unmoved_retry_topics: list[str]
    warnings: list[str]
    records: list[MovedRecords]
    """One for each move."""

    @property
    def reread_count(self) -> int:
        """The number of records that the group reads again."""
        return sum(records.reread for records in self.records)

    @property
    def skipped_count(self) -> int:
        """The number of records that the group skips."""
        return sum(records.skipped for records in self.records)

    @property
    def passed_done_count(self) -> int:
        """The number of finished records that the moves pass."""
        return sum(records.passed_done for records in self.records)

    def list_rows(self) -> list[dict[str, object]]:
        """Return each move with the numbers of records that it reads again and skips."""
        return [
            {**move, "reread": records.reread, "skipped": records.skipped}
            for move, records in zip(self.moves, self.records, strict=True)
        ]

    def describe_records(self) -> list[str]:
        """Return a clause for the records that are read again, and one for those that are skipped, if there are any."""
        counts = {"read again": self.reread_count, "skipped": self.skipped_count}
        return [f"{format_count(count, 'record')} will be {fate}" for fate, count in counts.items() if count]


async def plan_seek(cluster: Cluster, name: str, position: Position, selectors: Collection[str]) -> SeekPlan:
    """Return how a group would move to a position. Raises if it has members, or the caller may not read a topic.

    `selectors` are `TOPIC` or `TOPIC:PARTITION`. Without any, the group's own partitions move.
    """
    caller = cluster.caller
    partitions, retry_topics = await groups.select_partitions(cluster, name, selectors)
    if not all(map(caller.sees_topic, partitions)):
        raise UsageError("This group also reads topics that you may not see. Choose one of the others.")
    for topic_name in partitions:
        caller.require_change(Permission.READ_TOPIC, topic_name)
    moves = await groups.resolve_moves(cluster, name, position, partitions)
    offsets = groups.get_target_offsets(moves)
    removes_delayed = position.kind == "end"
    warnings = await describe_effects(cluster, "seek", name, offsets, emptied=offsets if removes_delayed else ())
    warnings += await describe_seek(cluster, position, offsets)
    visible_retry_topics = list(filter(caller.sees_topic, retry_topics))
    positions = await load_noted_positions(cluster, name) if any(move["from"] is not None for move in moves) else {}
    records: dict[TopicPartition, MovedRecords] = {}
    for topic_name in partitions:
        topic_moves = [move for move in moves if move["topic"] == topic_name]
        records |= await _count_moved_records(cluster, cluster.get_topics()[topic_name], topic_moves, positions)
    if any(moved.replayed_done for moved in records.values()):
        warnings.append(REPLAY_WARNING)
    passed_open_count = sum(moved.skipped for partition, moved in records.items() if partition in positions)
    if passed_open_count > 1:
        warnings.append(SKIP_WARNING.format(count=passed_open_count))
    return SeekPlan(
        moves=moves,
        removes_delayed=removes_delayed,
        unmoved_retry_topics=visible_retry_topics,
        warnings=warnings,
        records=[records.get(partition, MovedRecords()) for partition in offsets],
    )


async def _count_moved_records(
    cluster: Cluster, topic: Topic, moves: Sequence[groups.Move], positions: Mapping[TopicPartition, GroupPosition]
) -> dict[TopicPartition, MovedRecords]:
    """Count the records of the moves in one topic, for the partitions in which the group has an offset.

    `positions` has those in which it has finished records after that offset, while an earlier one waits for a retry.
    """
    old_offsets = {TopicPartition(topic.name, move["partition"]): move["from"] for move in moves}
    read_starts = await load_read_starts(cluster, {key: old for key, old in old_offsets.items() if old is not None})
    new_offsets = groups.get_target_offsets(moves)

    # First, all records that a move concerns. Unless it goes forward, it also reads the finished ones again.
    starts = {}
    ends = {}
    for key, read_start in read_starts.items():
        done = positions[key].done if key in positions else None
        starts[key.partition] = min(read_start, new_offsets[key])
        if new_offsets[key] > read_start:
            ends[key.partition] = new_offsets[key]
        else:
            ends[key.partition] = max(read_start, done.end) if done else read_start
    totals = await count_records_between(cluster, topic, starts, ends)

    # Then those from the old offset on, and the unfinished ones among them: the listed ones, and all of the rest.
    open_records = {
        key.partition: positions[key].find_open(read_start, ends[key.partition])
        for key, read_start in read_starts.items()
        if key in positions
    }
    later_starts = {key.partition: read_start for key, read_start in read_starts.items() if key in positions}
    later_counts = await count_records_between(cluster, topic, later_starts, ends)
    rest_starts = {partition: records.rest_start for partition, records in open_records.items()}
    rest_counts = await count_records_between(cluster, topic, rest_starts, ends)

    moved = {}
    for key, read_start in read_starts.items():
        total = totals[key.partition]
        is_forward = new_offsets[key] > read_start
        if key not in positions:
            moved[key] = MovedRecords(skipped=total) if is_forward else MovedRecords(reread=total)
            continue
        later_count = later_counts[key.partition]
        listed_count = min(later_count, open_records[key.partition].listed_count)
        if is_forward:
            skipped_count = min(total, listed_count + rest_counts[key.partition])
            moved[key] = MovedRecords(skipped=skipped_count, passed_done=total - skipped_count)
        else:  # where it depends on its key whether a record is finished, it counts as finished
            moved[key] = MovedRecords(reread=total - listed_count, replayed_done=later_count - listed_count)
    return moved


class GroupDeletionPlan(NamedTuple):
    """What is lost with some groups."""

    partitions: list[TopicPartition]
    """The partition of each committed offset, also in topics that the caller may not see."""
    retry_topics: dict[str, int]
    """The retry topics that only these groups use, each with the number of records that wait in it."""
    has_internal_topics: bool
    """Whether a group has repartition or changelog topics of Kafka Streams, which stay."""
    warnings: list[str]


async def plan_group_deletion(cluster: Cluster, names: Sequence[str], *, with_retry_topics: bool) -> GroupDeletionPlan:
    """Return what the deletion of groups would lose. Raises if they cannot be deleted.

    Without `with_retry_topics`, the retry topics in the plan are those that stay.
    """
    for name in names:
        await groups.require_deletable(cluster, name)
    partitions: list[TopicPartition] = []
    internal_topics = []
    for name in names:
        partitions += await groups.load_offsets(cluster, name)
        internal_topics += await groups.load_internal_topics(cluster, name)
    retry_topics: dict[str, int] = {}
    if with_retry_topics:
        retry_topics = await group_retries.count_own_retries(cluster, names)
        await topics.require_deletable(cluster, list(retry_topics))
    else:
        with suppress(KafkaError):  # a failed offer must not prevent the deletion
            retry_topics = await group_retries.count_own_retries(cluster, names)
    warnings = await _describe_deletion(cluster, names, deleted_topics=retry_topics if with_retry_topics else ())
    return GroupDeletionPlan(partitions, retry_topics, has_internal_topics=bool(internal_topics), warnings=warnings)


async def _describe_backlog(cluster: Cluster, name: str, skipped_topics: Collection[str]) -> list[str]:
    """Return a sentence for each topic in which a group has unhandled records, also before its first commit."""
    offsets = await cluster.load_report(catalog.GROUP_OFFSETS, name)
    services = offsets.get("services", {}) if offsets else {}
    sentences: list[str] = []
    for row in await cluster.load_report(catalog.GROUP_LAG, name) or ():
        topic = row["topic"]
        count = get_unfinished(row)
        if count and topic and topic not in skipped_topics and cluster.caller.sees_topic(topic):
            subject = name_owner("records", name, services.get(topic))
            sentence = f"{subject} has not handled {format_count(count, 'record')} of {topic}."
            sentences.append(Loss(sentence, topic=topic, owner=name))
    return sentences


async def _describe_deletion(cluster: Cluster, names: Sequence[str], deleted_topics: Collection[str]) -> list[str]:
    """Return sentences about what the deletion of groups, and of these retry topics, does to jobs and retries."""
    warnings = []
    for name in names:
        with suppress(KafkaError):  # a failed warning must not prevent the deletion
            warnings += await _describe_backlog(cluster, name, skipped_topics=deleted_topics)
        with suppress(KafkaError):
            warnings += await group_retries.describe_hidden_retries(cluster, name)
    for topic_name in deleted_topics:
        warnings += await describe_effects(cluster, "delete topic", topic_name)
    for name in names:
        # These warnings are about finished retries that would run again, which deleted ones cannot.
        if not any(topic.name in deleted_topics for topic in group_retries.list_retry_topics(cluster, name)):
            warnings += await describe_effects(cluster, "delete group", name)
    return warnings
