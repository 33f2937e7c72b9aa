"""What fills the memory of Redis. Each visit measures it, so the page does not renew itself."""

from typing import TYPE_CHECKING

from starlette.routing import Route

from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.memory import KINDS, measure_memory
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.console.context import get_console, get_user
from redbroker.console.listing import Listing
from redbroker.console.rendering import render_page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

ROWS_MAX = 100


async def show_memory(request: Request) -> Response:
    """Measure and show the memory of all that the user may see: `/memory?page=…`."""
    user = get_user(request)
    listing = Listing(request, ROWS_MAX)
    report_request = ReportRequest(
        sees_topic=user.sees_topic, sees_group=user.sees_group, redact_error=user.redact, allows=user.allows
    )
    report = await measure_memory(get_console(request).engine, ADMIN_EXTENSIONS, report_request)
    return render_page(
        request, "memory.html", report=report, rows=listing.select_page(report["parts"]), listing=listing, kinds=KINDS
    )


routes = [Route("/memory", show_memory)]
