"""`redbroker acl`: shows, adds and removes ACLs. It needs no worker, so it can also add the first one.

A name that ends with `*` is a prefix: `orders` is one topic, `team.*` are all topics that begin with `team.`, and `*`
are all topics.
"""

import sys
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.acls import (
    build_acl_row,
    build_acls,
    build_filters,
    check_resource,
    format_resource_type,
    group_acls,
    parse_resources,
    sort_acls,
)
from redbroker.admin.names import format_principal, parse_user_name
from redbroker.base.errors import UsageError
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.completion import complete_groups, complete_topics
from redbroker.cli.output import print_json, print_rows
from redbroker.cli.running import load_cluster_settings
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    add_storage_name,
    check_one_name,
    confirm,
    print_note,
    run_with_cluster,
    warn,
)
from redbroker.security.acls import (
    AclBinding,
    AclFilter,
    PatternType,
)

if TYPE_CHECKING:
    from redbroker.admin.acl_plans import AclPlan
    from redbroker.admin.cluster import Cluster

app = typer.Typer(no_args_is_help=True, help="Show and change what users may do.")

UserArgument = Annotated[str, typer.Argument(metavar="USER", help="A user, or '*' for all.")]
OptionalUser = Annotated[str | None, typer.Argument(metavar="USER", help="A user, or '*' for the ACLs for all.")]
TopicOption = Annotated[
    list[str],
    typer.Option("--topic", "-t", metavar="NAME", autocompletion=complete_topics, help="orders, 'team.*' or '*'."),
]
GroupOption = Annotated[
    list[str],
    typer.Option("--group", "-g", metavar="NAME", autocompletion=complete_groups, help="billing, 'team.*' or '*'."),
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
    from redbroker.admin.acl_plans import plan_acls

    resources = parse_resources(topic, group, transactional_id, cluster)
    acls = build_acls(
        user, producer=producer, consumer=consumer, operations=operation, resources=resources, hosts=host, deny=deny
    )
    "".join(map(str, acls)).encode()  # only a check: raises if an argument had bytes that are not UTF-8
    for resource in resources:
        warn(check_resource(*resource))  # raises for an impossible name, and returns a warning for an unusual one
    user_name = parse_user_name(user)

    async def store_acls(cluster: Cluster) -> AclPlan:
        """Store the ACLs, unless this is a dry run. Return the plan."""
        security = cluster.security
        has_password = user_name in await security.load_users()
        if not has_password and user_name != "*":
            check_one_name(user_name, "acl add")
        if not dry_run:
            await security.add_acls(acls)
        stored_acls = [] if deny else await security.load_acls()  # only needed to find those that deny
        return plan_acls(user_name, resources, acls, stored_acls=stored_acls, has_password=has_password)

    if dry_run and not requires_existing_user(user_name):  # this needs no connection
        plan = plan_acls(user_name, resources, acls)
    else:
        plan = run_with_cluster(load_cluster_settings(storage), store_acls)
    print_acls(acls, output)
    _print_notes(user_name, plan)


def _print_notes(user_name: str, plan: AclPlan) -> None:
    """Print why new ACLs may not have the intended effect."""
    for acl in plan.overriding_acls:
        print_note(f"this ACL still wins: {escape_controls(str(acl))}; fix: acl remove … --deny")
    for resource in plan.unused_resources:
        description = f"{format_resource_type(resource.type)} {escape_controls(resource.name)}"
        missing_flag = USUAL_FLAGS.get(resource.type.name, "--operation NAME")
        print_note(f"these flags contain no permission for the {description}; fix: add {missing_flag}")
    if plan.lacks_password:
        print_note(
            f"there is no password for {user_name} yet. Users with tokens need none. The name of a client certificate"
            f" is its whole subject, such as CN={user_name},O=Acme."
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
    patterns = []
    for resource in resources:
        if resource.pattern is PatternType.LITERAL:  # MATCH also finds the prefixes and wildcards that cover this name
            resource = resource._replace(pattern=PatternType.MATCH)
        patterns.append(resource)
    filters = build_filters(user, patterns)
    if user:  # the ACLs for all users apply to this user, too
        filters += build_filters("*", patterns)
    settings = load_cluster_settings(storage)
    acls = run_with_cluster(settings, lambda cluster: load_matching_acls(cluster, filters))
    if user or resources:
        if_empty = "no such ACLs"
    else:
        if_empty = "no ACLs yet: `redbroker acl add --help` shows how to allow something"
    print_acls(acls, output, if_empty=add_storage_name(if_empty, settings))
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
    has_flags_of_add = producer or consumer or operation or host or deny
    if has_flags_of_add and not user:
        raise UsageError("remove needs the user; fix: add it, or name only topics, groups and other resources")
    if not user and not resources:
        raise UsageError("name a user or a resource, for example --topic orders")
    settings = load_cluster_settings(storage)

    async def find_acls(cluster: Cluster) -> list[AclBinding]:
        """Return the stored ACLs to remove. With flags of `acl add`, these are only those that it would create."""
        acls = await load_matching_acls(cluster, build_filters(user, resources))
        if not has_flags_of_add:
            return acls
        assert user
        named_acls = build_acls(
            user, producer=producer, consumer=consumer, operations=operation, resources=resources, hosts=host, deny=deny
        )
        return [acl for acl in acls if acl in named_acls]

    acls = run_with_cluster(settings, find_acls)
    if output is Format.TEXT or dry_run:
        print_acls(acls, output, if_empty="no such ACLs")
    if not acls or (dry_run and output is Format.JSON):
        return
    if confirm(f"remove {format_count(len(acls), 'ACL')}", yes=yes, dry_run=dry_run):
        run_with_cluster(settings, lambda cluster: cluster.security.remove_acls(acls))
        if output is Format.JSON:
            print_acls(acls, output)
        else:
            print(f"removed {format_count(len(acls), 'ACL')}")


USUAL_FLAGS = {"GROUP": "--consumer", "TRANSACTIONAL_ID": "--producer"}
"""By resource type, the flag of `acl add` that allows the usual operations on such a resource."""


def requires_existing_user(name: str) -> bool:
    """Return True if a user name looks like a list or a pattern (`a,b`, `a*`), and is not the wildcard `*`.

    Such a name is probably a mistake, so `acl add` accepts it only if a user with exactly this name exists.
    """
    try:
        check_one_name(name, "acl add")
    except UsageError:
        return name != "*"
    return False


async def load_matching_acls(cluster: Cluster, filters: list[AclFilter]) -> list[AclBinding]:
    """Return the stored ACLs that a filter matches."""

    def matches_any_filter(acl: AclBinding) -> bool:
        return any(acl_filter.matches(acl) for acl_filter in filters)

    acls = await cluster.security.load_acls()
    return [acl for acl in acls if matches_any_filter(acl)]


def print_acls(acls: list[AclBinding], output: Format, *, if_empty: str = "") -> None:
    """Print a JSON object for each ACL, or a table with a row for each user, resource and host."""
    acls = sort_acls(acls)
    if output is Format.JSON:
        print_json([_build_json_row(acl) for acl in acls])
        return
    rows = [build_acl_row(acl_group) for acl_group in group_acls(acls)]
    print_rows(rows, output, if_empty=if_empty)


def _build_json_row(acl: AclBinding) -> dict[str, object]:
    """Return the fields of an ACL, with the names of enum members instead of their numbers."""
    return {field: getattr(value, "name", value) for field, value in acl._asdict().items()}
