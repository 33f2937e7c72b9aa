"""The reports about the name of a group: which other names its handler has had, and who else has this one."""

from typing import TYPE_CHECKING

from redbroker.base.types import split_into_chunks
from redbroker.engine.groups.renames import find_new_name
from redbroker.engine.rules.consumer_group import ConsumerGroup

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.engine import Engine

GROUPS_AT_ONCE = 100


async def load_namesakes(engine: Engine, request: ReportRequest) -> list[str]:
    """Return the groups that have had the `handler` of the `service` in the `topic`, which are options of the request.

    Without a `handler`, each one counts. The requested group is left out, and so are groups that were renamed, or that
    have no offset in the topic.
    """
    topic = request.options.get("topic", "")
    service = request.options.get("service", "")
    handler = request.options.get("handler", "")
    if not request.sees_topic(topic):
        return []
    listed_groups = await engine.groups.list(types=["consumer"])
    names = [listed.name for listed in listed_groups if listed.name != request.name and request.sees_group(listed.name)]
    namesakes = []
    for chunk in split_into_chunks(names, GROUPS_AT_ONCE):
        for name, group in zip(chunk, await engine.groups.describe(chunk), strict=True):
            if isinstance(group, ConsumerGroup) and _has_handler(group, topic, service, handler):
                commits = await engine.offsets.fetch(name)
                if any(partition.topic == topic for partition in commits):
                    namesakes.append(name)
    renames = await engine.renames.load() if namesakes else []
    return [name for name in namesakes if find_new_name(renames, name, topic) is None]


async def load_stream_topics(engine: Engine, request: ReportRequest) -> list[str]:
    """Return the topics that running processes of a stream application read under the requested name."""
    group = await engine.groups.get(request.name)
    if not isinstance(group, ConsumerGroup):
        return []
    topics: set[str] = set()
    for member in group.members.values():
        # Only members of the SDK have a label. Of these, only those of streams have no pattern for retry topics.
        if member.label is not None and not member.pattern:
            topics.update(member.topics)
    return sorted(filter(request.sees_topic, topics))


def _has_handler(group: ConsumerGroup, topic: str, service: str, handler: str) -> bool:
    """Return whether a group has or had one of the functions that commas separate in `handler`, or any if it is ""."""
    known_handlers = [group.handlers[topic]] if topic in group.handlers else []
    # A group without stored handlers has only the labels of its members. Those of streams have no pattern.
    labels = [member.label for member in group.members.values() if topic in member.topics and member.pattern]
    known_handlers += [(label.service, label.handler) for label in labels if label]
    functions = set(handler.split(", "))
    return any(
        known_service == service and (not handler or not functions.isdisjoint(known_handler.split(", ")))
        for known_service, known_handler in known_handlers
    )
