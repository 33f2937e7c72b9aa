"""Runs one message again for one group."""

from typing import TYPE_CHECKING
from urllib.parse import urlencode

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.dead_letters.reruns import INBOX_NOTE, find_route, plan_rerun, rerun
from redbroker.admin.repeats import check_reruns
from redbroker.base.errors import UsageError
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_console, get_user, is_from_console, load_topic
from redbroker.console.forms import read_form
from redbroker.console.pages.message import get_partition_and_offset, read_message
from redbroker.console.pages.trace import build_key_trace_url
from redbroker.console.previewing import PreviewCluster
from redbroker.console.rendering import render_page
from redbroker.console.summary import summarize_topic

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

GROUPS_MAX = 50


async def show_rerun_preview(request: Request) -> Response:
    """Show the groups for which a message can run again: `/topics/NAME/rerun/PARTITION/OFFSET?group=NAME`.

    Without `group`, the page lists all groups that read the topic. With `sent`, it reports that the message was sent.
    """
    console = get_console(request)
    topic = await load_topic(request, Permission.READ_TOPIC, change=True)
    partition, offset = get_partition_and_offset(request)
    message_or_reason = await read_message(console.engine, topic, partition, offset)
    if isinstance(message_or_reason, str):
        raise UsageError(message_or_reason)
    if chosen_group := request.query_params.get("group"):
        groups = [chosen_group]
    else:
        await console.history.refresh()
        groups = sorted(row["group"] for row in summarize_topic(console, get_user(request), topic).groups)
    cluster = PreviewCluster(request)
    group_routes = []
    for group in groups[:GROUPS_MAX]:
        route = await find_route(cluster, group, topic.name)
        if route.group != group and route.group in groups:  # its new name is listed, too
            continue
        if route.topic == route.source:
            route = route._replace(refusal="this is a job. To run a failed job again, resend its dead letter")
        group_routes.append(route)
    record = message_or_reason.record
    is_sent = bool(chosen_group) and "sent" in request.query_params and is_from_console(request)
    reachable_groups = [route.group for route in group_routes if not route.refusal]
    findings = {}
    if reachable_groups and not is_sent:
        findings = await check_reruns(cluster, reachable_groups, topic, partition, record, may_read=cluster.may_read)
    registry_problem = await console.load_schemas([record])
    key = console.decode_for_display(record, "key")
    return render_page(
        request,
        "messages/rerun.html",
        topic=topic,
        partition=partition,
        offset=offset,
        routes=group_routes,
        group_count=len(groups),
        inbox_note=INBOX_NOTE,
        findings=findings,
        registry_problem=registry_problem,
        key=key,
        value=console.decode_for_display(record, "value"),
        trace_url=build_key_trace_url(key),
        sent=is_sent,
    )


async def rerun_message(request: Request) -> Response:
    """Send a message to the group in the form. Then redirect, so that a reload does not send it again."""
    topic = await load_topic(request, Permission.READ_TOPIC, change=True)
    partition, offset = get_partition_and_offset(request)
    form = await read_form(request)
    cluster = get_cluster(request)
    plan = await plan_rerun(cluster, form.get("group", ""), topic, partition, offset)
    group = plan.route.group  # differs after a rename
    viewer = PreviewCluster(request)
    findings = await check_reruns(viewer, [group], topic, partition, plan.record, may_read=viewer.may_read)
    if findings[group].refusal:
        raise UsageError(f"Nothing was sent. {findings[group].refusal}")
    if findings[group].repeats and "force" not in form:
        raise UsageError(f"Nothing was sent. {findings[group].repeats[0]} Fix: to send it anyway, open the page again.")
    await rerun(cluster, get_console(request).connection, plan)
    query = urlencode({"group": plan.route.group, "sent": "1"})
    return RedirectResponse(f"/topics/{topic.name}/rerun/{partition}/{offset}?{query}", 303)


RERUN_PATH = "/topics/{topic}/rerun/{partition:int}/{offset:int}"
routes = [Route(RERUN_PATH, show_rerun_preview), Route(RERUN_PATH, rerun_message, methods=["POST"])]
