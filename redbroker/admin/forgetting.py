"""Lets a group forget one topic: it loses its offsets there, and in the retry topics of that topic."""

from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.cluster import RefusedError
from redbroker.admin.effects import describe_effects
from redbroker.admin.group_retries import list_retry_topics
from redbroker.admin.groups import load_snapshot, require_no_streams
from redbroker.admin.lookups import find_topic, quote_name
from redbroker.admin.reports.lag import get_unfinished
from redbroker.base.command_lines import format_command
from redbroker.base.errors import UsageError
from redbroker.base.types import TopicPartition
from redbroker.base.units import format_count
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster


class ForgetPlan(NamedTuple):
    """The topic and its retry topics in which a group loses its offsets, and the records that it has not read there."""

    group: str
    topics: list[str]
    unread_count: int
    warnings: list[str]


async def plan_forgetting(cluster: Cluster, name: str, topic: str) -> ForgetPlan:
    """Return what a group would forget. Raises `UsageError` or `KafkaError` if it cannot, or the caller may not.

    To forget a topic means that the group loses its committed offsets there, and in its retry topics for that topic.
    """
    await cluster.require_permission(Permission.DELETE_GROUP, name)
    await cluster.require_permission(Permission.READ_TOPIC, topic)
    await require_no_streams(cluster, name, format_command("streams reset", name, options=["--to", "start"]))
    group = await load_snapshot(cluster, name)
    describe_command = format_command("group describe", name)
    if group["type"] == "share":
        raise RefusedError(f"{quote_name(name)} is a queue or share group, which has no committed offsets to forget")
    await find_topic(cluster, topic)
    retry_topics = {retry.name for retry in list_retry_topics(cluster, name) if retry.source == topic}
    own_topics = set(filter(cluster.caller.sees_topic, {topic, *retry_topics}))
    rows = [row for row in group["partitions"] if row["topic"] in own_topics]
    if any(row["member"] for row in rows):
        raise RefusedError(
            f"group {quote_name(name)} still reads {topic}; fix: stop the members that `{describe_command}` lists there"
        )
    committed = [TopicPartition(row["topic"], row["partition"]) for row in rows if row["committed"] is not None]
    if not rows:  # a handler can owe a topic before its first commit
        raise UsageError(f"group {quote_name(name)} has no offsets in {topic}; `{describe_command}` lists its topics")
    topics = sorted({row["topic"] for row in rows if row["topic"] == topic or row["committed"] is not None})
    for retry_topic in retry_topics.intersection(topics):
        await cluster.require_permission(Permission.READ_TOPIC, retry_topic)

    # Without an offset, a retry topic is read from its start.
    retry_starts = {partition: 0 for partition in committed if partition.topic != topic}
    warnings = await describe_effects(cluster, "seek", name, retry_starts)
    if waiting_count := sum(get_unfinished(row) for row in rows if row["topic"] != topic):
        retries = format_count(waiting_count, "unfinished retry record")
        warnings.append(f"The retry topics stay, with {retries} that only a new reader of {topic} would handle.")
    return ForgetPlan(name, topics, unread_count=sum(map(get_unfinished, rows)), warnings=warnings)


async def forget_topic(cluster: Cluster, name: str, topic: str) -> ForgetPlan:
    """Check and make the change, and return its plan. Raises GROUP_SUBSCRIBED_TO_TOPIC if a reader has just joined."""
    plan = await plan_forgetting(cluster, name, topic)
    # The topic itself comes first: if it has a reader, the retry topics must keep their offsets.
    for topic_name in sorted(plan.topics, key=lambda other: other != topic):
        await cluster.delete_offsets(name, await find_topic(cluster, topic_name))
    return plan
