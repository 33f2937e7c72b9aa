"""The list of job queues. The page of a queue is that of its group."""

from __future__ import annotations

from typing import TYPE_CHECKING

from starlette.routing import Route

from redbroker.admin.queues import queue_names
from redbroker.admin.reports import Question
from redbroker.admin.reports.queues import rows_of
from redbroker.console.context import cluster_of
from redbroker.console.listing import Listing
from redbroker.console.rendering import page
from redbroker.engine.metadata.configs import dlq_of

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


QUEUES_MAX = 50
"""Queues on a page."""


async def queues(request: Request) -> Response:
    """`/queues?q=…&page=…`."""
    cluster = cluster_of(request)
    listing = Listing(request, QUEUES_MAX)
    names = await queue_names(cluster)
    rows = await rows_of(cluster.engine, listing.page(filter(listing.fits, names)), Question())
    return page(request, "groups/queues.html", rows=rows, listing=listing, total=len(names), dlq_of=dlq_of)


routes = [Route("/queues", queues)]
