"""Gives up the record for which a key waits. Its page first shows what that means."""

from typing import TYPE_CHECKING
from urllib.parse import urlencode

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.giving_up import ORDER_NOTE, OUTAGE_WARNING, NotWaitingError, plan_give_up
from redbroker.admin.key_requests import plan_key_request
from redbroker.admin.reports.waiting_keys import parse_position
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_user
from redbroker.console.rendering import render_page
from redbroker.console.values import escape_invisible

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


async def show_give_up(request: Request) -> Response:
    """Ask whether to give up a record: `/group/give-up?name=GROUP&record=TOPIC:PARTITION:OFFSET`."""
    name = request.query_params.get("name", "")
    get_user(request).require_change(Permission.READ_GROUP, name)
    position = request.query_params.get("record", "")
    try:
        plan = await plan_give_up(get_cluster(request), name, *parse_position(position))
    except NotWaitingError:
        return redirect_not_waiting(name)
    return render_page(
        request,
        "groups/group_give_up.html",
        name=name,
        escape_invisible=escape_invisible,
        position=position,
        row=plan.row,
        order_note=ORDER_NOTE,
        warning=OUTAGE_WARNING if plan.is_outage else None,
    )


def redirect_not_waiting(group: str) -> Response:
    """Open the page of a group in place of a question about a record that no longer waits."""
    return RedirectResponse(f"/group?{urlencode({'name': group, 'not_waiting': 1})}", 303)


async def give_up(request: Request) -> Response:
    """Give up a record, and open the page that follows the outcome: `POST /group/give-up?…`."""
    name = request.query_params.get("name", "")
    get_user(request).require_change(Permission.READ_GROUP, name)
    cluster = get_cluster(request)
    plan = await plan_key_request(cluster, name, "give-up", positions=[request.query_params.get("record", "")])
    await cluster.request_keys(name, plan.request)
    return RedirectResponse(f"/group/keys/outcome?{urlencode({'name': name, 'id': plan.request.id})}", 303)


routes = [Route("/group/give-up", show_give_up), Route("/group/give-up", give_up, methods=["POST"])]
