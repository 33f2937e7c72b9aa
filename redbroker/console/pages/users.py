"""The list of users, the page of one user, and their changes. No page contains a password or its hash."""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

import anyio.to_thread
from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.acls import group_acls
from redbroker.admin.names import check_typable, check_unquoted, parse_user_name
from redbroker.admin.users import build_password_fields, build_removal_fields, check_password
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_console, get_user
from redbroker.console.faults import format_error, get_http_status
from redbroker.console.forms import read_form
from redbroker.console.listing import Listing
from redbroker.console.pages.acls import build_acl_rows
from redbroker.console.pages.quotas import compute_user_limits
from redbroker.console.pages.security import ROWS_MAX, format_field_label, get_stored_acls, load_security
from redbroker.console.rendering import render_page
from redbroker.security.acls import ANY_USER, CLUSTER_NAME, AclBinding
from redbroker.security.scram import Mechanism
from redbroker.security.users import (
    ONLY_SUPER_USERS,
    Users,
    find_credential,
    find_name_problem,
    find_password_problem,
    is_protected,
    list_user_fields,
)

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


COLUMNS: Mapping[str, Callable[[Any], Any]] = {"name": lambda row: row["name"], "acls": lambda row: row["acls"]}


async def show_users(request: Request) -> Response:
    """Show the list of users: `/access?q=…&sort=…&page=…`. Redirect to the quotas if only these may be seen."""
    requester = get_user(request)
    if not requester.sees_cluster and requester.sees_quotas:
        return RedirectResponse("/access/quotas", 303)
    return await render_users(request)


async def render_users(
    request: Request, form: Mapping[str, str] | None = None, error: Exception | None = None
) -> Response:
    """Return the users with a password or an ACL, and the form for a new one."""
    security = await load_security(request, Permission.DESCRIBE_CLUSTER)
    stored_users = security.users
    listing = Listing(request, ROWS_MAX, COLUMNS, sort="name")
    acl_counts = Counter(acl.principal for acl in get_stored_acls(request))
    names = {field.partition(":")[2] for field in stored_users}  # a field is MECHANISM:NAME
    for principal in acl_counts:
        if principal.startswith("User:") and principal != ANY_USER:
            names.add(principal.removeprefix("User:"))
    matching_names = [name for name in names if listing.matches(name)]
    rows: list[dict[str, Any]] = listing.select_page(
        {"name": name, "acls": acl_counts[f"User:{name}"]} for name in matching_names
    )
    for row in rows:
        row["mechanisms"] = get_mechanisms(stored_users, row["name"])
    fields_without_password = {name: (form or {}).get(name, "") for name in ("name", "mechanism")}
    return render_page(
        request,
        "security/users.html",
        get_http_status(error),
        rows=rows,
        listing=listing,
        form=fields_without_password,
        error=format_error(error),
    )


def get_mechanisms(stored_users: Users, name: str) -> dict[str, int]:
    """Return the SCRAM mechanisms for which a user has a password, each with the iteration count of its hash."""
    iterations = {}
    for mechanism in Mechanism:
        if credential := find_credential(stored_users, mechanism, name):
            iterations[mechanism.sasl_name] = credential.iterations
    return iterations


async def show_user(request: Request, error: Exception | None = None) -> Response:
    """Show the login, ACLs and quotas of a user: `/access/user?name=…`.

    Users with a token or a certificate are not stored, so each name has a page.
    """
    security = await load_security(request, Permission.DESCRIBE_CLUSTER)
    requester = get_user(request)
    name = request.query_params.get("name", "")
    listing = Listing(request, ROWS_MAX)
    if not name:
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, "The address of this page names no user.")
    acls = group_acls(acl for acl in get_stored_acls(request) if acl.principal in (f"User:{name}", ANY_USER))
    acls.sort(key=lambda row_acls: row_acls[0].principal == ANY_USER)  # the user's own ACLs first, then those for all
    return render_page(
        request,
        "security/user.html",
        get_http_status(error),
        name=name,
        mechanisms=get_mechanisms(security.users, name),
        has_password=bool(list_user_fields(security.users, name)),
        rows=build_acl_rows(listing.select_page(acls)),
        listing=listing,
        limits=compute_user_limits(security.quotas, name) if requester.sees_quotas else None,
        error=format_error(error),
        may_change=requester.may_manage(Permission.ALTER_CLUSTER) and not is_protected_from_requester(request, name),
    )


def is_protected_from_requester(request: Request, name: str) -> bool:
    """Return True if the requester may not change the user `name`: only a super user may change a super user."""
    return is_protected(name, get_user(request).session.principal, get_console(request).engine.settings.super_users)


async def load_users_to_change(request: Request, name: str, *, exists: bool) -> Users:
    """Load and return the stored users. Raise if the sender of the request may not change the user `name`.

    `exists` says whether this user must have a password already, or must not have one. Raise if it is otherwise.
    """
    security = await load_security(request, Permission.ALTER_CLUSTER, change=True)
    stored_users = security.users
    if is_protected_from_requester(request, name):
        get_user(request).deny(Permission.ALTER_CLUSTER, CLUSTER_NAME, "the user is a super user", ONLY_SUPER_USERS)
    if exists and not list_user_fields(stored_users, name):
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, f'There is no user "{name}" with a password.')
    if not exists and list_user_fields(stored_users, name):
        raise UsageError(f"The user {name} exists; fix: change the password on its page.")
    return stored_users


async def set_password(request: Request, name: str, form: Mapping[str, str], *, exists: bool) -> None:
    """Replace all passwords of a user with that in the form. Raise `UsageError` if it is not accepted.

    `exists` says whether the user must have a password already, or must be new.
    """
    if not get_console(request).access.takes_passwords:
        raise UsageError("others could read the password on its way; fix: set http_tls, or use `redbroker user create`")
    password = form.get("password", "")
    mechanisms = [mechanism for mechanism in Mechanism if form.get("mechanism", "") in ("", mechanism.sasl_name)]
    if not mechanisms:
        raise UsageError("the mechanism is not SCRAM-SHA-256 or SCRAM-SHA-512")
    if problem := find_password_problem(password):
        raise UsageError(problem)
    check_password(password, len(password.encode()))
    if password != form.get("again"):
        raise UsageError("the two passwords differ; fix: type both again")
    fields = await anyio.to_thread.run_sync(build_password_fields, name, password, mechanisms)
    stored_users = await load_users_to_change(request, name, exists=exists)
    # Remove the credentials of all mechanisms, and set those of the chosen ones, in one atomic change.
    removed_fields = build_removal_fields(stored_users, [name])
    new_fields = {field: value for field, value in fields.items() if value}
    await get_cluster(request).security.change(users=removed_fields | new_fields)


async def create_user(request: Request) -> Response:
    """Create a user: `POST /access/users`. If a value is wrong, the form appears again with the reason."""
    get_user(request).require_managing(Permission.ALTER_CLUSTER)
    form = await read_form(request)
    name = parse_user_name(form.get("name", "").strip())
    try:
        if problem := find_name_problem(name):
            raise UsageError(problem)
        check_unquoted(name, format_field_label("name"))
        check_typable(name, format_field_label("name"), user=True)
        await set_password(request, name, form, exists=False)
    except UsageError as error:
        return await render_users(request, form, error)
    return redirect_to_user(name, "created")


async def change_password(request: Request) -> Response:
    """Replace the password of a user: `POST /access/user?name=…`."""
    name = request.query_params.get("name", "")
    await load_users_to_change(request, name, exists=True)
    try:
        await set_password(request, name, await read_form(request), exists=True)
    except UsageError as error:
        return await show_user(request, error)
    return redirect_to_user(name, "password")


def redirect_to_user(name: str, result: str) -> Response:
    """Open the page of a user after a change."""
    return RedirectResponse(f"/access/user?{urlencode({'name': name, 'result': result})}", 303)


def get_user_acls(request: Request, name: str) -> list[AclBinding]:
    """Return the ACLs that name this user."""
    return sorted(acl for acl in get_stored_acls(request) if acl.principal == f"User:{name}")


async def show_delete_form(request: Request, error: Exception | None = None) -> Response:
    """Show what the deletion of a user does, and the form that confirms it: `/access/user/delete?name=…`."""
    name = request.query_params.get("name", "")
    await load_users_to_change(request, name, exists=True)
    acls = get_user_acls(request, name) if get_user(request).sees_cluster else []
    return render_page(
        request,
        "security/user_delete.html",
        get_http_status(error),
        name=name,
        acls=len(acls),
        error=format_error(error),
    )


async def delete_user(request: Request) -> Response:
    """Delete a user, if the form confirms the name: `POST /access/user/delete?name=…`. `acls` removes its ACLs, too."""
    name = request.query_params.get("name", "")
    form = await read_form(request)
    stored_users = await load_users_to_change(request, name, exists=True)
    if form.get("confirm", "").strip() != name.strip():
        return await show_delete_form(request, UsageError(f"Nothing was deleted. Type {name} to confirm."))
    # Each ACL gets the value None, which removes it.
    removed_acls = dict.fromkeys(acl.pack() for acl in get_user_acls(request, name)) if "acls" in form else {}
    await get_cluster(request).security.change(users=build_removal_fields(stored_users, [name]), acls=removed_acls)
    return RedirectResponse(f"/access?{urlencode({'result': name})}", 303)


routes = [
    Route("/access", show_users),
    Route("/access/users", create_user, methods=["POST"]),
    Route("/access/user", show_user),
    Route("/access/user", change_password, methods=["POST"]),
    Route("/access/user/delete", show_delete_form),
    Route("/access/user/delete", delete_user, methods=["POST"]),
]
