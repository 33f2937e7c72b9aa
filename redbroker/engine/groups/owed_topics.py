"""Which topics a group of handlers or a stream application has to handle, also while it is stopped.

Its members say so when they subscribe (`ConsumerGroup.owed_topics`). That ends when the group is deleted, forgets or
leaves the topic, or gets another name there, and when another kind of client takes the topic over.
"""

from collections.abc import Collection
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.engine.groups.group_types import get_owed_topics
from redbroker.engine.rules.consumer_group import ChangeOwedTopics, ConsumerGroup

if TYPE_CHECKING:
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.groups.lag_types import GroupLag


def find_owed_topics(group_lag: GroupLag) -> set[str]:
    """Return the existing topics that a group still has to handle. One whose lag is unknown is among them."""
    group = group_lag.group
    if not isinstance(group, ConsumerGroup):
        return set()
    due_topics = set()
    for partition, lag in group_lag.partitions.items():
        if isinstance(lag, KafkaError) or lag.not_due not in ("left", "renamed"):
            due_topics.add(partition.topic)
    return (due_topics & group.owed_topics) - _find_former_sources(group)


def _find_former_sources(group: ConsumerGroup) -> set[str]:
    """Return the topics that a running stream application no longer reads. Each member subscribes to all sources."""
    has_stream_member = any(member.label and not member.pattern for member in group.members.values())
    if not has_stream_member:  # a handler has a pattern, for its retry topics
        return set()
    return {topic for topic in group.owed_topics if topic not in group.handlers and not group.is_subscribed(topic)}


async def add_owed_topics(groups: Groups, name: str, topics: Collection[str]) -> None:
    """Store that a group has to handle these topics, before it runs. Creates the group. Raises KafkaError."""
    if topics:
        await groups.step(name, ChangeOwedTopics(added=frozenset(topics)))


async def remove_owed_topics(groups: Groups, name: str, topics: Collection[str]) -> None:
    """Store that a group need not handle these topics any more, unless its app reads them. Raises KafkaError."""
    if topics and (removed := get_owed_topics(await groups.get(name)).intersection(topics)):
        await groups.step(name, ChangeOwedTopics(removed=removed))


async def hand_over_owed_topics(groups: Groups, old: str, new: str, topics: Collection[str]) -> None:
    """Let the new name of a group owe those of these topics that the old name owes. Raises KafkaError."""
    owed_topics = get_owed_topics(await groups.get(old)).intersection(topics)
    await add_owed_topics(groups, new, owed_topics)
    await remove_owed_topics(groups, old, owed_topics)
