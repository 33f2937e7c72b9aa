"""The list of stream applications, and the page of one.

An application needs Describe on its group. Its graph and its numbers also need Describe on all its topics: the names of
operations, tasks and stores contain those of topics.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from starlette.routing import Route

from redbroker.admin.reports.applications import get_application_store
from redbroker.admin.reports.streams import snapshot
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.console.access import Permission
from redbroker.console.context import console_of, visitor_of
from redbroker.console.graph import arranged
from redbroker.console.listing import Listing
from redbroker.console.rendering import page
from redbroker.streams.description import Application, read_application

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


APPLICATIONS_MAX = 25
TASKS_MAX = 50
"""Rows on a page."""
LISTED_TASKS_MAX = 2_000
"""After so many tasks, the other applications of the list have no numbers."""
COLUMNS: Mapping[str, Callable[[Any], Any]] = {
    "task": lambda row: (row["subtopology"], row["partition"]),
    "owner": lambda row: row["owner"] or "",
    "time": lambda row: row["stream_time_ms"] or 0,
    "lag": lambda row: row["lag"],
    "late": lambda row: row["late"] or 0,
}


async def visible_applications(request: Request, topic: str = "") -> dict[str, bytes]:
    """Return the descriptions that the visitor may know, by name. With a topic, only of those that use it."""
    found = await get_application_store(console_of(request).engine).all()
    sees = visitor_of(request).sees_group
    part = f'"topic":"{topic}"'.encode() if topic else b""
    return {name: text for name, text in sorted(found.items()) if part in text and sees(name)}


def _is_whole(request: Request, application: Application) -> bool:
    """Return True if the visitor may know all topics of the application."""
    topics = {each.topic for part in application.parts for each in part.operations if each.topic}
    topics.update(*(part.topics for part in application.parts))
    return all(map(visitor_of(request).sees_topic, topics))


async def applications(request: Request) -> Response:
    """`/streams?q=…&page=…`."""
    engine = console_of(request).engine
    listing = Listing(request, APPLICATIONS_MAX)
    await engine.topics.reload()
    texts = await visible_applications(request)
    rows = []
    tasks = 0
    for name in listing.page(filter(listing.fits, texts)):
        seen = None
        error = ""
        try:
            if tasks < LISTED_TASKS_MAX and _is_whole(request, found := read_application(name, texts[name])):
                seen = await snapshot(engine, found)
                tasks += len(seen["tasks"])
        except KafkaError as failure:
            error = failure.message
        rows.append((name, seen, error))
    return page(request, "streams/streams.html", rows=rows, listing=listing, total=len(texts))


async def application(request: Request) -> Response:
    """`/stream?name=…&sort=…&page=…`."""
    engine = console_of(request).engine
    name = request.query_params.get("name", "")
    visitor_of(request).require(Permission.DESCRIBE_GROUP, name)
    if (text := await get_application_store(engine).read(name)) is None:
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, f"There is no stream application {name!r}.")
    values: dict[str, Any] = {"name": name, "has_group": await engine.groups.get(name) is not None, "seen": None}
    if _is_whole(request, found := read_application(name, text)):
        await engine.topics.reload()
        seen = await snapshot(engine, found)
        lags = Counter[str]()
        for each in (each for row in seen["tasks"] for each in row["inputs"]):
            lags[each["topic"]] += each["lag"] or 0
        measured = await console_of(request).stores.of(engine, found)
        listing = Listing(request, TASKS_MAX, COLUMNS, "-lag")
        values.update(
            seen=seen,
            parts=found.parts,
            steps=arranged(found),
            lags=lags,
            measured=measured,
            listing=listing,
            tasks=listing.page(seen["tasks"]),
            dropped={each["operation"]: each for each in seen["dropped"]},
        )
    return page(request, "streams/stream.html", **values)


routes = [Route("/streams", applications), Route("/stream", application)]
