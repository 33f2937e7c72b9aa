"""Checks whether a group can be renamed, and lists the offsets and waiting retries that its new name gets."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.counts import count_records_between
from redbroker.admin.group_retries import RetryTopic, list_retry_topics
from redbroker.admin.groups import load_offsets
from redbroker.admin.lookups import find_topic, quote_name
from redbroker.admin.renames import describe_rename, load_visible_renames
from redbroker.admin.reports import catalog
from redbroker.admin.topics import load_all_bounds, require_creatable
from redbroker.base.errors import UsageError
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.errors import check_group_id
from redbroker.operations.names import check_unquoted
from redbroker.operations.renaming.targets import choose_target
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.metadata.topic import Topic


class RetryMove(NamedTuple):
    """The records that wait in the retry topic `name` of the old group. They go to `target`."""

    name: str
    target: str
    records: int


class RenamePlan(NamedTuple):
    """What the group `new` gets from the group `old`."""

    old: str
    new: str
    offsets: dict[TopicPartition, int]
    moves: list[RetryMove]

    @property
    def retry_count(self) -> int:
        return sum(move.records for move in self.moves)


async def plan_rename(cluster: Cluster, old: str, new: str, *, retries_only: bool = False) -> RenamePlan:
    """Return what a rename would copy and move. This changes nothing.

    With `retries_only`, the new group is in use already: it keeps its own offsets, and may have members.

    Raises `KafkaError` if a permission is missing or a group has members, and `UsageError` if the new group would lose
    or repeat records.
    """
    await cluster.require_permission(Permission.READ_GROUP, old)
    check_group_id(new)
    check_unquoted(new, "group rename")
    if old == new:
        raise UsageError("the new name is the same as the old one")
    await cluster.require_permission(Permission.READ_GROUP, new)
    for name in (old, new):
        await _require_consumer_group(cluster, name)
    await cluster.reload_topics()
    old_offsets = await load_offsets(cluster, old)
    await cluster.load_report(catalog.GROUP_REQUIRE_EMPTY, old)
    new_offsets = await _load_offsets_if_any(cluster, new)

    retry_topics = list_retry_topics(cluster, old)
    retry_names = {retry_topic.name for retry_topic in retry_topics}
    offsets = {
        partition: offset
        for partition, offset in sorted(old_offsets.items())
        if partition.topic not in retry_names and partition.topic in cluster.get_topics()
    }
    await _require_access(cluster, old, {partition.topic for partition in offsets})
    moves = await _plan_moves(cluster, old, new, retry_topics, old_offsets, gets_offsets=not retries_only)
    if retries_only:
        return RenamePlan(old, new, offsets={}, moves=moves)
    if not offsets:
        raise UsageError(f"group {quote_name(old)} has no committed offsets, so its new name needs none")
    await _require_not_renamed(cluster, old, new)
    await _require_unused(cluster, old, new, new_offsets, offsets)
    return RenamePlan(old, new, offsets, moves)


async def load_unread_span(
    cluster: Cluster, topic: Topic, offsets: Mapping[TopicPartition, int]
) -> tuple[dict[int, int], dict[int, int]]:
    """Return by partition where the records begin and end that a group with these offsets has not read in a topic."""
    starts = {}
    ends = {}
    for partition, bounds in enumerate(await load_all_bounds(cluster, topic)):
        committed = offsets.get(TopicPartition(topic.name, partition), 0)
        starts[partition] = min(max(committed, bounds.log_start_offset), bounds.high_watermark)
        ends[partition] = bounds.high_watermark
    return starts, ends


async def _count_unread(cluster: Cluster, topic_name: str, offsets: Mapping[TopicPartition, int]) -> int:
    topic = await find_topic(cluster, topic_name)
    starts, ends = await load_unread_span(cluster, topic, offsets)
    counts = await count_records_between(cluster, topic, starts, ends)
    return sum(counts.values())


async def _load_offsets_if_any(cluster: Cluster, name: str) -> dict[TopicPartition, int]:
    report = await cluster.load_report(catalog.GROUP_OFFSETS, name)
    rows = report["offsets"] if report else []
    return {TopicPartition(topic, partition): offset for topic, partition, offset in rows}


async def _require_consumer_group(cluster: Cluster, name: str) -> None:
    """Raise `UsageError` if the name belongs to a group whose progress is more than its offsets."""
    other_types = {group.name: group.type for group in await cluster.list_groups(["share", "streams"])}
    if other_types.get(name) == "share":
        raise UsageError(
            f"{quote_name(name)} is a queue or share group, which has a state for each record; fix: let its workers"
            " finish, and send new work to the other name"
        )
    if name in other_types or await cluster.load_report(catalog.GROUP_IS_APPLICATION, name):
        raise UsageError(
            f"{quote_name(name)} is a stream application, whose offsets belong to its state; fix: keep its id, or let"
            " an application with another id build its own state"
        )


async def _require_access(cluster: Cluster, group: str, topic_names: Collection[str]) -> None:
    """Raise unless the caller may read these topics of a group, and all retries that wait for them."""
    if not all(map(cluster.caller.sees_topic, topic_names)):
        raise UsageError(f"group {quote_name(group)} also reads topics that you may not see")
    for name in sorted(topic_names):
        await cluster.require_permission(Permission.READ_TOPIC, name)
        # Through the Kafka port, the list of topics lacks the retry topics that the user may not describe.
        for hidden_name in await cluster.load_report(catalog.GROUP_HIDDEN_RETRIES, group, topic=name):
            await cluster.require_readable(hidden_name)


async def _plan_moves(
    cluster: Cluster,
    old: str,
    new: str,
    retry_topics: Collection[RetryTopic],
    old_offsets: Mapping[TopicPartition, int],
    *,
    gets_offsets: bool,
) -> list[RetryMove]:
    """Return a move for each retry topic with unread records. Raises if the caller lacks a permission for one.

    Also raises if the new group would not read them. `gets_offsets` says that it gets the offsets of the old one.
    """
    moves = []
    for retry_topic in retry_topics:
        record_count = await _count_unread(cluster, retry_topic.name, old_offsets)
        if not record_count:
            continue
        if not all(map(cluster.caller.sees_topic, (retry_topic.name, retry_topic.source))):
            raise UsageError(f"group {quote_name(old)} has waiting retries in topics that you may not see")
        target = await choose_target(cluster, retry_topic, old, new, gets_offsets=gets_offsets)
        for name in (retry_topic.name, target):
            await cluster.require_permission(Permission.READ_TOPIC, name)
            await cluster.require_permission(Permission.WRITE_TOPIC, name)  # the lease on the old topic needs it, too
        if target not in cluster.get_topics():
            await require_creatable(cluster, [target])
        moves.append(RetryMove(retry_topic.name, target, record_count))
    return moves


async def _require_not_renamed(cluster: Cluster, old: str, new: str) -> None:
    """Raise if another group than `new` continues the work of `old`. It would lose what it has inherited."""
    for rename in await load_visible_renames(cluster):
        if rename["old"] == old and rename["new"] != new:
            command = shlex.join(["redbroker", "group", "rename", rename["new"] or "ITS_NAME", new])
            raise UsageError(f"{describe_rename(old, rename['new'])} Fix: rename that group: {command}")


async def _require_unused(
    cluster: Cluster,
    old: str,
    name: str,
    own_offsets: Mapping[TopicPartition, int],
    copied: Mapping[TopicPartition, int],
) -> None:
    """Raise if the new group has members, or progress of its own. What an interrupted rename has left is accepted."""
    differs = any(own_offsets.get(partition, offset) != offset for partition, offset in copied.items())
    if differs or (
        own_offsets and not await _is_left_by_rename(cluster, old, name, own_offsets.keys() - copied.keys())
    ):
        raise UsageError(
            f"group {quote_name(name)} has offsets of its own; fix: delete it first, or move only the waiting retries"
            " to it (--retries-only)"
        )
    await cluster.load_report(catalog.GROUP_REQUIRE_EMPTY, name)
    if own_offsets:
        return
    for retry_topic in list_retry_topics(cluster, name):
        if cluster.caller.sees_topic(retry_topic.name) and await _count_unread(cluster, retry_topic.name, offsets={}):
            raise UsageError(
                f"{retry_topic.name} has records of an earlier group {quote_name(name)}, which would be handled again;"
                f" fix: redbroker topic delete {retry_topic.name}"
            )


async def _is_left_by_rename(
    cluster: Cluster, old: str, new: str, other_partitions: Collection[TopicPartition]
) -> bool:
    """Return whether the group `new` has its offsets from a rename of `old`. It also has some in `other_partitions`.

    Equal offsets do not show that: all groups that have read a topic to its end have them.
    """
    earlier_names = {rename["old"] for rename in await load_visible_renames(cluster) if rename["new"] == new}
    if earlier_names:
        return old in earlier_names
    # The rename may have been interrupted before it was stored. Then the group has never had a member.
    has_had_members = any(group.name == new and group.protocol_type for group in await cluster.list_groups())
    return not has_had_members and not other_partitions
