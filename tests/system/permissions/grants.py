"""The permissions of a user as a plain set, and ACLs that give exactly these."""

from collections.abc import Iterable
from random import Random
from typing import NamedTuple

from redbroker.base.retry_topics import choose_retry_topic, format_group_retry_topic
from redbroker.security.acls import AclBinding, Operation, PatternType, PermissionType, ResourceType

PRINCIPAL = "User:carol"
GROUPS = ("a.jobs", "a.new", "a.orders", "b.jobs")
"""`a.new` does not exist, and `a.orders` is only a topic."""
TOPICS = tuple(group + suffix for group in GROUPS for suffix in ("", ".high", ".low", ".dlq"))
OLD_RETRIES = choose_retry_topic("a.orders", "a.mailer", attempt=1)
NEW_RETRIES = choose_retry_topic("a.orders", "a.new", attempt=1)
"""The retry topics of the consumer group `a.mailer`, before and after it is renamed."""
TOPIC_OPERATIONS = ("describe", "read", "write", "create", "delete", "alter", "describe_configs", "alter_configs")
GROUP_OPERATIONS = ("describe", "read", "delete", "describe_configs", "alter_configs")
INCLUDED = dict.fromkeys(("read", "write", "delete", "alter"), "describe") | {"alter_configs": "describe_configs"}
"""The operation that another one includes, as in Kafka."""


class Grant(NamedTuple):
    """The permission for one operation on one topic or group."""

    operation: str
    kind: str
    name: str

    def __repr__(self) -> str:
        return " ".join(self)


Grants = frozenset[Grant]


def on_topics(operations: str, *names: str) -> Grants:
    """Return the permissions for some operations, such as `read write`, on each of these topics."""
    return frozenset(Grant(operation, "topic", name) for operation in operations.split() for name in names)


def on_group(operations: str, name: str) -> Grants:
    """Return the permissions for some operations on a group."""
    return frozenset(Grant(operation, "group", name) for operation in operations.split())


EVERYTHING = on_topics(" ".join(TOPIC_OPERATIONS), *TOPICS, OLD_RETRIES, NEW_RETRIES).union(
    *(on_group(" ".join(GROUP_OPERATIONS), name) for name in (*GROUPS, "a.mailer"))
)
NEVER_GRANTED = on_topics(" ".join(TOPIC_OPERATIONS), format_group_retry_topic("a.orders", "a.new", attempt=1))
"""A rename tries this name if it may not use `NEW_RETRIES`. The prefix of the team would allow it."""


def add_included(grants: Iterable[Grant]) -> Grants:
    """Return these permissions, and those that they include."""
    given = frozenset(grants)
    return given | {grant._replace(operation=INCLUDED.get(grant.operation, grant.operation)) for grant in given}


def withhold(grants: Grants, withheld: Grant) -> Grants:
    """Return the permissions without one, and without those that include it."""
    return frozenset(grant for grant in grants if withheld not in add_included([grant]))


def draw_grants(random: Random, needed: Grants) -> Grants:
    """Draw permissions. Most are near to those that an action needs, because there it gets far before it is refused."""
    density = random.choice((0, 0.3, 0.7, 1))
    grants = add_included(grant for grant in sorted(EVERYTHING) if random.random() < density)
    if random.random() < 0.2:
        return grants
    grants |= add_included(needed)
    for withheld in random.sample(sorted(needed), min(len(needed), random.choice((0, 1, 1, 2)))):
        grants = withhold(grants, withheld)
    return grants


def build_acls(random: Random, grants: Grants) -> list[AclBinding]:
    """Return ACLs that allow each of these permissions, or allow all with the teams' prefixes and deny the others."""
    if random.random() < 0.5:
        return [_build_acl(grant, PatternType.LITERAL, PermissionType.ALLOW) for grant in grants]
    denied = (EVERYTHING - grants) | NEVER_GRANTED
    acls = [_build_acl(grant, PatternType.LITERAL, PermissionType.DENY) for grant in denied]
    for kind in ("topic", "group"):
        prefixes = [Grant("all", kind, "a."), Grant("all", kind, "b.")]
        acls += [_build_acl(prefix, PatternType.PREFIXED, PermissionType.ALLOW) for prefix in prefixes]
    return acls


def _build_acl(grant: Grant, pattern: PatternType, permission: PermissionType) -> AclBinding:
    kind = ResourceType[grant.kind.upper()]
    return AclBinding(kind, pattern, grant.name, PRINCIPAL, "*", Operation[grant.operation.upper()], permission)
