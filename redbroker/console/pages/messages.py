"""The messages of a topic: the newest ones, those from a position on, those that a search finds, and new ones live."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from starlette.routing import Route

from redbroker.admin.positions import Position, resolve_position
from redbroker.admin.reports.topics import count_records_in_ranges
from redbroker.base.errors import KafkaError, UsageError
from redbroker.console.access import Permission
from redbroker.console.context import console_of, from_console, topic_of, visitor_of
from redbroker.console.pages.streams import visible_applications
from redbroker.console.rendering import page
from redbroker.console.search.fields import field_pattern
from redbroker.console.search.matching import pattern
from redbroker.console.search.query import UNKNOWN, Query
from redbroker.console.search.scanning import Scan
from redbroker.console.values import shown
from redbroker.engine.health.status import COUNT_CALLS_MAX
from redbroker.engine.log.log import Bounds, Read, ReadResult

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.console.context import Console
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.records import Record


ROWS = 50
"""Messages per page. A search stops after so many, until the visitor continues it."""
SEARCH_S = 1.2
"""How long one request reads. Then the page shows what it has found, and sends the next request."""
PARTITIONS_MAX = 500
"""Topics with more partitions show one at a time, because the URL has an offset for each."""
LIVE_WAIT_S = 1.5
"""How long a request for new messages waits for the first one."""
LIVE_PAUSE_S = 0.5
"""For so long, it collects further ones. So a busy topic does not change faster than people can read."""


async def messages(request: Request) -> Response:
    """`/topics/NAME`."""
    console = console_of(request)
    visitor = visitor_of(request)
    topic = await topic_of(request)
    query = Query.of(request.query_params)
    if not from_console(request):
        query = replace(query, read=0, found=0, ms=0)  # a link could say that a search has found nothing
    if topic.partitions > PARTITIONS_MAX and query.partition is None:
        query = replace(query, partition=0)
    if not query.at:
        await console.history.refresh()  # for the summary
    part = None
    wrong = ""
    try:
        part = await _part(console, topic, query) if visitor.allows(Permission.READ_TOPIC, topic.name) else None
    except UsageError as error:  # the form keeps what was typed
        wrong = str(error)
    return page(
        request,
        "messages/messages.html",
        400 if wrong else 200,
        topic=topic,
        query=query,
        part=part,
        wrong=wrong,
        partitions_max=PARTITIONS_MAX,
        applications=list(await visible_applications(request, topic.name)),
        may_send=visitor.changes(Permission.WRITE_TOPIC, topic.name),
    )


async def _part(console: Console, topic: Topic, query: Query) -> dict[str, Any]:
    """Read the messages for one request, and say how the page continues."""
    began_s = time.monotonic()
    if query.by == "field":
        wanted = field_pattern(console, query.field, query.q, ignore_case=not query.case)
    else:
        wanted = pattern(query.q, query.by, ignore_case=not query.case)
    if query.partition is not None and not 0 <= query.partition < topic.partitions:
        raise UsageError(topic.partition_error(query.partition))
    partitions = range(topic.partitions) if query.partition is None else [query.partition]
    given = query.positions(partitions)
    new_only = query.live and bool(query.at)
    if new_only:
        await _wait_for_new(console, topic, given)
    bounds, faults = await _bounds(console, topic, partitions)
    ends = {partition: bound.last_stable_offset for partition, bound in bounds.items()}
    backwards = query.start == "end"
    starts = dict(ends)
    if not backwards:
        missing = bounds.keys() - given.keys()
        starts |= await resolve_position(console.cluster, topic, Position.parse(query.start), missing, committed=True)
    if not new_only:
        starts |= {partition: offset for partition, offset in given.items() if partition in bounds}
    floors = ends | given if new_only else None
    within = await _until(console, topic, query, bounds) if query.until else bounds
    scan = Scan(console.engine, topic, starts, within, wanted, backwards=backwards, floors=floors)
    got = await scan.page(ROWS if query.live else ROWS - query.found % ROWS, SEARCH_S)
    read = query.read + got.read
    found = query.found + len(got.found)
    ms = query.ms + round((time.monotonic() - began_s) * 1_000)
    positions = dict.fromkeys(partitions, UNKNOWN) | given | (ends if query.live else got.positions)
    counts = {} if query.live else {"read": read, "found": found, "ms": ms}
    full = got.found and found % ROWS == 0
    unstable = [(partition, ends[partition], bound.high_watermark) for partition, bound in bounds.items()]

    def preview(record: Record, part: str) -> str:
        text = console.listed(record, part) or b""
        return shown(text).preview_at(wanted.place(text))

    return {
        "found": got.found,
        "registry_problem": await console.load_schemas(record for _, record in got.found),
        "preview": preview,
        "next": query.url(topic, at=tuple(positions.values()), **counts) if got.left or query.live else "",
        "continues": query.live or bool(got.left and got.read and not full),
        "new_only": new_only,
        "left": got.left,
        "hidden": got.hidden,
        "note": Position.parse(query.start).future_warning,
        "open": sum(await count_records_in_ranges(console.engine, topic, unstable, COUNT_CALLS_MAX)),
        "faults": faults + got.faults,
        "read": read,
        "count": found,
        "seconds": ms / 1_000,
    }


async def _until(console: Console, topic: Topic, query: Query, bounds: dict[int, Bounds]) -> dict[int, Bounds]:
    """The logs as if each ended before its first message at or after the end time."""
    start = Position.parse(query.start)
    end = Position.parse(f"@{query.until}")
    if start.kind == "time" and start.value >= end.value:
        raise UsageError("The end is not after the beginning; fix: choose a later time for Until, or clear it.")
    ends = await resolve_position(console.cluster, topic, end, bounds, until=True)
    return {
        partition: bound._replace(last_stable_offset=min(bound.last_stable_offset, ends[partition]))
        for partition, bound in bounds.items()
    }


async def _bounds(console: Console, topic: Topic, partitions: Iterable[int]) -> tuple[dict[int, Bounds], list[str]]:
    """Where the logs begin and end, and sentences about those that cannot be read."""
    wanted = list(partitions)
    bounds = {}
    faults = []
    for partition, bound in zip(
        wanted, await console.engine.log.bounds([(topic, each) for each in wanted], fail_fast=True), strict=True
    ):
        if isinstance(bound, KafkaError):
            faults.append(f"Partition {partition} cannot be read: {bound.message}")
        else:
            bounds[partition] = bound
    return bounds, faults


async def _wait_for_new(console: Console, topic: Topic, positions: dict[int, int]) -> None:
    """Wait a moment until there are messages after these positions."""
    log = console.engine.log
    reads = [Read(topic, partition, offset, 0, committed=True) for partition, offset in positions.items()]
    results = zip(reads, await log.read(reads, max_bytes=0), strict=True)
    known = [(read, result) for read, result in results if isinstance(result, ReadResult)]
    if not any(result.last_stable_offset > read.offset for read, result in known):
        await log.wait(known, 1, LIVE_WAIT_S)
    await asyncio.sleep(LIVE_PAUSE_S)


routes = [Route("/topics/{topic}", messages)]
