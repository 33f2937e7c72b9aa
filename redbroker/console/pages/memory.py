"""What fills the memory of Redis. Each visit measures it, so the page does not renew itself."""

from __future__ import annotations

from typing import TYPE_CHECKING

from starlette.routing import Route

from redbroker.admin.reports import Question
from redbroker.admin.reports.memory import KINDS, measure_memory
from redbroker.console.context import console_of, visitor_of
from redbroker.console.listing import Listing
from redbroker.console.rendering import page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

ROWS_MAX = 100


async def memory(request: Request) -> Response:
    """`/memory?page=…`."""
    visitor = visitor_of(request)
    listing = Listing(request, ROWS_MAX)
    asked = Question("", (), visitor.sees_topic, visitor.sees_group, shown=visitor.readable, allows=visitor.allows)
    seen = await measure_memory(console_of(request).engine, asked)
    return page(request, "memory.html", seen=seen, rows=listing.page(seen["parts"]), listing=listing, kinds=KINDS)


routes = [Route("/memory", memory)]
