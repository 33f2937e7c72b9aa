"""The messages of a topic: the newest ones, those from a position on, those that a search finds, and new ones live."""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from starlette.routing import Route

from redbroker.admin.positions import Position, resolve_position
from redbroker.admin.reports.topics import count_records_in_ranges
from redbroker.base.errors import KafkaError, UsageError
from redbroker.console.access import Permission
from redbroker.console.context import get_console, get_user, is_from_console, load_topic
from redbroker.console.pages.message_rows import Row, build_rows
from redbroker.console.pages.streams import load_visible_applications
from redbroker.console.rendering import render_page
from redbroker.console.search.columns import COLUMNS_MAX
from redbroker.console.search.query import UNKNOWN_OFFSET, Query
from redbroker.console.search.scanning import Scan
from redbroker.engine.health.status import COUNT_CALLS_MAX
from redbroker.engine.log.log import Bounds, Read, ReadResult

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.console.context import Console
    from redbroker.engine.metadata.topic import Topic


ROWS = 50
"""Messages per page. A search stops after so many, until the user continues it."""
SEARCH_S = 1.2
"""How long one request reads. Then the page shows what it has found, and sends the next request."""
PARTITIONS_MAX = 500
"""Topics with more partitions show one at a time, because the URL has an offset for each."""
LIVE_WAIT_S = 1.5
"""How long a request for new messages waits for the first one."""
LIVE_COLLECT_S = 0.5
"""How long it then waits for further messages, so that the page does not change faster than people can read."""


class ListPart(NamedTuple):
    """What one request adds to a list of messages, and how the list continues."""

    rows: list[Row]
    registry_problem: str
    """Why some schemas could not be loaded, or an empty string."""
    next_url: str
    """Empty at the end of the list."""
    continues: bool
    """True if the page requests `next_url` by itself."""
    new_only: bool
    """True if a live view has asked for the messages since its last request."""
    unread_count: int
    """The offsets that are left for later requests."""
    aborted_count: int
    """The records of aborted transactions that this request has skipped."""
    note: str | None
    """A warning if the list begins at a time in the future."""
    unstable_count: int
    """The messages at the end that cannot be read until open transactions end."""
    faults: list[str]
    """Error messages about partitions and batches that cannot be read."""
    read_count: int
    """The offsets that this request and the earlier ones have read."""
    match_count: int
    """The messages that this request and the earlier ones have found."""
    seconds: float
    """How long this request and the earlier ones took."""
    lacks_schemas: bool
    """Whether they have met values that cannot be searched without a schema registry."""


async def show_messages(request: Request) -> Response:
    """Show the messages of a topic that the URL asks for: `/topics/NAME`. `Query` has the parameters."""
    console = get_console(request)
    user = get_user(request)
    topic = await load_topic(request)
    query = Query.parse(request.query_params)
    if not is_from_console(request):
        # Ignore the progress counters in a foreign link. It could pretend that a search has read all and found nothing.
        query = replace(query, read_count=0, match_count=0, elapsed_ms=0)
    # The URL has an offset for each partition, so a topic with very many shows only one partition at a time.
    if topic.partitions > PARTITIONS_MAX and query.partition is None:
        query = replace(query, partition=0)
    if not query.next_offsets:  # the first request of a list
        await console.history.refresh()  # the top of the page shows the size, rate and groups of the topic
    part = None
    query_error = ""
    try:
        if user.allows(Permission.READ_TOPIC, topic.name):
            part = await _read_part(console, topic, query)
    except UsageError as error:  # the form keeps what was typed
        query_error = str(error)
    return render_page(
        request,
        "messages/messages.html",
        status=400 if query_error else 200,
        topic=topic,
        query=query,
        part=part,
        query_error=query_error,
        partitions_max=PARTITIONS_MAX,
        columns_max=COLUMNS_MAX,
        applications=list(await load_visible_applications(request, topic.name)),
        may_send=user.may_change(Permission.WRITE_TOPIC, topic.name),
    )


async def _read_part(console: Console, topic: Topic, query: Query) -> ListPart:
    """Read the next messages of a list, for at most about `SEARCH_S`. Raise `UsageError` if the query is wrong.

    A list is built by a series of requests. The console keeps no state between them: the URL has the next offset of
    each partition and the counts so far, and the result has the URL of the next request. A live view uses its later
    requests to poll for the messages that have arrived since the one before.
    """
    began_s = time.monotonic()
    search_pattern = query.build_pattern(console)
    if query.partition is not None and not 0 <= query.partition < topic.partitions:
        raise UsageError(topic.partition_error(query.partition))
    partitions = range(topic.partitions) if query.partition is None else [query.partition]
    url_positions = query.get_positions(partitions)
    new_only = query.live and bool(query.next_offsets)
    if new_only:
        await _wait_for_new_messages(console, topic, url_positions)

    # A live view reads backwards from the ends down to the positions in the URL. Other lists continue at these.
    bounds, faults = await _load_bounds(console, topic, partitions)
    ends = {partition: bound.last_stable_offset for partition, bound in bounds.items()}
    backwards = query.start == "end"
    # A partition without an offset in the URL starts at its end, or in a list that runs forwards, at `query.start`.
    starts = dict(ends)
    if not backwards:
        unstarted = bounds.keys() - url_positions.keys()
        starts |= await resolve_position(console.cluster, topic, Position.parse(query.start), unstarted, committed=True)
    if not new_only:
        starts |= {partition: offset for partition, offset in url_positions.items() if partition in bounds}
    floors = ends | url_positions if new_only else None  # the offsets at which the scan backwards stops
    scan_bounds = await _limit_to_end_time(console, topic, query, bounds) if query.until else bounds
    scan = Scan(console.engine, topic, starts, scan_bounds, search_pattern, backwards=backwards, floors=floors)
    # Earlier requests may have filled a part of the current page of `ROWS` messages.
    free_rows = ROWS if query.live else ROWS - query.match_count % ROWS
    scanned = await scan.read_page(free_rows, SEARCH_S)

    read_count = query.read_count + scanned.read_count
    match_count = query.match_count + len(scanned.matches)
    elapsed_ms = query.elapsed_ms + round((time.monotonic() - began_s) * 1_000)
    reached_positions = ends if query.live else scanned.positions
    # A partition that could not be read keeps its offset from the URL, or else gets `UNKNOWN_OFFSET`.
    next_positions = dict.fromkeys(partitions, UNKNOWN_OFFSET) | url_positions | reached_positions
    lacks_schemas = query.lacks_schemas or scanned.lacks_schemas
    next_query = replace(query, next_offsets=tuple(next_positions.values()), lacks_schemas=lacks_schemas)
    if not query.live:
        next_query = replace(next_query, read_count=read_count, match_count=match_count, elapsed_ms=elapsed_ms)
    is_page_full = scanned.matches and match_count % ROWS == 0
    registry_problem = await console.load_schemas(record for _, record in scanned.matches)
    note = Position.parse(query.start).future_warning
    # The messages between the last stable offset and the high watermark wait for open transactions.
    unstable_ranges = [(partition, ends[partition], bound.high_watermark) for partition, bound in bounds.items()]
    unstable_counts = await count_records_in_ranges(console.engine, topic, unstable_ranges, COUNT_CALLS_MAX)

    return ListPart(
        rows=build_rows(console, scanned.matches, query.columns, search_pattern.locate),
        registry_problem=registry_problem,
        next_url=next_query.build_url(topic) if scanned.unread_count or query.live else "",
        continues=query.live or bool(scanned.unread_count and scanned.read_count and not is_page_full),
        new_only=new_only,
        unread_count=scanned.unread_count,
        aborted_count=scanned.aborted_count,
        note=note,
        unstable_count=sum(unstable_counts),
        faults=faults + scanned.faults,
        read_count=read_count,
        match_count=match_count,
        lacks_schemas=lacks_schemas,
        seconds=elapsed_ms / 1_000,
    )


async def _limit_to_end_time(
    console: Console, topic: Topic, query: Query, bounds: dict[int, Bounds]
) -> dict[int, Bounds]:
    """Return the bounds as if each log ended before its first message at or after `query.until`."""
    start = Position.parse(query.start)
    end = Position.parse(f"@{query.until}")
    if start.kind == "time" and start.value >= end.value:
        raise UsageError("The end is not after the beginning; fix: choose a later time for Until, or clear it.")
    ends = await resolve_position(console.cluster, topic, end, bounds, until=True)
    return {
        partition: bound._replace(last_stable_offset=min(bound.last_stable_offset, ends[partition]))
        for partition, bound in bounds.items()
    }


async def _load_bounds(
    console: Console, topic: Topic, partitions: Sequence[int]
) -> tuple[dict[int, Bounds], list[str]]:
    """Return where the logs begin and end, and a sentence about each one that cannot be read."""
    results = await console.engine.log.bounds([(topic, partition) for partition in partitions], fail_fast=True)
    bounds = {}
    faults = []
    for partition, bound in zip(partitions, results, strict=True):
        if isinstance(bound, KafkaError):
            faults.append(f"Partition {partition} cannot be read: {bound.message}")
        else:
            bounds[partition] = bound
    return bounds, faults


async def _wait_for_new_messages(console: Console, topic: Topic, positions: dict[int, int]) -> None:
    """Wait up to `LIVE_WAIT_S` for a message after these positions, and then `LIVE_COLLECT_S` for further ones."""
    log = console.engine.log
    # The records do not matter here: the reads return the last stable offsets, and `log.wait` needs their results.
    reads = [Read(topic, partition, offset, max_bytes=0, committed=True) for partition, offset in positions.items()]
    results = zip(reads, await log.read(reads, max_bytes=0), strict=True)
    successful_reads = [(read, result) for read, result in results if isinstance(result, ReadResult)]
    if not any(result.last_stable_offset > read.offset for read, result in successful_reads):
        await log.wait(successful_reads, missing_bytes=1, timeout_s=LIVE_WAIT_S)
    await asyncio.sleep(LIVE_COLLECT_S)


routes = [Route("/topics/{topic}", show_messages)]
