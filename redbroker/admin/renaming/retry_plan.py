"""Lists the waiting retries that a renamed group gets, and checks the permissions to move them."""

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.counts import count_records_between
from redbroker.admin.group_positions import load_noted_positions
from redbroker.admin.lookups import find_topic, quote_name
from redbroker.admin.renaming.targets import choose_target
from redbroker.admin.reports import catalog
from redbroker.admin.topics import load_all_bounds, require_creatable
from redbroker.base.errors import UsageError
from redbroker.base.types import TopicPartition
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.group_retries import RetryTopic
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.rules.group_position import GroupPosition


class RetryMove(NamedTuple):
    """The records that wait in the retry topic `name` of the old group. They go to `target`."""

    name: str
    target: str
    records: int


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


async def count_unread(cluster: Cluster, topic_name: str, offsets: Mapping[TopicPartition, int]) -> int:
    topic = await find_topic(cluster, topic_name)
    starts, ends = await load_unread_span(cluster, topic, offsets)
    counts = await count_records_between(cluster, topic, starts, ends)
    return sum(counts.values())


async def _count_open(
    cluster: Cluster,
    topic_name: str,
    offsets: Mapping[TopicPartition, int],
    noted_positions: Mapping[TopicPartition, GroupPosition],
) -> int:
    """Count the records of a topic that a group with these committed offsets has not finished.

    `noted_positions` has the partitions in which it has finished some records after its offset. There, the unfinished
    ones before `rest_start` are listed, and only the rest is counted in the log.
    """
    topic = await find_topic(cluster, topic_name)
    starts, ends = await load_unread_span(cluster, topic, offsets)
    listed_count = 0
    for partition, end in ends.items():
        if position := noted_positions.get(TopicPartition(topic_name, partition)):
            open_records = position.find_open(starts[partition], end)
            listed_count += open_records.listed_count
            starts[partition] = open_records.rest_start
    counts = await count_records_between(cluster, topic, starts, ends)
    return listed_count + sum(counts.values())


async def require_access(cluster: Cluster, group: str, topic_names: Collection[str]) -> None:
    """Raise unless the caller may read these topics of a group, and all retries that wait for them."""
    if not all(map(cluster.caller.sees_topic, topic_names)):
        raise UsageError(f"group {quote_name(group)} also reads topics that you may not see")
    for name in sorted(topic_names):
        await cluster.require_permission(Permission.READ_TOPIC, name)
        # Through the Kafka port, the list of topics lacks the retry topics that the user may not describe.
        for hidden_name in await cluster.load_report(catalog.GROUP_HIDDEN_RETRIES, group, topic=name):
            await cluster.require_readable(hidden_name)


async def plan_moves(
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
        record_count = await count_unread(cluster, retry_topic.name, old_offsets)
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
        # Retries that the group has finished after its committed offset are not moved, so they do not count.
        if noted_positions := await load_noted_positions(cluster, old):
            record_count = await _count_open(cluster, retry_topic.name, old_offsets, noted_positions)
        moves.append(RetryMove(retry_topic.name, target, record_count))
    return moves
