"""The events of a topic that wait for their time."""

from typing import TYPE_CHECKING

from starlette.routing import Route

from redbroker.admin.delayed_events import list_delayed_events
from redbroker.admin.reports.work import find_queue_of_topic
from redbroker.console.access import Permission
from redbroker.console.context import get_console, load_topic
from redbroker.console.pages.trace import build_key_trace_url
from redbroker.console.rendering import render_page
from redbroker.console.values import display_bytes

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


EVENTS_MAX = 50
"""On a page."""


async def show_delayed_events(request: Request) -> Response:
    """Show the delayed events of a topic, the earliest first: `/topics/NAME/delayed?after=…`."""
    console = get_console(request)
    topic = await load_topic(request, Permission.READ_TOPIC)
    after = request.query_params.get("after", "")
    page = await list_delayed_events(console.cluster, topic.name, limit=EVENTS_MAX, after=after)
    registry_problem = await console.load_schemas(event.record for event in page.events)
    rows = [
        {
            "event": event,
            "key": display_bytes(console.decode_for_row(event.record, "key")),
            "value": display_bytes(console.decode_for_row(event.record, "value")),
            "trace_url": build_key_trace_url(console.decode_for_display(event.record, "key")),
        }
        for event in page.events
    ]
    return render_page(
        request,
        "topics/delayed.html",
        topic=topic,
        queue=await find_queue_of_topic(console.engine, topic.name),
        rows=rows,
        after=after,
        next=page.next,
        registry_problem=registry_problem,
    )


routes = [Route("/topics/{topic}/delayed", show_delayed_events)]
