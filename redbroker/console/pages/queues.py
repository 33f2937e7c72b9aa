"""The list of job queues. The page of a queue is that of its group."""

from __future__ import annotations

from typing import TYPE_CHECKING

from starlette.routing import Route

from redbroker.console.context import cluster_of, visitor_of
from redbroker.console.listing import Listing
from redbroker.console.rendering import page
from redbroker.operations.queues import dlq_of, queue_names, queue_rows

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


QUEUES_MAX = 50
"""Queues on a page."""


async def queues(request: Request) -> Response:
    """`/queues?q=…&page=…`."""
    cluster, visitor = cluster_of(request), visitor_of(request)
    listing = Listing(request, QUEUES_MAX)
    names = [name for name in await queue_names(cluster) if visitor.sees_group(name) and visitor.sees_topic(name)]
    rows = await queue_rows(cluster.engine, listing.page(filter(listing.fits, names)))
    return page(request, "groups/queues.html", rows=rows, listing=listing, total=len(names), dlq_of=dlq_of)


routes = [Route("/queues", queues)]
