"""`redbroker acl`: shows, adds and removes ACLs. It needs no worker, so it can also add the first one.

A name that ends with `*` is a prefix: `orders` is one topic, `team.*` are all topics that begin with `team.`, and `*`
are all topics.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.base.errors import UsageError
from redbroker.base.logs import printable
from redbroker.cli.completion import group_names, topic_names
from redbroker.cli.output import print_json, show
from redbroker.cli.running import cluster_settings
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    check_one_name,
    confirm,
    in_storage,
    warn,
    with_cluster,
)
from redbroker.operations.acls import (
    Resource,
    build_acl_row,
    build_acls,
    build_filters,
    check_resource,
    format_resource_type,
    group_acls,
    parse_resources,
    sort_acls,
)
from redbroker.operations.names import format_principal, parse_user_name
from redbroker.operations.wording import counted
from redbroker.security.acls import (
    AclBinding,
    AclFilter,
    Operation,
    PatternType,
    PermissionType,
)

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster

app = typer.Typer(no_args_is_help=True, help="Show and change what users may do.")

UserArgument = Annotated[str, typer.Argument(metavar="USER", help="A user, or '*' for all.")]
OptionalUser = Annotated[str | None, typer.Argument(metavar="USER", help="A user, or '*' for the ACLs for all.")]
TopicOption = Annotated[
    list[str],
    typer.Option("--topic", "-t", metavar="NAME", autocompletion=topic_names, help="orders, 'team.*' or '*'."),
]
GroupOption = Annotated[
    list[str],
    typer.Option("--group", "-g", metavar="NAME", autocompletion=group_names, help="billing, 'team.*' or '*'."),
]
TransactionOption = Annotated[
    list[str], typer.Option("--transactional-id", metavar="NAME", help="The transactional id of a producer.")
]
ClusterOption = Annotated[bool, typer.Option("--cluster", help="The cluster itself.")]
ProducerOption = Annotated[bool, typer.Option("--producer", help="What a producer needs for --topic.")]
ConsumerOption = Annotated[bool, typer.Option("--consumer", help="What a consumer needs for --topic and --group.")]
OperationOption = Annotated[
    list[str], typer.Option("--operation", "-o", metavar="NAME", help="read, write, describe, create, …, or all.")
]
HostOption = Annotated[list[str], typer.Option("--host", metavar="ADDRESS", help="Only from this address.")]
DenyOption = Annotated[bool, typer.Option("--deny", help="Deny instead of allow. This wins over all that allow.")]


@app.command()
def add(
    user: UserArgument,
    producer: ProducerOption = False,
    consumer: ConsumerOption = False,
    operation: OperationOption = [],  # noqa: B006  typer copies it
    topic: TopicOption = [],  # noqa: B006
    group: GroupOption = [],  # noqa: B006
    transactional_id: TransactionOption = [],  # noqa: B006
    cluster: ClusterOption = False,
    host: HostOption = [],  # noqa: B006
    deny: DenyOption = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    dry_run: DryRunOption = False,
) -> None:
    """Allow a user something, for example: redbroker acl add alice --consumer --topic orders --group billing."""
    resources = parse_resources(topic, group, transactional_id, cluster)
    acls = build_acls(user, producer, consumer, operation, resources, host, deny)
    "".join(map(str, acls)).encode()  # raises for bytes that are not UTF-8
    for resource in resources:
        warn(check_resource(*resource))

    async def work(cluster: Cluster) -> bool:
        security = cluster.security
        if not (known := name in await security.load_users()) and name != "*":
            check_one_name(name, "acl add")
        if not dry_run:
            await security.add_acls(acls)
        for each in [] if deny else await security.load_acls():
            if each.permission is PermissionType.DENY and any(overrides(each, acl) for acl in acls):
                print(f"note: this ACL still wins: {printable(str(each))}; fix: acl remove … --deny", file=sys.stderr)
        return known

    name = parse_user_name(user)
    known = (dry_run and not is_doubtful(name)) or with_cluster(cluster_settings(storage), work)
    print_acls(acls, output, "")
    for kind, _, resource_name in resources:
        if kind not in {acl.resource_type for acl in acls}:
            sentence = f"these flags contain no right for the {format_resource_type(kind)} {printable(resource_name)}"
            print(f"note: {sentence}; fix: add {USUAL_FLAGS.get(kind.name, '--operation NAME')}", file=sys.stderr)
    if not (known or "=" in name or name in ("*", "ANONYMOUS")):
        print(
            f"note: there is no password for {name} yet. Users with tokens need none. The name of a client certificate"
            f" is its whole subject, such as CN={name},O=Acme.",
            file=sys.stderr,
        )


@app.command("list")
def list_acls(
    user: OptionalUser = None,
    topic: TopicOption = [],  # noqa: B006
    group: GroupOption = [],  # noqa: B006
    transactional_id: TransactionOption = [],  # noqa: B006
    cluster: ClusterOption = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """List the ACLs: all, or those that apply to a user, a topic or another resource."""
    resources = parse_resources(topic, group, transactional_id, cluster)
    applying = [
        Resource(kind, PatternType.MATCH if pattern_type is PatternType.LITERAL else pattern_type, name)
        for kind, pattern_type, name in resources
    ]
    filters = build_filters(user, applying) + (build_filters("*", applying) if user else [])
    settings = cluster_settings(storage)
    acls = with_cluster(settings, lambda cluster: selected(cluster, filters))
    nothing = (
        "no such ACLs" if user or resources else "no ACLs yet: `redbroker acl add --help` shows how to allow something"
    )
    print_acls(acls, output, in_storage(nothing, settings))
    if user and format_principal(user) in settings.super_users:
        print(
            f"{parse_user_name(user)} is in super_users, so it may do everything, whatever the ACLs are",
            file=sys.stderr,
        )


@app.command()
def remove(
    user: OptionalUser = None,
    producer: ProducerOption = False,
    consumer: ConsumerOption = False,
    operation: OperationOption = [],  # noqa: B006
    topic: TopicOption = [],  # noqa: B006
    group: GroupOption = [],  # noqa: B006
    transactional_id: TransactionOption = [],  # noqa: B006
    cluster: ClusterOption = False,
    host: HostOption = [],  # noqa: B006
    deny: DenyOption = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Remove ACLs: with the flags of `add`, what it added; else all of a user, or all with these resource names."""
    resources = parse_resources(topic, group, transactional_id, cluster)
    exact = producer or consumer or operation or host or deny
    if exact and not user:
        raise UsageError("remove needs the user; fix: add it, or name only topics, groups and other resources")
    if not user and not resources:
        raise UsageError("name a user or a resource, for example --topic orders")
    settings = cluster_settings(storage)

    async def look(cluster: Cluster) -> list[AclBinding]:
        acls = await selected(cluster, build_filters(user, resources))
        if not exact:
            return acls
        assert user
        wanted = build_acls(user, producer, consumer, operation, resources, host, deny)
        return [acl for acl in acls if acl in wanted]

    acls = with_cluster(settings, look)
    if output is Format.TEXT or dry_run:
        print_acls(acls, output, "no such ACLs")
    if not acls or (dry_run and output is Format.JSON):
        return
    if confirm(f"remove {counted(len(acls), 'ACL')}", yes=yes, dry_run=dry_run):
        with_cluster(settings, lambda cluster: cluster.security.remove_acls(acls))
        if output is Format.JSON:
            print_acls(acls, output, "")
        else:
            print(f"removed {counted(len(acls), 'ACL')}")


USUAL_FLAGS = {"GROUP": "--consumer", "TRANSACTIONAL_ID": "--producer"}
"""What allows the usual operations on a type of resource that the other flag does not use."""


def overrides(denying: AclBinding, acl: AclBinding) -> bool:
    """Return True if an ACL that denies applies to the user, name and operation of another one."""
    return (
        AclFilter(acl.resource_type, PatternType.MATCH, acl.name).matches(denying)
        and denying.principal in (acl.principal, "User:*")
        and (Operation.ALL in (denying.operation, acl.operation) or denying.operation is acl.operation)
    )


def is_doubtful(name: str) -> bool:
    """Return True if `add` accepts the name only for a user that exists."""
    try:
        check_one_name(name, "acl add")
    except UsageError:
        return name != "*"
    return False


async def selected(cluster: Cluster, filters: list[AclFilter]) -> list[AclBinding]:
    """Return the stored ACLs that a filter matches."""
    return [acl for acl in await cluster.security.load_acls() if any(each.matches(acl) for each in filters)]


def print_acls(acls: list[AclBinding], output: Format, nothing: str) -> None:
    """Print a JSON object for each ACL, or a table with a row for each user, resource and host."""
    acls = sort_acls(acls)
    if output is Format.JSON:
        print_json([{name: getattr(value, "name", value) for name, value in acl._asdict().items()} for acl in acls])
        return
    show([build_acl_row(each) for each in group_acls(acls)], output, nothing=nothing)
