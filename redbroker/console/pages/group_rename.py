"""Renames a group. Its page first shows the offsets and the waiting retries that the new name gets."""

from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import urlencode

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.admin.groups import load_offsets
from redbroker.admin.renaming.moving import rename_group
from redbroker.admin.renaming.plan import RenamePlan, plan_rename
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import KafkaError, UsageError
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_console, get_user
from redbroker.console.faults import format_error
from redbroker.console.rendering import render_page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

REQUEST_S = 10.0
"""After so long, a request stops moving retries, and its page offers to move the rest."""


async def show_rename(request: Request) -> Response:
    """Show the form, and with `to`, a preview: `/group/rename?name=OLD&to=NEW&retries_only=1`."""
    name = request.query_params.get("name", "")
    get_user(request).require_change(Permission.READ_GROUP, name)
    await load_offsets(get_cluster(request), name)  # raises if the group does not exist
    plan = None
    refusal = ""
    if request.query_params.get("to"):
        try:
            plan = await _load_plan(request)
        except (UsageError, KafkaError) as error:
            refusal = format_error(error)
    return render_page(
        request,
        "groups/group_rename.html",
        name=name,
        to=request.query_params.get("to", ""),
        retries_only="retries_only" in request.query_params,
        plan=plan,
        refusal=refusal,
    )


async def rename(request: Request) -> Response:
    """Rename a group, and open its page again, which shows the outcome and what is left: `POST /group/rename?…`."""
    plan = await _load_plan(request)
    create_sender = partial(RedisSender, get_console(request).connection, ADMIN_EXTENSIONS, caller=get_user(request))
    moved_count = await rename_group(get_cluster(request), plan, create_sender, seconds_max=REQUEST_S)
    query = urlencode({**request.query_params, "result": moved_count})
    return RedirectResponse(f"/group/rename?{query}", 303)


async def _load_plan(request: Request) -> RenamePlan:
    query = request.query_params
    return await plan_rename(
        get_cluster(request), query.get("name", ""), query.get("to", ""), retries_only="retries_only" in query
    )


routes = [Route("/group/rename", show_rename), Route("/group/rename", rename, methods=["POST"])]
