"""Plans a seek or the deletion of groups. The commands and the console display these plans."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin import group_retries, groups, topics
from redbroker.admin.effects import describe_effects, name_owner
from redbroker.admin.group_positions import load_noted_positions
from redbroker.admin.history import describe_seek
from redbroker.admin.losses import Loss
from redbroker.admin.reports import catalog
from redbroker.admin.reports.lag import get_unfinished
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.types import TopicPartition
from redbroker.base.units import format_count
from redbroker.engine.rules.ranges import count_offsets
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.positions import Position

REPLAY_WARNING = "The records that the group has finished after a waiting one are handled again, too."
SKIP_WARNING = (
    "This drops {count:,} records that the group has not handled. To make one waiting record a dead letter instead, use"
    " `redbroker group give-up`."
)


class SeekPlan(NamedTuple):
    """How the offsets of a group would move. `groups.apply_plan` commits the moves."""

    moves: list[groups.Move]
    removes_delayed: bool
    """Whether it moves to the end, so that a queue also loses its delayed jobs."""
    unmoved_retry_topics: list[str]
    warnings: list[str]
    passed_done_count: int
    """The number of offsets that it moves past, and that the group has finished."""
    replayed_done_count: int
    """The number of finished offsets after the old ones that a move backward, or to the same offset, reads again."""

    @property
    def reread_count(self) -> int:
        """The number of offsets that the group reads again."""
        return sum(max(0, -(move["change"] or 0)) for move in self.moves) + self.replayed_done_count

    @property
    def skipped_count(self) -> int:
        """The number of offsets that the group skips."""
        return sum(max(0, move["change"] or 0) for move in self.moves) - self.passed_done_count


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
    passed_done_count, passed_open_count, replayed_done_count = await _count_done(cluster, name, moves)
    if replayed_done_count:
        warnings.append(REPLAY_WARNING)
    if passed_open_count > 1:
        warnings.append(SKIP_WARNING.format(count=passed_open_count))
    return SeekPlan(
        moves=moves,
        removes_delayed=removes_delayed,
        unmoved_retry_topics=visible_retry_topics,
        warnings=warnings,
        passed_done_count=passed_done_count,
        replayed_done_count=replayed_done_count,
    )


async def _count_done(cluster: Cluster, name: str, moves: Sequence[groups.Move]) -> tuple[int, int, int]:
    """Count three kinds of offsets, in the partitions where a group has finished records after its committed offset.

    That happens while an earlier record waits for a retry. The counts are: the finished offsets that moves forward
    pass, the unfinished ones that they skip, and the finished ones after the old offset that the other moves read
    again.
    """
    changes = [(move, move["change"]) for move in moves if move["change"] is not None]
    positions = await load_noted_positions(cluster, name) if changes else {}
    passed_count = 0
    passed_open_count = 0
    replayed_count = 0
    for move, change in changes:
        position = positions.get(TopicPartition(move["topic"], move["partition"]))
        if position is None or position.done is None:
            continue
        read_start = move["to"] - change
        if change > 0:
            done_count = count_offsets(position.list_done(read_start, move["to"]))
            passed_count += done_count
            passed_open_count += change - done_count
        else:
            # The commit can also say "this key is unfinished from here on", without a number. All offsets from
            # there on then count as finished.
            open_count = position.find_open(read_start, position.done.end).listed_count
            replayed_count += max(0, position.done.end - read_start - open_count)
    return passed_count, passed_open_count, replayed_count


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
