"""Dismisses dead letters from the console.

As with resending, a request works for a short time only, and its page sends the next one.
"""

from typing import TYPE_CHECKING

from starlette.routing import Route

from redbroker.admin.dead_letters.dismissing import dismiss, plan_dismissal
from redbroker.admin.dead_letters.lease import BusyError
from redbroker.admin.dead_letters.letters import count_by_state, resolve_span
from redbroker.admin.dead_letters.resending import Selection
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.console.access import Permission
from redbroker.console.context import get_console, get_user, load_topic
from redbroker.console.forms import read_form
from redbroker.console.pages.dead_letters import CAUSES_MAX, format_offsets, read_for_preview
from redbroker.console.pages.resending import REQUEST_S, parse_counts, parse_selected_positions, resolve_remaining_span
from redbroker.console.rendering import render_page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.engine.metadata.topic import Topic


async def _load_own_topic(request: Request) -> Topic:
    """Return the topic of the path. Raise unless the user may dismiss its dead letters."""
    get_user(request).require_change(Permission.WRITE_TOPIC, request.path_params["topic"])
    return await load_topic(request, Permission.READ_TOPIC, change=True)


async def show_dismiss_preview(request: Request) -> Response:
    """Show how many dead letters would be dismissed, and their causes: `/dead-letters/NAME/dismiss?cause=KIND`."""
    console = get_console(request)
    topic = await _load_own_topic(request)
    cause = request.query_params.get("cause", "")
    starts, ends = await resolve_span(console.cluster, topic, positions=())
    newest = await read_for_preview(console, topic, ends)
    plan = await plan_dismissal(console.cluster, topic, newest.span, Selection(cause=cause).includes)
    shown_causes, other_count = plan.split_causes(CAUSES_MAX)
    counts = await count_by_state(console.cluster, topic)
    return render_page(
        request,
        "dead_letters/dismiss.html",
        topic=topic,
        cause=cause,
        causes=shown_causes,
        other_count=other_count,
        open_count=counts["open"],
        complete=newest.is_complete,
        next=format_offsets(starts),
        ends=format_offsets(ends),
    )


async def dismiss_dead_letters(request: Request) -> Response:
    """Dismiss dead letters for up to `REQUEST_S`, and return a page that continues with the rest.

    The form of `POST /dead-letters/NAME/dismiss` selects them as that of `resend_dead_letters` does. Its field `counts`
    has the results of the earlier requests.
    """
    console = get_console(request)
    topic = await _load_own_topic(request)
    form = await read_form(request)
    positions = parse_selected_positions(form, topic)
    starts, ends = await resolve_remaining_span(console, topic, form, positions)
    selection = Selection(frozenset(positions), cause=form.get("cause", ""))
    counts = parse_counts(form.get("counts", ""))
    busy_reason = ""
    next_offsets = starts
    try:
        sender = RedisSender(console.connection, ADMIN_EXTENSIONS, topic, get_user(request))
        outcome = await dismiss(sender, (starts, ends), selection.includes, seconds_max=REQUEST_S)
    except BusyError as error:
        busy_reason = str(error)
    else:
        counts["dismissed"] += outcome.dismissed
        counts["closed before"] += outcome.closed_before.total()
        next_offsets = outcome.next_offsets
    is_done = not busy_reason and all(next_offsets[partition] >= end for partition, end in ends.items())
    return render_page(
        request,
        "dead_letters/dismissing.html",
        topic=topic,
        done=is_done,
        busy=busy_reason,
        counts=counts,
        missing_count=len(positions) - counts.total() if positions and is_done else 0,
        positions=sorted(positions),
        state={"next": format_offsets(next_offsets), "ends": format_offsets(ends), "cause": selection.cause},
    )


routes = [
    Route("/dead-letters/{topic}/dismiss", show_dismiss_preview),
    Route("/dead-letters/{topic}/dismiss", dismiss_dead_letters, methods=["POST"]),
]
