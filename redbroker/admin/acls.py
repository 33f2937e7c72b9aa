"""ACLs as people write and read them: roles, operations by name, and one row for each user and resource.

A name that ends with `*` is a prefix.
"""

from collections.abc import Iterable
from itertools import groupby
from typing import NamedTuple, TypedDict

from redbroker.admin.names import Label, check_single_name, format_as_flag, format_principal, parse_user_name
from redbroker.base.errors import KafkaError, UsageError, suggest_similar_name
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


class Resource(NamedTuple):
    """What an ACL is about: one topic, group or transactional id, all with a prefix, or the cluster."""

    type: ResourceType
    pattern: PatternType
    name: str


class AclRow(TypedDict):
    """A row of a table, for ACLs that differ only in their operation."""

    user: str
    permission: str
    """`allow` or `deny`."""
    operations: str
    resource: str
    name: str
    host: str


def parse_resources(
    topics: list[str], groups: list[str], transactional_ids: list[str], cluster: bool
) -> list[Resource]:
    """Return a resource for each name, and one for the `cluster` if that is set. `shop.*` is the prefix `shop.`."""
    names_by_type = {
        ResourceType.TOPIC: topics,
        ResourceType.GROUP: groups,
        ResourceType.TRANSACTIONAL_ID: transactional_ids,
        ResourceType.CLUSTER: [CLUSTER_NAME] if cluster else [],
    }
    resources = []
    for resource_type, names in names_by_type.items():
        for name in names:
            if len(name) > 1 and name.endswith("*"):  # `*` alone is Kafka's literal name for all resources
                resources.append(Resource(resource_type, PatternType.PREFIXED, name.removesuffix("*")))
            else:
                resources.append(Resource(resource_type, PatternType.LITERAL, name))
    return resources


def check_resource(resource_type: ResourceType, pattern: PatternType, name: str, label: Label = format_as_flag) -> str:
    """Raise `UsageError` if no resource can have such a name. Kafka would store the ACL, but it would never apply.

    Return a warning if the name is unusual, else an empty string. `label` turns the name of an input, such as `topic`,
    into what messages call it, such as `--topic`.
    """
    from redbroker.engine.metadata.topic import check_name

    if name == ANY_NAME and pattern is PatternType.LITERAL:
        return ""
    if resource_type is not ResourceType.TOPIC:
        return check_single_name(name, label(format_as_word(resource_type)), allow_commas=True)
    example_name = f"{name}x" if pattern is PatternType.PREFIXED else name  # a prefix need not be a valid name itself
    try:
        check_name(example_name)
    except KafkaError:
        raise UsageError(
            f"no topic can have the name {name!r}, so the ACL would never apply; fix: repeat {label('topic')} for each"
            " topic, and write * only at the end"
        ) from None
    return ""


def build_acls(
    user: str,
    producer: bool,
    consumer: bool,
    operations: list[str],
    resources: list[Resource],
    hosts: list[str],
    deny: bool,
    label: Label = format_as_flag,
) -> list[AclBinding]:
    """Return the ACLs that allow or `deny` a user these roles and operations: one per resource, host and operation.

    `producer` and `consumer` are roles: the operations that such a client usually needs. Without `hosts`, the ACLs are
    for all hosts. Raises `UsageError` if the input is incomplete, or if an ACL would be invalid or never apply.
    """
    resource_types = {resource_type for resource_type, _, _ in resources}
    if not resources:
        raise UsageError(f"name what the user may use, for example {label('topic')} orders")
    if not (producer or consumer or operations):
        roles = f"{label('producer')}, {label('consumer')}"
        raise UsageError(f"say what the user may do: {roles} or {label('operation')} NAME")
    if (producer or consumer) and ResourceType.TOPIC not in resource_types:
        raise UsageError(f"{label('producer')} and {label('consumer')} need {label('topic')}")
    if consumer and ResourceType.GROUP not in resource_types:
        raise UsageError(f"{label('consumer')} needs {label('group')}, because a consumer commits its offsets there")

    role_operations = _list_role_operations(producer=producer, consumer=consumer)
    named_operations = {parse_operation(word) for word in operations}
    permission = PermissionType.DENY if deny else PermissionType.ALLOW
    acls = []
    for resource_type, pattern, name in resources:
        for host in hosts or [ANY_HOST]:
            for operation in sorted(role_operations[resource_type] | named_operations):
                acl = AclBinding(
                    resource_type=resource_type,
                    pattern_type=pattern,
                    name=name,
                    principal=format_principal(user),
                    host=host,
                    operation=operation,
                    permission=permission,
                )
                if mistake := acl.find_problem() or _explain_if_useless(acl):
                    raise UsageError(mistake)
                acls.append(acl)
    return acls


def _list_role_operations(*, producer: bool, consumer: bool) -> dict[ResourceType, set[Operation]]:
    """Return the operations that these roles need on each type of resource."""
    operations: dict[ResourceType, set[Operation]] = {resource_type: set() for resource_type in ResourceType}
    if producer:
        operations[ResourceType.TOPIC] |= {Operation.WRITE, Operation.DESCRIBE, Operation.CREATE}
        operations[ResourceType.TRANSACTIONAL_ID] |= {Operation.WRITE, Operation.DESCRIBE}
    if consumer:
        operations[ResourceType.TOPIC] |= {Operation.READ, Operation.DESCRIBE}
        operations[ResourceType.GROUP] |= {Operation.READ}
    return operations


def parse_operation(word: str) -> Operation:
    """Return the operation with a name like `describe-configs` or `DescribeConfigs`. Raises `UsageError`."""
    operations = [operation for operation in Operation if operation is not Operation.ANY]
    bare_word = word.lower().replace("-", "").replace("_", "")
    for operation in operations:
        if operation.name.lower().replace("_", "") == bare_word:
            return operation
    names = [format_as_word(operation) for operation in operations]
    suggestion = suggest_similar_name(word, names, f"; use one of {', '.join(names)}")
    raise UsageError(f"there is no operation {word}{suggestion}")


def _explain_if_useless(acl: AclBinding) -> str | None:
    """Return a sentence if no API checks the operation of this ACL on its type of resource, else None."""
    from redbroker.security.permissions import Permission

    checked_operations = {
        permission.operation for permission in Permission if permission.resource_type is acl.resource_type
    }
    checked_operations.add(Operation.ALL)
    if acl.operation in checked_operations:
        return None
    names = ", ".join(format_as_word(operation) for operation in sorted(checked_operations))
    resource_type = format_resource_type(acl.resource_type)
    return f"{acl.operation.name.lower()} does not apply to a {resource_type}; use one of {names}"


def build_filters(user: str | None, resources: Iterable[Resource]) -> list[AclFilter]:
    """Return filters that select the ACLs of a user for these resources.

    With `user=None` they select those of all users, and without `resources`, those for all resources.
    """
    principal = format_principal(user) if user else None
    filters = [AclFilter(*resource, principal=principal) for resource in resources]
    return filters or [AclFilter(principal=principal)]


def format_resource_type(resource_type: ResourceType) -> str:
    """Format a type of resource for a sentence, for example as `transactional id`."""
    return resource_type.name.lower().replace("_", " ")


def format_as_word(value: Operation | ResourceType) -> str:
    """Format an operation or a type of resource as commands take it, for example as `describe-configs`."""
    return value.name.lower().replace("_", "-")


def sort_acls(acls: Iterable[AclBinding]) -> list[AclBinding]:
    """Return the ACLs sorted by user, resource and host."""
    return sorted(acls, key=lambda acl: (acl.principal, acl.resource_type, acl.name, acl.host, acl.permission, acl))


def group_acls(acls: Iterable[AclBinding]) -> list[list[AclBinding]]:
    """Sort the ACLs, and return them in lists of those that differ only in their operation."""
    # With the same operation in all of them, ACLs are equal exactly if all their other fields are.
    groups = groupby(sort_acls(acls), key=lambda acl: acl._replace(operation=Operation.ANY))
    return [list(group) for _, group in groups]


def build_acl_row(acls: list[AclBinding]) -> AclRow:
    """Return the row of a table for ACLs that differ only in their operation."""
    first = acls[0]
    is_prefix = first.pattern_type is PatternType.PREFIXED
    return {
        "user": parse_user_name(first.principal),
        "permission": first.permission.name.lower(),
        "operations": ", ".join(format_as_word(acl.operation) for acl in acls),
        "resource": format_resource_type(first.resource_type),
        "name": f"{first.name}*" if is_prefix else first.name,
        "host": first.host,
    }
