"""ACLs as people write and read them: roles, operations by name, and one row for each user and resource.

A name that ends with `*` is a prefix.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby

from redbroker.base.errors import KafkaError, UsageError, did_you_mean
from redbroker.operations.names import Label, as_flag, doubt_about, principal_of, user_name
from redbroker.security.acls import (
    ANY_HOST,
    ANY_NAME,
    CLUSTER_NAME,
    AclBinding,
    AclFilter,
    Operation,
    PatternType,
    PermissionType,
    ResourceType,
)

Resource = tuple[ResourceType, PatternType, str]


def resources_of(topics: list[str], groups: list[str], transactional_ids: list[str], cluster: bool) -> list[Resource]:
    """Return the type, pattern type and name of each resource."""
    named = {
        ResourceType.TOPIC: topics,
        ResourceType.GROUP: groups,
        ResourceType.TRANSACTIONAL_ID: transactional_ids,
        ResourceType.CLUSTER: [CLUSTER_NAME] if cluster else [],
    }
    return [
        (kind, PatternType.PREFIXED, name[:-1])
        if len(name) > 1 and name.endswith("*")
        else (kind, PatternType.LITERAL, name)
        for kind, names in named.items()
        for name in names
    ]


def check_resource(kind: ResourceType, pattern: PatternType, name: str, label: Label = as_flag) -> str:
    """Raise `UsageError` if no resource can have such a name. Kafka stores these ACLs, but they never apply.

    Return a warning if the name is unusual, else an empty text.
    """
    from redbroker.engine.metadata.topic import check_name

    if name == ANY_NAME and pattern is PatternType.LITERAL:
        return ""
    if kind is not ResourceType.TOPIC:
        return doubt_about(name, label(word_of(kind)), commas=True)
    try:
        check_name(name + "x" * (pattern is PatternType.PREFIXED))
    except KafkaError:
        raise UsageError(
            f"no topic can have the name {name!r}, so the ACL would never apply; fix: repeat {label('topic')} for each"
            " topic, and write * only at the end"
        ) from None
    return ""


def wanted_acls(
    user: str,
    producer: bool,
    consumer: bool,
    operations: list[str],
    resources: list[Resource],
    hosts: list[str],
    deny: bool,
    label: Label = as_flag,
) -> list[AclBinding]:
    """Return the ACLs for these roles and operations, or raise `UsageError`."""
    kinds = {kind for kind, _, _ in resources}
    if not resources:
        raise UsageError(f"name what the user may use, for example {label('topic')} orders")
    if not (producer or consumer or operations):
        roles = f"{label('producer')}, {label('consumer')}"
        raise UsageError(f"say what the user may do: {roles} or {label('operation')} NAME")
    if (producer or consumer) and ResourceType.TOPIC not in kinds:
        raise UsageError(f"{label('producer')} and {label('consumer')} need {label('topic')}")
    if consumer and ResourceType.GROUP not in kinds:
        raise UsageError(f"{label('consumer')} needs {label('group')}, because a consumer commits its offsets there")
    usual: dict[ResourceType, set[Operation]] = {kind: set() for kind in ResourceType}
    if producer:
        usual[ResourceType.TOPIC] |= {Operation.WRITE, Operation.DESCRIBE, Operation.CREATE}
        usual[ResourceType.TRANSACTIONAL_ID] |= {Operation.WRITE, Operation.DESCRIBE}
    if consumer:
        usual[ResourceType.TOPIC] |= {Operation.READ, Operation.DESCRIBE}
        usual[ResourceType.GROUP] |= {Operation.READ}
    named = [operation_named(word) for word in operations]
    acls = [
        AclBinding(
            kind, pattern, name, principal_of(user), host, each, PermissionType.DENY if deny else PermissionType.ALLOW
        )
        for kind, pattern, name in resources
        for host in hosts or [ANY_HOST]
        for each in sorted(usual[kind].union(named))
    ]
    for acl in acls:
        if mistake := acl.mistake() or useless(acl):
            raise UsageError(mistake)
    return acls


def operation_named(word: str) -> Operation:
    """Return the operation of a name like `describe-configs` or `DescribeConfigs`."""
    known = {each.name.lower().replace("_", ""): each for each in Operation if each is not Operation.ANY}
    found = known.get(word.lower().replace("-", "").replace("_", ""))
    if found is None:
        names = [word_of(each) for each in known.values()]
        meant = did_you_mean(word, names, f"; use one of {', '.join(names)}")
        raise UsageError(f"there is no operation {word}{meant}")
    return found


def useless(acl: AclBinding) -> str | None:
    """Return a sentence if no API checks this operation on this type of resource."""
    from redbroker.security.permissions import Permission

    checked = {permission.operation for permission in Permission if permission.resource_type is acl.resource_type} | {
        Operation.ALL
    }
    if acl.operation in checked:
        return None
    names = ", ".join(word_of(each) for each in sorted(checked))
    return f"{acl.operation.name.lower()} does not apply to a {kind_name(acl.resource_type)}; use one of {names}"


def filters_of(user: str | None, resources: Iterable[Resource]) -> list[AclFilter]:
    """Return filters that select the ACLs of a user (None: all users) for these resources (none: all resources)."""
    principal = principal_of(user) if user else None
    return [AclFilter(*resource, principal=principal) for resource in resources] or [AclFilter(principal=principal)]


def kind_name(kind: ResourceType) -> str:
    """For example `transactional id`."""
    return kind.name.lower().replace("_", " ")


def word_of(value: Operation | ResourceType) -> str:
    """For example `describe-configs`."""
    return value.name.lower().replace("_", "-")


def ordered(acls: Iterable[AclBinding]) -> list[AclBinding]:
    """Return the ACLs by user, resource and host."""
    return sorted(acls, key=lambda acl: (acl.principal, acl.resource_type, acl.name, acl.host, acl.permission, acl))


def grouped(acls: Iterable[AclBinding]) -> list[list[AclBinding]]:
    """Return the ACLs in lists of those that differ only in the operation."""
    return [list(same) for _, same in groupby(ordered(acls), key=lambda acl: acl._replace(operation=Operation.ANY))]


def row_of(acls: list[AclBinding]) -> dict[str, str]:
    """Return the row of a table for one list of `grouped`."""
    first = acls[0]
    return {
        "user": user_name(first.principal),
        "permission": first.permission.name.lower(),
        "operations": ", ".join(word_of(acl.operation) for acl in acls),
        "resource": kind_name(first.resource_type),
        "name": first.name + "*" * (first.pattern_type is PatternType.PREFIXED),
        "host": first.host,
    }
