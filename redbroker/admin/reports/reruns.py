"""The report about how a record reaches one group alone: through which topic, or why there is none."""

import re
from typing import TYPE_CHECKING, TypedDict

from redbroker.admin.reports.groups import is_application
from redbroker.base.retry_topics import build_retry_pattern, list_rerun_topics, read_retry_source
from redbroker.engine.metadata.configs import list_priority_topics
from redbroker.engine.rules.consumer_group import ConsumerGroup
from redbroker.security.acls import AclRules, unpack_acls
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.engine import Engine
    from redbroker.engine.rules.group import Group
    from redbroker.engine.rules.reconciliation import Member


class RerunTopics(TypedDict):
    """The topics in which a group, and no other, would read a record of one topic."""

    topics: list[str]
    """The preferred one is first. They may not exist yet. For a queue, it is the topic itself."""
    has_members: bool
    refusal: str
    """Why `topics` is empty."""


async def load_rerun_topics(engine: Engine, request: ReportRequest) -> RerunTopics:
    """Return how a record of the topic in the option `topic` reaches only the requested group.

    The option `attempt` is the number of the retry topic, by default 0. With `gets_offsets`, the group is about to get
    offsets in the topic from a rename, so it need not exist.

    The result has the retry topics that the group may read, or the topic itself for a queue, or else why there is none.
    """
    name = request.name
    topic = request.options.get("topic", "")
    does_not_read = _refuse(f"the group {name} does not read {topic}. If its service is new, start it first")
    if not request.sees_topic(topic):
        return _refuse(f"you do not have the permission Describe Topic on {topic}")
    stem, _, number = topic.rpartition(".retry-")
    if number.isdecimal() and (source := read_retry_source(stem, name)):
        return _refuse(f"{topic} is a retry topic of the group {name}. Name the original record in {source}")
    attempt = request.options.get("attempt", "0")
    if not re.fullmatch(r"[0-9]{1,9}", attempt):
        return _refuse("the attempt is not a number of up to 9 digits")
    topics = list_rerun_topics(topic, name, engine.topics.all(), int(attempt))
    if request.options.get("gets_offsets"):
        return await _choose_for_stopped_group(engine, name, topic, topics)
    group = await engine.groups.get(name)
    if engine.topics.configs.is_queue(name) and topic in list_priority_topics(name):
        return {"topics": [topic], "has_members": bool(group and group.members), "refusal": ""}
    if await is_application(engine, request):
        return _refuse(f"{name} is a stream application, which reads no retry topics")
    if group is None:
        return _refuse(f"there is no group {name}. If its service is new, start it first")
    # A group without a protocol type has not had a member yet.
    advice = "" if group.protocol_type else ". If its service is new, start it first"
    no_subscription = _refuse(f"the group {name} reads no retry topics: only handlers of `subscribe` do{advice}")
    if not isinstance(group, ConsumerGroup) and not await _is_unused_new_name(engine, name, group):
        return no_subscription

    readers = []
    if isinstance(group, ConsumerGroup):
        readers = [member for member in group.members.values() if topic in group.subscribed_names(member)]
    if not readers:
        commits = await engine.offsets.fetch(name)
        if not any(partition.topic == topic for partition in commits):
            return does_not_read
        return await _choose_for_stopped_group(engine, name, topic, topics)
    subscribers = [member for member in readers if member.pattern == build_retry_pattern(topic, name)]
    if not subscribers:
        return no_subscription
    readable_topics = await _select_readable(engine, subscribers, topic, topics)
    if not readable_topics:
        fix = f"redbroker acl add USER -o read --topic {topics[0]}"
        return _refuse(f"the login of the group {name} may not read {topics[0]}. An administrator can allow it: {fix}")
    return {"topics": readable_topics, "has_members": True, "refusal": ""}


async def _is_unused_new_name(engine: Engine, name: str, group: Group) -> bool:
    """Return whether a rename has created a group, which gets its type only from its first member."""
    if group.members or group.protocol_type:
        return False
    return any(rename["new"] == name for rename in await engine.renames.load())


def _refuse(reason: str) -> RerunTopics:
    return {"topics": [], "has_members": False, "refusal": reason}


async def _choose_for_stopped_group(engine: Engine, group: str, source: str, topics: list[str]) -> RerunTopics:
    """Return the topics for a group without members. Its login is unknown, so each one that could run it counts.

    A login that may read none of the topics is ignored, because the service may as well run on Redis.
    """
    rules = await _load_rules(engine)
    acls = filter(None, unpack_acls(engine.security.acls).values())
    read = Permission.READ_GROUP
    for principal, host in sorted({(acl.principal, acl.host) for acl in acls}):
        if rules.allows(principal, host, read.operation, read.resource_type, group):
            topics = _filter_readable(engine, rules, (principal, host), source, topics) or topics
    return {"topics": topics, "has_members": False, "refusal": ""}


async def _select_readable(engine: Engine, members: list[Member], source: str, topics: list[str]) -> list[str]:
    """Return those of the topics that all these members may read. They subscribe to the topic `source`."""
    logins = {(member.principal, member.client_host) for member in members if member.principal}
    if not logins:
        return topics
    rules = await _load_rules(engine)
    for login in logins:
        topics = _filter_readable(engine, rules, login, source, topics)
    return topics


async def _load_rules(engine: Engine) -> AclRules:
    await engine.security.load()
    rules = AclRules(open_by_default=engine.settings.allow_everyone_if_no_acl_found)
    rules.change(removed=(), added=filter(None, unpack_acls(engine.security.acls).values()))
    return rules


def _filter_readable(
    engine: Engine, rules: AclRules, login: tuple[str, str], source: str, topics: list[str]
) -> list[str]:
    """Return those of the topics that a (principal, host) may read, if it reads the topic `source`."""
    principal, host = login
    read = Permission.READ_TOPIC
    names = [source, *topics]
    allowed = {name for name in names if rules.allows(principal, host, read.operation, read.resource_type, name)}
    # A super user may read all. A command does not know those of the workers, but a login that reads `source` without
    # an ACL for it must be one.
    if source not in allowed or principal in engine.settings.super_users:
        return topics
    return [name for name in topics if name in allowed]
