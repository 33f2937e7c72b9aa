"""The list of ACLs. Adding and removing them shows first what will change."""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.acl_plans import AclPlan, plan_acls
from redbroker.admin.acls import (
    build_acl_row,
    build_acls,
    check_resource,
    format_as_word,
    format_resource_type,
    group_acls,
    parse_resources,
)
from redbroker.admin.names import check_single_name, check_typable, parse_user_name
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.base.units import format_count
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_console, get_user
from redbroker.console.faults import format_error, get_http_status
from redbroker.console.forms import read_form
from redbroker.console.listing import Listing
from redbroker.console.pages.security import ROWS_MAX, format_field_label, get_stored_acls, load_security
from redbroker.console.rendering import render_page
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
from redbroker.security.users import RESERVED, list_user_fields

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


RESOURCE_TYPES = {format_resource_type(permission.resource_type): permission.resource_type for permission in Permission}
CHECKED_OPERATIONS = {permission.operation for permission in Permission}
OPERATIONS = [format_as_word(operation) for operation in sorted({Operation.ALL, *CHECKED_OPERATIONS})]
"""The operations that the form offers: those that some API checks, and `all`."""
COLUMNS: Mapping[str, Callable[[list[AclBinding]], Any]] = {
    "user": lambda row_acls: row_acls[0].principal,
    "name": lambda row_acls: row_acls[0].name,
}


async def show_acls(request: Request) -> Response:
    """Show the ACLs that apply to a resource: `/access/acls?q=PART_OF_A_USER&kind=topic&name=orders&sort=…&page=…`."""
    await load_security(request, Permission.DESCRIBE_CLUSTER)
    listing = Listing(request, ROWS_MAX, COLUMNS, sort="user")
    query = request.query_params
    kind = query.get("kind", "")
    name = query.get("name", "").strip()
    # Pages show a prefix ACL as `orders*`, but it is stored without the star. A star alone is the wildcard name.
    resource_name = name if name == ANY_NAME else name.removesuffix("*")
    resource_filter = AclFilter(RESOURCE_TYPES.get(kind, ResourceType.ANY), PatternType.MATCH, resource_name or None)
    matching_acls = (
        acl
        for acl in get_stored_acls(request)
        if resource_filter.matches(acl) and listing.matches(parse_user_name(acl.principal))
    )
    rows = build_acl_rows(listing.select_page(group_acls(matching_acls)))
    return render_page(
        request, "security/acls.html", rows=rows, listing=listing, kinds=RESOURCE_TYPES, kind=kind, name=name
    )


def build_acl_rows(acls_by_row: Iterable[list[AclBinding]]) -> list[dict[str, object]]:
    """Return a table row for each list of ACLs that differ only in the operation.

    The field `like` of a row is its ACL without the operation, packed into a string. It identifies the row in a URL.
    """
    rows: list[dict[str, object]] = []
    for row_acls in acls_by_row:
        first_acl = row_acls[0]
        rows.append(
            {**build_acl_row(row_acls), "principal": first_acl.principal, "like": without_operation(first_acl).pack()}
        )
    return rows


def without_operation(acl: AclBinding) -> AclBinding:
    """Return the ACL with the operation ANY, so that ACLs are equal if they differ only in their operation."""
    return acl._replace(operation=Operation.ANY)


async def load_acls_to_change(request: Request) -> Collection[AclBinding]:
    """Return all ACLs. Raises if the user may not change them, or if they are off."""
    await load_security(request, Permission.ALTER_CLUSTER, change=True)
    if get_console(request).access.acls_off:
        raise KafkaError(ErrorCode.SECURITY_DISABLED, "ACLs are off; fix: require a login, or set acls = true.")
    return get_stored_acls(request)


def plan_requested_acls(request: Request, all_acls: Collection[AclBinding]) -> tuple[AclPlan, list[str]]:
    """Return the plan for the ACLs that the URL describes, and warnings about them. Raises `UsageError`."""
    query = {name: value.strip() for name, value in request.query_params.items() if value.strip()}

    def get_as_list(name: str) -> list[str]:
        return [query[name]] if name in query else []

    user_name = parse_user_name(query.get("user", ""))
    if not user_name:
        raise UsageError("name a user, or * for all")
    check_typable(user_name, format_field_label("user"), user=True)
    has_password = bool(list_user_fields(get_console(request).engine.security.users, user_name))
    if user_name not in RESERVED and not has_password:
        check_single_name(user_name, format_field_label("user"))
    resources = parse_resources(
        get_as_list("topic"), get_as_list("group"), get_as_list("id"), cluster="cluster" in query
    )
    operations = [word for word in OPERATIONS if word in request.query_params.getlist("operation")]
    requested_acls = build_acls(
        user_name,
        producer="producer" in query,
        consumer="consumer" in query,
        operations=operations,
        resources=resources,
        hosts=get_as_list("host"),
        deny=query.get("permission") == "deny",
        label=format_field_label,
    )
    name_warnings = []
    for resource_type, pattern_type, name in resources:
        check_typable(name, format_field_label(format_as_word(resource_type)))
        if warning := check_resource(resource_type, pattern_type, name, format_field_label):
            name_warnings.append(warning)
    if get_user(request).sees_cluster:
        plan = plan_acls(user_name, resources, requested_acls, stored_acls=all_acls, has_password=has_password)
    else:  # only a user who may list the ACLs and users may learn which ones exist already
        plan = plan_acls(user_name, resources, requested_acls)
    return plan, name_warnings + _describe_plan(user_name, plan, requested_count=len(requested_acls))


def _describe_plan(user_name: str, plan: AclPlan, *, requested_count: int) -> list[str]:
    """Return the warnings of a plan."""
    warnings = []
    if plan.lacks_password:
        warnings.append(f"there is no password for {user_name} yet. Users with tokens need none")
    for resource in plan.unused_resources:
        description = f"{format_resource_type(resource.type)} {resource.name}"
        warnings.append(f"these roles contain no permission for the {description}")
    warnings += [f"this ACL still wins: {acl}" for acl in plan.overriding_acls]
    if existing_count := requested_count - len(plan.new_acls):
        warnings.append(f"the list omits {format_count(existing_count, 'ACL')} that the user has already")
    return warnings


def would_lock_out(request: Request, acls_after_change: Iterable[AclBinding]) -> bool:
    """Return True if the user of the request could not change ACLs any more with only these ACLs."""
    session = get_user(request).session
    settings = get_console(request).engine.settings
    rules = AclRules(acl for acl in acls_after_change if acl.resource_type is ResourceType.CLUSTER)
    if session.principal in settings.super_users:
        return False
    return not rules.allows(session.principal, session.host, Operation.ALTER, ResourceType.CLUSTER, CLUSTER_NAME)


async def show_add_form(request: Request) -> Response:
    """Show the form for new ACLs: `/access/acls/add?user=…`. With `preview`, also list the ACLs that it would add."""
    all_acls = await load_acls_to_change(request)
    query = request.query_params
    new_acls: list[AclBinding] = []
    warnings: list[str] = []
    error = None
    if "preview" in query:
        try:
            plan, plan_warnings = plan_requested_acls(request, all_acls)
            if not plan.new_acls:
                raise UsageError("these ACLs exist already, so there is nothing to add")
            new_acls = plan.new_acls
            warnings = plan_warnings
        except UsageError as usage_error:
            error = usage_error
    return render_page(
        request,
        "security/acl_add.html",
        get_http_status(error),
        query=query,
        operations=OPERATIONS,
        error=format_error(error),
        rows=build_acl_rows(group_acls(new_acls)),
        count=len(new_acls),
        warnings=warnings,
        locks_out=would_lock_out(request, [*all_acls, *new_acls]),
    )


async def add_acls(request: Request) -> Response:
    """Add the ACLs that the preview with the same URL has shown: `POST /access/acls/add?user=…`."""
    all_acls = set(await load_acls_to_change(request))
    plan, _ = plan_requested_acls(request, all_acls)
    # An ACL is stored as the name of a field in a Redis hash, with an empty value.
    new_fields = {acl.pack(): "" for acl in plan.new_acls if acl not in all_acls}
    if new_fields:
        await get_cluster(request).security.change(acls=new_fields)
    query = urlencode({"name": parse_user_name(request.query_params["user"].strip()), "result": "acls"})
    return RedirectResponse(f"/access/user?{query}", 303)


async def show_remove_form(request: Request) -> Response:
    """Show the ACLs of one row, to choose those to remove: `/access/acls/remove?like=…`."""
    all_acls = await load_acls_to_change(request)
    row_id = request.query_params.get("like", "")
    get_user(request).require(Permission.DESCRIBE_CLUSTER, CLUSTER_NAME)
    row_acls = find_acls_of_row(all_acls, row_id)
    return render_page(
        request,
        "security/acl_remove.html",
        row=build_acl_rows([row_acls])[0],
        operations=[format_as_word(acl.operation) for acl in row_acls],
        locks_out=would_lock_out(request, {*all_acls}.difference(row_acls)),
    )


def find_acls_of_row(all_acls: Iterable[AclBinding], row_id: str) -> list[AclBinding]:
    """Return the ACLs of a table row. `row_id` is their packed form without the operation. Raise if there are none."""
    row_acl = unpack_acls([row_id])[row_id]  # None if the id cannot be parsed
    row_acls = sorted(
        acl for acl in all_acls if row_acl and acl.name == row_acl.name and without_operation(acl) == row_acl
    )
    if not row_acls:
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, "These ACLs do not exist. They may be removed already.")
    return row_acls


async def remove_acls(request: Request) -> Response:
    """Remove the ACLs of a row whose operations are fields of the form: `POST /access/acls/remove?like=…`."""
    form = await read_form(request)
    row_acls = find_acls_of_row(await load_acls_to_change(request), request.query_params.get("like", ""))
    chosen_acls = [acl for acl in row_acls if format_as_word(acl.operation) in form]
    if not chosen_acls:
        raise UsageError("Nothing was removed; fix: go back, and select an operation.")
    # The value None removes a stored ACL.
    await get_cluster(request).security.change(acls={acl.pack(): None for acl in chosen_acls})
    query = urlencode({"q": parse_user_name(chosen_acls[0].principal), "result": len(chosen_acls)})
    return RedirectResponse(f"/access/acls?{query}", 303)


routes = [
    Route("/access/acls", show_acls),
    Route("/access/acls/add", show_add_form),
    Route("/access/acls/add", add_acls, methods=["POST"]),
    Route("/access/acls/remove", show_remove_form),
    Route("/access/acls/remove", remove_acls, methods=["POST"]),
]
