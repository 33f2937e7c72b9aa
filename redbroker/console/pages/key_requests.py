"""Gives up many waiting records, or tries them now. One page asks first, and another shows what has happened."""

from typing import TYPE_CHECKING, cast, get_args
from urllib.parse import urlencode

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.giving_up import ORDER_NOTE, OUTAGE_WARNING, NotWaitingError
from redbroker.admin.key_requests import (
    KeyPlan,
    describe_outcomes,
    is_running,
    list_open_parts,
    load_refusals,
    plan_key_request,
)
from redbroker.admin.reports import catalog
from redbroker.base.errors import UsageError
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_user
from redbroker.console.forms import read_form
from redbroker.console.pages.giving_up import redirect_not_waiting
from redbroker.console.rendering import render_page
from redbroker.console.values import escape_invisible
from redbroker.engine.reports.key_requests import Action

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


async def show_plan(request: Request) -> Response:
    """Ask first: `/group/keys?name=GROUP&action=give-up`, with `cause=` or `record=`, or else for all keys."""
    try:
        plan = await _load_plan(request)
    except NotWaitingError:
        return redirect_not_waiting(request.query_params["name"])
    gives_up = plan.request.action == "give-up"
    return render_page(
        request,
        "groups/group_keys.html",
        name=request.query_params["name"],
        plan=plan,
        question=escape_invisible(plan.describe()),
        causes=[escape_invisible(cause) for cause in dict.fromkeys(row["cause"] or "" for row in plan.rows)],
        gives_up=gives_up,
        query=request.url.query,
        order_note=ORDER_NOTE,
        warning=OUTAGE_WARNING if gives_up and any(row["is_outage"] for row in plan.rows) else None,
    )


async def make_request(request: Request) -> Response:
    """Make the request for the keys that waited when its page was shown: `POST /group/keys?…`."""
    plan = await _load_plan(request)
    form = await read_form(request)
    until_ms = form.get("until_ms", "")
    if not (until_ms.isdecimal() and len(until_ms) < 16):
        raise UsageError("The form does not say which keys it means. Open the page again.")
    key_request = plan.request._replace(id=form.get("id", ""), until_ms=int(until_ms))
    name = request.query_params["name"]
    await get_cluster(request).request_keys(name, key_request)
    return RedirectResponse(f"/group/keys/outcome?{urlencode({'name': name, 'id': key_request.id})}", 303)


async def show_outcome(request: Request) -> Response:
    """Show what has become of a request: `/group/keys/outcome?name=GROUP&id=ID`."""
    name = request.query_params.get("name", "")
    get_user(request).require(Permission.DESCRIBE_GROUP, name)
    request_id = request.query_params.get("id", "")
    progress = await get_cluster(request).load_report(catalog.GROUP_KEY_PROGRESS, name, id=request_id)
    refusals = await load_refusals(get_cluster(request), name) if progress["failed"] else []
    return render_page(
        request,
        "groups/group_keys_outcome.html",
        name=name,
        query=request.url.query,
        is_running=is_running(progress),
        outcomes=describe_outcomes(progress),
        open_parts=[*list_open_parts(progress), *map(escape_invisible, refusals)],
    )


async def _load_plan(request: Request) -> KeyPlan:
    query = request.query_params
    name = query.get("name", "")
    get_user(request).require_change(Permission.READ_GROUP, name)
    action = query.get("action")
    if action not in get_args(Action):
        raise UsageError("The address does not say what to do with the keys. Open the page of the group again.")
    return await plan_key_request(
        get_cluster(request),
        name,
        cast("Action", action),
        positions=query.getlist("record"),
        cause=query.get("cause", "").strip(),
    )


routes = [
    Route("/group/keys", show_plan),
    Route("/group/keys", make_request, methods=["POST"]),
    Route("/group/keys/outcome", show_outcome),
]
