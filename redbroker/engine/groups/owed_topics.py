"""Which topics a group of handlers or a stream application has to handle, also while it is stopped.

Its members say so when they subscribe (`ConsumerGroup.owed_topics`). That ends when the group is deleted, forgets or
leaves the topic, or gets another name there, and when another kind of client takes the topic over.
`lag.find_owed_topics` says which of the stored ones it owes now.
"""

from collections.abc import Collection
from typing import TYPE_CHECKING

from redbroker.engine.groups.group_types import get_owed_topics
from redbroker.engine.rules.consumer_group import ChangeOwedTopics

if TYPE_CHECKING:
    from redbroker.engine.groups.groups import Groups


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
