"""The list of users, the page of one user, and their changes. No page contains a password or its hash."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

import anyio.to_thread
from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.users import build_password_fields, build_removal_fields, check_password
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.console.access import Permission
from redbroker.console.context import cluster_of, console_of, visitor_of
from redbroker.console.faults import sentence_of, status_of
from redbroker.console.forms import form_of
from redbroker.console.listing import Listing
from redbroker.console.pages.acls import rows_of
from redbroker.console.pages.quotas import limits_of
from redbroker.console.pages.security import ROWS_MAX, as_field, security_of, stored_acls
from redbroker.console.rendering import page
from redbroker.operations.acls import group_acls
from redbroker.operations.names import check_typable, check_unquoted, parse_user_name
from redbroker.security.acls import ANY_USER, CLUSTER_NAME, AclBinding
from redbroker.security.scram import Mechanism
from redbroker.security.users import (
    ONLY_SUPER_USERS,
    Users,
    fields_of,
    find,
    is_protected,
    name_problem,
    password_problem,
)

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


COLUMNS: Mapping[str, Callable[[Any], Any]] = {"name": lambda row: row["name"], "acls": lambda row: row["acls"]}


async def users(request: Request) -> Response:
    """`/access?q=…&sort=…&page=…`. A visitor who may see only quotas gets these."""
    visitor = visitor_of(request)
    if not visitor.sees_cluster and visitor.sees_quotas:
        return RedirectResponse("/access/quotas", 303)
    return await listed(request)


async def listed(request: Request, form: Mapping[str, str] | None = None, error: Exception | None = None) -> Response:
    """Return the users with a password or an ACL, and the form for a new one."""
    stored = (await security_of(request, Permission.DESCRIBE_CLUSTER)).users
    listing = Listing(request, ROWS_MAX, COLUMNS, "name")
    acls = Counter(acl.principal for acl in stored_acls(request))
    names = {field.partition(":")[2] for field in stored}
    names.update(each.removeprefix("User:") for each in acls if each.startswith("User:") and each != ANY_USER)
    rows = listing.page({"name": name, "acls": acls[f"User:{name}"]} for name in names if listing.fits(name))
    for row in rows:
        row["mechanisms"] = mechanisms_of(stored, row["name"])
    kept = {name: (form or {}).get(name, "") for name in ("name", "mechanism")}
    return page(
        request,
        "security/users.html",
        status_of(error),
        rows=rows,
        listing=listing,
        form=kept,
        error=sentence_of(error),
    )


def mechanisms_of(stored: Users, name: str) -> dict[str, int]:
    """Return the iterations of each mechanism that a user can use."""
    return {each.sasl_name: found.iterations for each in Mechanism if (found := find(stored, each, name))}


async def user(request: Request, error: Exception | None = None) -> Response:
    """`/access/user?name=…`. Users with a token or a certificate are not stored, so each name has a page."""
    security = await security_of(request, Permission.DESCRIBE_CLUSTER)
    visitor = visitor_of(request)
    name = request.query_params.get("name", "")
    listing = Listing(request, ROWS_MAX)
    if not name:
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, "The address of this page names no user.")
    acls = group_acls(acl for acl in stored_acls(request) if acl.principal in (f"User:{name}", ANY_USER))
    acls.sort(key=lambda same: same[0].principal == ANY_USER)
    return page(
        request,
        "security/user.html",
        status_of(error),
        name=name,
        mechanisms=mechanisms_of(security.users, name),
        has_password=bool(fields_of(security.users, name)),
        rows=rows_of(listing.page(acls)),
        listing=listing,
        limits=limits_of(security.quotas, name) if visitor.sees_quotas else None,
        error=sentence_of(error),
        may_change=visitor.manages(Permission.ALTER_CLUSTER) and not protected(request, name),
    )


def protected(request: Request, name: str) -> bool:
    """Return True if the user is a super user, and the visitor is none."""
    return is_protected(name, visitor_of(request).session.principal, console_of(request).engine.settings.super_users)


async def users_to_change(request: Request, name: str, *, exists: bool) -> Users:
    """Return the stored users. Raises if the visitor may not change this one, or if `exists` is wrong."""
    stored = (await security_of(request, Permission.ALTER_CLUSTER, change=True)).users
    if protected(request, name):
        visitor_of(request).deny(Permission.ALTER_CLUSTER, CLUSTER_NAME, "the user is a super user", ONLY_SUPER_USERS)
    if exists and not fields_of(stored, name):
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, f'There is no user "{name}" with a password.')
    if not exists and fields_of(stored, name):
        raise UsageError(f"The user {name} exists; fix: change the password on its page.")
    return stored


async def set_password(request: Request, name: str, form: Mapping[str, str], *, exists: bool) -> None:
    """Store the password of a form. Raises `UsageError` if it is not accepted."""
    if not console_of(request).access.takes_passwords:
        raise UsageError("others could read the password on its way; fix: set http_tls, or use redbroker user create")
    password = form.get("password", "")
    mechanisms = [each for each in Mechanism if form.get("mechanism", "") in ("", each.sasl_name)]
    if not mechanisms:
        raise UsageError("the mechanism is not SCRAM-SHA-256 or SCRAM-SHA-512")
    if problem := password_problem(password):
        raise UsageError(problem)
    check_password(password, len(password.encode()))
    if password != form.get("again"):
        raise UsageError("the two passwords differ; fix: type both again")
    fields = await anyio.to_thread.run_sync(build_password_fields, name, password, mechanisms)
    old = build_removal_fields(await users_to_change(request, name, exists=exists), [name])
    await cluster_of(request).security.change(users=old | {field: new for field, new in fields.items() if new})


async def create(request: Request) -> Response:
    """`POST /access/users`. If a value is wrong, the form appears again with the reason."""
    visitor_of(request).require_managing(Permission.ALTER_CLUSTER)
    form = await form_of(request)
    name = parse_user_name(form.get("name", "").strip())
    try:
        if problem := name_problem(name):
            raise UsageError(problem)
        check_unquoted(name, as_field("name"))
        check_typable(name, as_field("name"), user=True)
        await set_password(request, name, form, exists=False)
    except UsageError as error:
        return await listed(request, form, error)
    return to_user(name, "created")


async def change_password(request: Request) -> Response:
    """`POST /access/user?name=…`: replace the password."""
    name = request.query_params.get("name", "")
    await users_to_change(request, name, exists=True)
    try:
        await set_password(request, name, await form_of(request), exists=True)
    except UsageError as error:
        return await user(request, error)
    return to_user(name, "password")


def to_user(name: str, result: str) -> Response:
    """Open the page of a user after a change."""
    return RedirectResponse(f"/access/user?{urlencode({'name': name, 'result': result})}", 303)


def own_acls(request: Request, name: str) -> list[AclBinding]:
    """Return the ACLs that name this user."""
    return sorted(acl for acl in stored_acls(request) if acl.principal == f"User:{name}")


async def ask_to_delete(request: Request, error: Exception | None = None) -> Response:
    """`/access/user/delete?name=…`: what a deletion does."""
    name = request.query_params.get("name", "")
    await users_to_change(request, name, exists=True)
    acls = own_acls(request, name) if visitor_of(request).sees_cluster else []
    return page(
        request, "security/user_delete.html", status_of(error), name=name, acls=len(acls), error=sentence_of(error)
    )


async def delete(request: Request) -> Response:
    """`POST /access/user/delete?name=…`: needs the name in the form, too. With `acls`, these are removed with it."""
    name = request.query_params.get("name", "")
    form = await form_of(request)
    stored = await users_to_change(request, name, exists=True)
    if form.get("confirm", "").strip() != name.strip():
        return await ask_to_delete(request, UsageError(f"Nothing was deleted. Type {name} to confirm."))
    acls = dict.fromkeys(acl.pack() for acl in own_acls(request, name)) if "acls" in form else {}
    await cluster_of(request).security.change(users=build_removal_fields(stored, [name]), acls=acls)
    return RedirectResponse(f"/access?{urlencode({'result': name})}", 303)


routes = [
    Route("/access", users),
    Route("/access/users", create, methods=["POST"]),
    Route("/access/user", user),
    Route("/access/user", change_password, methods=["POST"]),
    Route("/access/user/delete", ask_to_delete),
    Route("/access/user/delete", delete, methods=["POST"]),
]
