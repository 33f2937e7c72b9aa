"""The events of the audit log: what they are about, what a visitor may see of them, and their sentences."""

from __future__ import annotations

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

KINDS = {"topic": "topic", "queue": "topic", "group": "group", "application": "group"}
"""The fields that name a topic or a group."""
PERMISSIONS = {
    "topic": Permission.DESCRIBE_TOPIC,
    "queue": Permission.DESCRIBE_TOPIC,
    "group": Permission.DESCRIBE_GROUP,
    "application": Permission.DESCRIBE_GROUP,
    "transactional_id": Permission.DESCRIBE_TRANSACTIONAL_ID,
}
CONFIG_PERMISSIONS = {"topic": Permission.DESCRIBE_CONFIGS_TOPIC, "group": Permission.DESCRIBE_CONFIGS_GROUP}
CONFIGS = ("set", "unset")
LISTS = ("offsets", "before", "partitions", "topics", "to")
"""The fields that can name several topics: `orders:0=5 returns:0=7`, or `orders, returns`."""
OFFSETS = {"offsets", "before"}
FOR_TEAMS = {
    *PERMISSIONS,
    "event",
    "principal",
    "author",
    "api",
    "change",
    "member",
    "producer_id",
    "letters",
    "messages",
    "partition",
    "offset",
}
"""All other fields, also those of later versions, could name what a team may not know."""

SENTENCES = {
    "create topic": ["created the topic {topic}"],
    "delete topic": ["deleted the topic {topic}"],
    "add partitions": ["added partitions to the topic {topic}"],
    "change configs": [
        "changed configs of the topic {topic}",
        "changed configs of the group {group}",
        "changed configs of the cluster",
    ],
    "delete messages": ["deleted messages of the topic {topic}"],
    "send message": ["sent a message to the topic {topic}"],
    "resend dead letters": ["resent dead letters of the topic {topic}"],
    "cancel job": ["cancelled a job of the queue {queue}"],
    "run job": ["started a job of the queue {queue} early"],
    "pause queue": ["paused the queue {queue}"],
    "resume queue": ["resumed the queue {queue}"],
    "move offsets": ["moved offsets of the group {group}"],
    "delete offsets": ["deleted offsets of the group {group}"],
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
    "set password": ["set the password of {user}"],
    "remove password": ["removed the password of {user}"],
    "add ACL": ["added the ACL {acl}"],
    "remove ACL": ["removed the ACL {acl}"],
    "set quota": ["set the quota {quota} of {entity} to {value}"],
    "remove quota": ["removed the quota {quota} of {entity}"],
    "other fields, which are omitted": ["changed more users, ACLs or quotas"],
}
"""By change. The first one whose fields the event has is used."""
OF_EVENTS: dict[str, list[str]] = {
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
FIELD = re.compile(r"\{(\w+)\}")
ELSEWHERE = {"event", "change", "principal", "author", "host", "listener", "api", "error"}
"""The fields that have a place of their own in a row."""


def named(fields: Fields) -> dict[str, str]:
    """Return the fields with `topic` or `group` in place of `resource`."""
    kind, _, name = fields.get("resource", "").partition(":")
    if kind not in ("Topic", "Group"):
        return dict(fields)
    return {field: value for field, value in fields.items() if field != "resource"} | {kind.lower(): name}


def items(field: str, text: str) -> Iterator[tuple[str, str]]:
    """Yield the items of one of the LISTS, each after its topic. That is empty for a number of partitions."""
    words = text.replace(",", " ").split()
    for word in words[:-1] if len(text) >= VALUE_CHARACTERS_MAX else words:  # the last one can be incomplete
        yield "" if field == "partitions" and word.isdecimal() else word.partition(":")[0], word


def of_acl(fields: Fields, kind: str) -> str:
    """Return the name in the ACL of an event, if it is for this type of resource. A prefix ends with `*`."""
    return fields.get("acl", "").partition(f" on {kind} ")[2].rpartition(" from ")[0]


def has_name(names: set[str], asked: str) -> bool:
    """Return True if a filter finds one of these names. Each of them can be a prefix that ends with `*`."""

    def covers(prefix: str, name: str) -> bool:
        return prefix.endswith("*") and name.startswith(prefix[:-1])

    return any(name == asked or covers(asked, name) or covers(name, asked) for name in names)


def topics_of(fields: Fields) -> set[str]:
    """Return the topics that an event is about."""
    fields = named(fields)
    listed = {topic for field in LISTS for topic, _ in items(field, fields.get(field, ""))}
    return {fields.get("topic", ""), fields.get("queue", ""), of_acl(fields, "TOPIC"), *listed} - {""}


def groups_of(fields: Fields) -> set[str]:
    """Return the groups that an event is about."""
    return {named(fields).get("group", ""), fields.get("application", ""), of_acl(fields, "GROUP")} - {""}


def users_of(fields: Fields) -> set[str]:
    """Return the names under which an event is found: who caused it, and whose login or password it is about."""
    principal = fields.get("principal", "")
    author = fields.get("author", "")
    return {principal, principal.removeprefix("User:"), author, author.partition("@")[0], fields.get("user", "")} - {""}


def for_operator(fields: Fields, allows: Callable[[Permission, str], bool]) -> dict[str, str] | None:
    """Return an event as a visitor with Describe on the cluster may see it.

    Quotas and configs need DescribeConfigs, and offsets Describe on their group and topic.
    """
    fields = without_offsets(fields, allows)
    permission = Permission.DESCRIBE_CONFIGS_CLUSTER
    name = CLUSTER_NAME
    if "quota" in fields:
        return dict(fields) if allows(permission, name) else None
    permission, name = next(
        ((each, fields[field]) for field, each in CONFIG_PERMISSIONS.items() if field in fields), (permission, name)
    )
    if fields.keys().isdisjoint(CONFIGS) or allows(permission, name):
        return dict(fields)
    return {field: value for field, value in fields.items() if field not in CONFIGS}


def without_offsets(fields: Fields, allows: Callable[[Permission, str], bool]) -> dict[str, str]:
    """Return an event with only the offsets of groups and topics that the visitor may describe."""
    describes = all(allows(permission, fields[field]) for field, permission in PERMISSIONS.items() if field in fields)
    seen = {field: value for field, value in fields.items() if describes or field != "offset"}
    for field in OFFSETS & seen.keys():
        seen[field] = " ".join(
            word if describes and allows(Permission.DESCRIBE_TOPIC, topic) else word.partition("=")[0]
            for topic, word in items(field, seen[field])
        )
    return seen


def for_team(fields: Fields, allows: Callable[[Permission, str], bool]) -> dict[str, str] | None:
    """Return an event as a visitor without Describe on the cluster may see it, or None if it is hidden."""
    if fields.get("event") != Event.CHANGED:
        return None
    subjects = [allows(permission, fields[field]) for field, permission in PERMISSIONS.items() if field in fields]
    if not all(subjects):
        return None
    seen = {field: value for field, value in fields.items() if field in FOR_TEAMS}
    for field in LISTS:
        listed = items(field, fields.get(field, ""))
        if words := [word for topic, word in listed if not topic or allows(Permission.DESCRIBE_TOPIC, topic)]:
            seen[field] = " ".join(words)
    if any(field in fields and allows(permission, fields[field]) for field, permission in CONFIG_PERMISSIONS.items()):
        seen |= {field: fields[field] for field in CONFIGS if field in fields}
    if "error" in fields:
        seen["error"] = ""
    return seen if subjects or topics_of(seen) else None


class Sentence(NamedTuple):
    """An event in words."""

    who: str
    """A user, or the author of a command. Empty without a login, and for events of the worker itself."""
    words: list[tuple[str, str]]
    """The parts of the sentence after `who`, each after its kind: `text`, `topic`, `group`, or `name` for others."""
    details: dict[str, str]
    """The fields that the sentence does not have."""


def sentence_of(fields: Fields) -> Sentence:
    """Return an event in words. The values of its fields are never read as a part of the sentence."""
    rest = {field: value for field, value in named(fields).items() if value}
    event = rest.get("event", "")
    change = rest.get("change", "")
    if change.startswith("set quota to "):
        change, _, rest["value"] = change.partition(" to ")
        with suppress(ValueError):
            rest["value"] = f"{float(rest['value']):,.15g}"  # not 1e+06
    known = (*SENTENCES.get(change, ()), *OF_EVENTS.get(event, ()), "caused the event {event}", "caused an event")
    parts = FIELD.split(next(each for each in known if rest.keys() >= set(FIELD.findall(each))))
    words = [(KINDS.get(part, "name"), rest.pop(part)) if at % 2 else ("text", part) for at, part in enumerate(parts)]
    principal = rest.get("principal", "")
    who = "" if principal == ANONYMOUS else principal.removeprefix("User:") or rest.get("author", "")
    return Sentence(who, words, {field: value for field, value in rest.items() if field not in ELSEWHERE})
