"""The events of the audit log: what they are about, what a user may see of them, and their sentences."""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from redbroker.broker.audit import Event
from redbroker.broker.session import ANONYMOUS
from redbroker.console.access import Permission
from redbroker.engine.audit.stored_audit import VALUE_CHARACTERS_MAX
from redbroker.security.acls import CLUSTER_NAME

Fields = Mapping[str, str]

KIND_BY_FIELD = {"topic": "topic", "queue": "topic", "group": "group", "application": "group"}
"""The fields that name a topic or a group."""
PERMISSIONS = {
    "topic": Permission.DESCRIBE_TOPIC,
    "queue": Permission.DESCRIBE_TOPIC,
    "group": Permission.DESCRIBE_GROUP,
    "application": Permission.DESCRIBE_GROUP,
    "transactional_id": Permission.DESCRIBE_TRANSACTIONAL_ID,
}
CONFIG_PERMISSIONS = {"topic": Permission.DESCRIBE_CONFIGS_TOPIC, "group": Permission.DESCRIBE_CONFIGS_GROUP}
CONFIG_FIELDS = ("set", "unset")
LIST_FIELDS = ("offsets", "before", "partitions", "topics", "to")
"""The fields that can name several topics: `orders:0=5 returns:0=7`, or `orders, returns`."""
OFFSET_FIELDS = {"offsets", "before"}
TEAM_FIELDS = {
    *PERMISSIONS,
    "event",
    "principal",
    "author",
    "api",
    "change",
    "member",
    "producer_id",
    "letters",
    "positions",
    "corrected",
    "messages",
    "partition",
    "offset",
}
"""The fields that users without Describe on the cluster see.

All other fields, also those of later versions, could name what a team may not know.
"""

SENTENCES_BY_CHANGE = {
    "create topic": ["created the topic {topic}"],
    "delete topic": ["deleted the topic {topic}"],
    "add partitions": ["added partitions to the topic {topic}"],
    "change configs": [
        "changed configs of the topic {topic}",
        "changed configs of the group {group}",
        "changed configs of the cluster",
    ],
    "delete messages": ["deleted messages of the topic {topic}"],
    "erase key": ["erased a key from the topic {topic}"],
    "send message": ["sent a message to the topic {topic}"],
    "resend dead letters": [
        "resent dead letters of the topic {topic}, {corrected} with a corrected value",
        "resent dead letters of the topic {topic}",
    ],
    "move retries": ["moved retries of the topic {topic} to a renamed group"],
    "dismiss dead letters": ["dismissed dead letters of the topic {topic}"],
    "give up record": ["gave up a waiting record of the topic {topic} in the group {group}"],
    "give up records": ["gave up waiting records of the group {group}"],
    "try records now": ["let the group {group} try waiting records now"],
    "rerun record": ["ran a record of the topic {topic} again for the group {group}"],
    "resend skipped events": ["sent skipped events to the group {group}"],
    "cancel job": ["cancelled a job of the queue {queue}"],
    "run job": ["started a job of the queue {queue} early"],
    "retry jobs": ["let retrying jobs of the queue {queue} start early"],
    "pause queue": ["paused the queue {queue}"],
    "resume queue": ["resumed the queue {queue}"],
    "move offsets": ["moved offsets of the group {group}"],
    "delete offsets": ["deleted offsets of the group {group}"],
    "store rename": ["stored the new name of the group {group}"],
    "rename group": ["renamed the group {group}"],
    "delete group": ["deleted the group {group}"],
    "remove member": ["removed the member {member} from the group {group}"],
    "return group to Kafka": ["returned the group {group} to Kafka"],
    "delete stream application": ["deleted the stream application {application}"],
    "reset stream application": ["reset the stream application {application}"],
    "abort transaction": [
        "aborted the transaction of {transactional_id}",
        "aborted a transaction of the producer {producer_id}",
    ],
    "commit transaction": ["committed a transaction of the producer {producer_id}"],
    "dismiss problem": ["dismissed the problem {problem}", "dismissed a problem"],
    "restore problem": ["restored the problem {problem}", "restored a problem"],
    "set password": ["set the password of {user}"],
    "remove password": ["removed the password of {user}"],
    "add ACL": ["added the ACL {acl}"],
    "remove ACL": ["removed the ACL {acl}"],
    "set quota": ["set the quota {quota} of {entity} to {value}"],
    "remove quota": ["removed the quota {quota} of {entity}"],
    "other fields, which are omitted": ["changed more users, ACLs or quotas"],
}
"""By change. The first one whose fields the event has is used."""
SENTENCES_BY_EVENT: dict[str, list[str]] = {
    Event.CHANGED: ["made the change {change}", "made a change"],
    Event.DENIED: [
        "was denied {operation} on the topic {topic}",
        "was denied {operation} on the group {group}",
        "was denied {operation} on {resource}",
    ],
    Event.ALLOWED: [
        "was allowed {operation} on the topic {topic}",
        "was allowed {operation} on the group {group}",
        "was allowed {operation} on {resource}",
    ],
    Event.LOGIN_FAILED: ["failed to log in as {user}", "failed to log in"],
    "omitted": ["omitted denied or allowed requests or failed logins, because there were too many"],
}
PLACEHOLDER = re.compile(r"\{(\w+)\}")
COLUMN_FIELDS = {"event", "change", "principal", "author", "host", "listener", "api", "error"}
"""The fields that a row shows outside the sentence and its details."""


def expand_resource(fields: Fields) -> dict[str, str]:
    """Return a copy of an event in which `resource: Topic:orders` becomes `topic: orders`, and likewise for groups."""
    resource_type, _, name = fields.get("resource", "").partition(":")
    if resource_type not in ("Topic", "Group"):
        return dict(fields)
    return {field: value for field, value in fields.items() if field != "resource"} | {resource_type.lower(): name}


def split_list_field(field: str, field_value: str) -> Iterator[tuple[str, str]]:
    """Split a field of an audit event that lists topics or partitions, and yield (topic, item) for each item.

    For example, `orders:0=5 returns:0=7` first yields `("orders", "orders:0=5")`. The field `partitions` can also hold
    a partition count, whose topic is an empty string.
    """
    words = field_value.replace(",", " ").split()
    if len(field_value) >= VALUE_CHARACTERS_MAX:
        words = words[:-1]  # the value was cut, so the last item can be incomplete
    for word in words:
        is_partition_count = field == "partitions" and word.isdecimal()
        topic = "" if is_partition_count else word.partition(":")[0]
        yield topic, word


def get_acl_resource_name(fields: Fields, resource_type: str) -> str:
    """Return the resource name in the ACL of an event, or an empty string if it is not for this type of resource.

    An ACL reads `… on TOPIC orders from …`. A prefix ends with `*`.
    """
    _, _, name_and_host = fields.get("acl", "").partition(f" on {resource_type} ")
    name, _, _ = name_and_host.rpartition(" from ")
    return name


def matches_any_name(names: set[str], name_filter: str) -> bool:
    """Return True if the filter matches one of the names. The filter and each name can be a prefix that ends in `*`."""

    def covers(prefix: str, name: str) -> bool:
        return prefix.endswith("*") and name.startswith(prefix[:-1])

    return any(name == name_filter or covers(name_filter, name) or covers(name, name_filter) for name in names)


def get_topic_names(fields: Fields) -> set[str]:
    """Return the topics that an event is about."""
    fields = expand_resource(fields)
    topics = {fields.get("topic", ""), fields.get("queue", ""), get_acl_resource_name(fields, "TOPIC")}
    for field in LIST_FIELDS:
        topics.update(topic for topic, _ in split_list_field(field, fields.get(field, "")))
    return topics - {""}


def get_group_names(fields: Fields) -> set[str]:
    """Return the groups that an event is about."""
    return {
        expand_resource(fields).get("group", ""),
        fields.get("application", ""),
        get_acl_resource_name(fields, "GROUP"),
    } - {""}


def get_user_names(fields: Fields) -> set[str]:
    """Return the names under which an event is found: who caused it, and whose login or password it is about."""
    principal = fields.get("principal", "")
    author = fields.get("author", "")
    return {principal, principal.removeprefix("User:"), author, author.partition("@")[0], fields.get("user", "")} - {""}


def restrict_for_operator(fields: Fields, allows: Callable[[Permission, str], bool]) -> dict[str, str] | None:
    """Return the fields of an audit event that an operator may see: a user with Describe on the cluster.

    Offsets are removed unless the user may describe their group and topic. Configs are removed unless the user has
    DescribeConfigs on their resource. A change of quotas needs DescribeConfigs on the cluster; without it, return None
    to hide the whole event.
    """
    fields = hide_forbidden_offsets(fields, allows)
    permission = Permission.DESCRIBE_CONFIGS_CLUSTER
    name = CLUSTER_NAME
    if "quota" in fields:
        return dict(fields) if allows(permission, name) else None
    # The configs are those of the cluster, unless the event names a topic or a group.
    for field, config_permission in CONFIG_PERMISSIONS.items():
        if field in fields:
            permission = config_permission
            name = fields[field]
            break
    if fields.keys().isdisjoint(CONFIG_FIELDS) or allows(permission, name):
        return dict(fields)
    return {field: value for field, value in fields.items() if field not in CONFIG_FIELDS}


def hide_forbidden_offsets(fields: Fields, allows: Callable[[Permission, str], bool]) -> dict[str, str]:
    """Return a copy of an event with only the offsets of groups and topics that the user may describe.

    In a list of offsets, only the offset itself is removed: `orders:0=5` becomes `orders:0`.
    """
    may_describe = all(
        allows(permission, fields[field]) for field, permission in PERMISSIONS.items() if field in fields
    )
    visible_fields = {
        field: value for field, value in fields.items() if may_describe or field not in ("offset", "positions")
    }
    for field in OFFSET_FIELDS & visible_fields.keys():
        words = []
        for topic, word in split_list_field(field, visible_fields[field]):
            may_see_offset = may_describe and allows(Permission.DESCRIBE_TOPIC, topic)
            words.append(word if may_see_offset else word.partition("=")[0])
        visible_fields[field] = " ".join(words)
    return visible_fields


def restrict_for_team(fields: Fields, allows: Callable[[Permission, str], bool]) -> dict[str, str] | None:
    """Return an event as a user without Describe on the cluster may see it, or None if it is hidden.

    Such a user sees only changes of topics, groups and transactional ids that they may describe. They learn that a
    change had an error, but not its message.
    """
    if fields.get("event") != Event.CHANGED:
        return None
    # The topics, groups and transactional ids that the event names, each with the permission that is needed to see it.
    subjects = [(permission, fields[field]) for field, permission in PERMISSIONS.items() if field in fields]
    if not all(allows(permission, name) for permission, name in subjects):
        return None
    visible_fields = {field: value for field, value in fields.items() if field in TEAM_FIELDS}
    for field in LIST_FIELDS:
        list_items = split_list_field(field, fields.get(field, ""))
        words = [word for topic, word in list_items if not topic or allows(Permission.DESCRIBE_TOPIC, topic)]
        if words:
            visible_fields[field] = " ".join(words)
    may_see_configs = any(
        field in fields and allows(permission, fields[field]) for field, permission in CONFIG_PERMISSIONS.items()
    )
    if may_see_configs:
        visible_fields |= {field: fields[field] for field in CONFIG_FIELDS if field in fields}
    if "error" in fields:
        visible_fields["error"] = ""
    # An event that names nothing that the user may see, such as a change of the cluster, is hidden.
    return visible_fields if subjects or get_topic_names(visible_fields) else None


class Sentence(NamedTuple):
    """An event in words."""

    who: str
    """A user, or the author of a command. Empty without a login, and for events of the worker itself."""
    words: list[tuple[str, str]]
    """The sentence after `who`, as (kind, string) pairs. Kinds are `text`, `topic`, `group`, and `name` for others."""
    details: dict[str, str]
    """The fields that the sentence does not have."""


def build_sentence(fields: Fields) -> Sentence:
    """Describe an audit event as a sentence, such as: alice created the topic orders.

    The first template for whose placeholders the event has all fields is used. The values stay separate from the fixed
    text, so that a name can never be mistaken for a part of the sentence. The remaining fields become the details.
    """
    unused_fields = {field: value for field, value in expand_resource(fields).items() if value}
    event = unused_fields.get("event", "")
    change = unused_fields.get("change", "")
    if change.startswith("set quota to "):
        change, _, amount = change.partition(" to ")
        unused_fields["value"] = amount
        with suppress(ValueError):
            unused_fields["value"] = f"{float(amount):,.15g}"  # 1,000,000 instead of 1e+06
    templates = (
        *SENTENCES_BY_CHANGE.get(change, ()),
        *SENTENCES_BY_EVENT.get(event, ()),
        "caused the event {event}",
        "caused an event",
    )
    template = next(candidate for candidate in templates if unused_fields.keys() >= set(PLACEHOLDER.findall(candidate)))
    words = []
    for index, part in enumerate(PLACEHOLDER.split(template)):
        is_placeholder = index % 2 == 1  # `split` alternates between text and the names of fields
        if is_placeholder:
            words.append((KIND_BY_FIELD.get(part, "name"), unused_fields.pop(part)))
        else:
            words.append(("text", part))
    principal = unused_fields.get("principal", "")
    who = "" if principal == ANONYMOUS else principal.removeprefix("User:") or unused_fields.get("author", "")
    return Sentence(who, words, {field: value for field, value in unused_fields.items() if field not in COLUMN_FIELDS})
