"""Checks whether a group can be renamed, and lists the offsets and waiting retries that its new name gets."""

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.group_retries import list_retry_topics
from redbroker.admin.groups import load_offsets
from redbroker.admin.lookups import quote_name
from redbroker.admin.names import check_unquoted
from redbroker.admin.renaming.retry_plan import RetryMove, count_unread, plan_moves, require_access
from redbroker.admin.reports import catalog
from redbroker.admin.visible_renames import describe_rename, load_visible_renames
from redbroker.base.command_lines import format_command
from redbroker.base.errors import UsageError
from redbroker.base.types import TopicPartition, check_group_id
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster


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
    await require_access(cluster, old, {partition.topic for partition in offsets})
    moves = await plan_moves(cluster, old, new, retry_topics, old_offsets, gets_offsets=not retries_only)
    if retries_only:
        return RenamePlan(old, new, offsets={}, moves=moves)
    if not offsets:
        raise UsageError(f"group {quote_name(old)} has no committed offsets, so its new name needs none")
    await _require_not_renamed(cluster, old, new)
    await _require_unused(cluster, old, new, new_offsets, offsets)
    return RenamePlan(old, new, offsets, moves)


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


async def _require_not_renamed(cluster: Cluster, old: str, new: str) -> None:
    """Raise if another group than `new` continues the work of `old`. It would lose what it has inherited."""
    for rename in await load_visible_renames(cluster):
        if rename["old"] == old and rename["new"] != new:
            command = format_command("group rename", rename["new"] or "ITS_NAME", new)
            raise UsageError(f"{describe_rename(old, rename['new'])} Fix: rename that group: {command}")


async def _require_unused(
    cluster: Cluster,
    old: str,
    name: str,
    own_offsets: Mapping[TopicPartition, int],
    copied: Mapping[TopicPartition, int],
) -> None:
    """Raise if the new group `name` has members, progress of its own, or retry topics with an earlier group's records.

    `own_offsets` are its present offsets, and `copied` those that it is to get from the group `old`. What an
    interrupted rename has left is accepted.
    """
    differs = any(own_offsets.get(partition, offset) != offset for partition, offset in copied.items())
    if differs or (
        own_offsets and not await _is_left_by_rename(cluster, old, name, own_offsets.keys() - copied.keys())
    ):
        command = format_command("group rename", old, name, options=["--retries-only"])
        raise UsageError(
            f"group {quote_name(name)} has offsets of its own; fix: delete it first, or move only the waiting retries"
            f" to it: `{command}`"
        )
    await cluster.load_report(catalog.GROUP_REQUIRE_EMPTY, name)
    if own_offsets:
        return
    for retry_topic in list_retry_topics(cluster, name):
        if cluster.caller.sees_topic(retry_topic.name) and await count_unread(cluster, retry_topic.name, offsets={}):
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
