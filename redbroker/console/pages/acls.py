"""The list of ACLs. Adding and removing them shows first what will change."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.console.access import Permission
from redbroker.console.context import cluster_of, console_of, visitor_of
from redbroker.console.faults import sentence_of, status_of
from redbroker.console.forms import form_of
from redbroker.console.listing import Listing
from redbroker.console.pages.security import ROWS_MAX, as_field, security_of, stored_acls
from redbroker.console.rendering import page
from redbroker.operations.acls import (
    build_acl_row,
    build_acls,
    check_resource,
    format_as_word,
    format_resource_type,
    group_acls,
    parse_resources,
)
from redbroker.operations.names import check_single_name, check_typable, parse_user_name
from redbroker.operations.wording import counted
from redbroker.security.acls import (
    ANY_NAME,
    CLUSTER_NAME,
    AclBinding,
    AclFilter,
    AclRules,
    Operation,
    PatternType,
    ResourceType,
    unpack_acls,
)
from redbroker.security.users import RESERVED, fields_of

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


KINDS = {format_resource_type(permission.resource_type): permission.resource_type for permission in Permission}
OPERATIONS = [
    format_as_word(each) for each in sorted({Operation.ALL, *(permission.operation for permission in Permission)})
]
"""Those that some API checks."""
COLUMNS: Mapping[str, Callable[[list[AclBinding]], Any]] = {
    "user": lambda same: same[0].principal,
    "name": lambda same: same[0].name,
}


async def acls(request: Request) -> Response:
    """`/access/acls?q=PART_OF_A_USER&kind=topic&name=orders&sort=…&page=…`: those that apply to this resource."""
    await security_of(request, Permission.DESCRIBE_CLUSTER)
    listing = Listing(request, ROWS_MAX, COLUMNS, "user")
    query = request.query_params
    kind = query.get("kind", "")
    name = query.get("name", "").strip()
    prefix = name != ANY_NAME and name.endswith("*")
    wanted = AclFilter(KINDS.get(kind, ResourceType.ANY), PatternType.MATCH, name.removesuffix("*" * prefix) or None)
    found = (
        acl for acl in stored_acls(request) if wanted.matches(acl) and listing.fits(parse_user_name(acl.principal))
    )
    rows = rows_of(listing.page(group_acls(found)))
    return page(request, "security/acls.html", rows=rows, listing=listing, kinds=KINDS, kind=kind, name=name)


def rows_of(lists: Iterable[list[AclBinding]]) -> list[dict[str, object]]:
    """Return the rows of a table. `like` names the ACLs of a row in a URL."""
    return [build_acl_row(same) | {"principal": same[0].principal, "like": like(same[0]).pack()} for same in lists]


def like(acl: AclBinding) -> AclBinding:
    """Return the same value for ACLs that differ only in the operation."""
    return acl._replace(operation=Operation.ANY)


async def acls_to_change(request: Request) -> Collection[AclBinding]:
    """Return all ACLs. Raises if the visitor may not change them, or if they are off."""
    await security_of(request, Permission.ALTER_CLUSTER, change=True)
    if console_of(request).access.acls_off:
        raise KafkaError(ErrorCode.SECURITY_DISABLED, "ACLs are off; fix: require a login, or set acls = true.")
    return stored_acls(request)


def described_by(request: Request) -> tuple[list[AclBinding], list[str]]:
    """Return the ACLs that the URL describes, and warnings about them. Raises `UsageError`."""
    query = {name: text for name, value in request.query_params.items() if (text := value.strip())}
    topics, groups, ids, hosts = ([query[each]] if each in query else [] for each in ("topic", "group", "id", "host"))
    user = parse_user_name(query.get("user", ""))
    warnings = []
    if not user:
        raise UsageError("name a user, or * for all")
    check_typable(user, as_field("user"), user=True)
    if user not in RESERVED and not fields_of(console_of(request).engine.security.users, user):
        check_single_name(user, as_field("user"))
        if "=" not in user and visitor_of(request).sees_cluster:
            warnings.append(f"there is no password for {user} yet. Users with tokens need none")
    resources = parse_resources(topics, groups, ids, "cluster" in query)
    operations = [word for word in OPERATIONS if word in request.query_params.getlist("operation")]
    deny = query.get("permission") == "deny"
    wanted = build_acls(user, "producer" in query, "consumer" in query, operations, resources, hosts, deny, as_field)
    for kind, pattern, name in resources:
        check_typable(name, as_field(format_as_word(kind)))
        warnings.append(check_resource(kind, pattern, name, as_field))
        if all(acl.resource_type is not kind for acl in wanted):
            warnings.append(f"these roles contain no right for the {format_resource_type(kind)} {name}")
    return wanted, [*filter(None, warnings)]


def locks_out(request: Request, after: Iterable[AclBinding]) -> bool:
    """Return True if the visitor cannot change ACLs any more when there are only these."""
    session = visitor_of(request).session
    settings = console_of(request).engine.settings
    rules = AclRules(acl for acl in after if acl.resource_type is ResourceType.CLUSTER)
    return session.principal not in settings.super_users and not rules.allows(
        session.principal, session.host, Operation.ALTER, ResourceType.CLUSTER, CLUSTER_NAME
    )


async def ask_to_add(request: Request) -> Response:
    """`/access/acls/add?user=…`: the form. With `preview`, also the ACLs that it describes."""
    stored = await acls_to_change(request)
    query = request.query_params
    wanted: list[AclBinding] = []
    warnings: list[str] = []
    error = None
    if "preview" in query:
        try:
            wanted, warnings = described_by(request)
            if visitor_of(request).sees_cluster and (known := set(wanted).intersection(stored)):
                wanted = [acl for acl in wanted if acl not in known]
                if not wanted:
                    raise UsageError("these ACLs exist already, so there is nothing to add")
                warnings.append(f"the list omits {counted(len(known), 'ACL')} that the user has already")
        except UsageError as found:
            error = found
    return page(
        request,
        "security/acl_add.html",
        status_of(error),
        query=query,
        operations=OPERATIONS,
        error=sentence_of(error),
        rows=rows_of(group_acls(wanted)),
        count=len(wanted),
        warnings=warnings,
        locks_out=locks_out(request, [*stored, *wanted]),
    )


async def add(request: Request) -> Response:
    """`POST /access/acls/add?user=…`: add what the preview with the same URL has shown."""
    stored = set(await acls_to_change(request))
    wanted, _ = described_by(request)
    if new := {acl.pack(): "" for acl in wanted if acl not in stored}:
        await cluster_of(request).security.change(acls=new)
    query = urlencode({"name": parse_user_name(wanted[0].principal), "result": "acls"})
    return RedirectResponse(f"/access/user?{query}", 303)


async def ask_to_remove(request: Request) -> Response:
    """`/access/acls/remove?like=…`: the ACLs of one row, to choose from."""
    stored = await acls_to_change(request)
    text = request.query_params.get("like", "")
    visitor_of(request).require(Permission.DESCRIBE_CLUSTER, CLUSTER_NAME)
    found = same_row(stored, text)
    return page(
        request,
        "security/acl_remove.html",
        row=rows_of([found])[0],
        operations=[format_as_word(acl.operation) for acl in found],
        locks_out=locks_out(request, {*stored}.difference(found)),
    )


def same_row(stored: Iterable[AclBinding], text: str) -> list[AclBinding]:
    """Return the ACLs of the row that a URL names. Raises if there are none."""
    wanted = unpack_acls([text])[text]
    found = sorted(acl for acl in stored if wanted and acl.name == wanted.name and like(acl) == wanted)
    if not found:
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, "These ACLs do not exist. They may be removed already.")
    return found


async def remove(request: Request) -> Response:
    """`POST /access/acls/remove?like=…`: the form has a field for each operation to remove."""
    form = await form_of(request)
    found = same_row(await acls_to_change(request), request.query_params.get("like", ""))
    chosen = [acl for acl in found if format_as_word(acl.operation) in form]
    if not chosen:
        raise UsageError("Nothing was removed; fix: go back, and select an operation.")
    await cluster_of(request).security.change(acls={acl.pack(): None for acl in chosen})
    query = urlencode({"q": parse_user_name(chosen[0].principal), "result": len(chosen)})
    return RedirectResponse(f"/access/acls?{query}", 303)


routes = [
    Route("/access/acls", acls),
    Route("/access/acls/add", ask_to_add),
    Route("/access/acls/add", add, methods=["POST"]),
    Route("/access/acls/remove", ask_to_remove),
    Route("/access/acls/remove", remove, methods=["POST"]),
]
