"""The most frequent keys among the newest messages of a topic: why one partition has more work than the others."""

from collections import Counter
from typing import TYPE_CHECKING

from starlette.routing import Route

from redbroker.console.access import Permission
from redbroker.console.context import get_console, load_topic
from redbroker.console.rendering import render_page
from redbroker.console.search.matching import EVERYTHING
from redbroker.console.search.scanning import Scan
from redbroker.console.values import display_bytes
from redbroker.engine.log.log import Bounds

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


MESSAGES = 2_000
"""How many messages are counted."""
READ_S = 1.0
PARTITIONS_MAX = 500
ROWS = 20


async def show_keys(request: Request) -> Response:
    """Show the most frequent keys among the newest `MESSAGES` of a topic: `/topics/NAME/keys`."""
    console = get_console(request)
    topic = await load_topic(request, Permission.READ_TOPIC)
    engine = console.engine
    partitions = range(min(topic.partitions, PARTITIONS_MAX))
    bounds_or_errors = await engine.log.bounds([(topic, partition) for partition in partitions], fail_fast=True)
    bounds = {
        partition: bound
        for partition, bound in zip(partitions, bounds_or_errors, strict=True)
        if isinstance(bound, Bounds)
    }
    ends = {partition: bound.last_stable_offset for partition, bound in bounds.items()}
    scan = Scan(engine, topic, ends, bounds, EVERYTHING, backwards=True)
    newest_page = await scan.read_page(MESSAGES, READ_S)
    messages = newest_page.matches
    counts = Counter((record.key, partition) for partition, record in messages)
    # Only keys are shown, so do not load the schemas of the values.
    await console.load_schemas(record._replace(value=None) for _, record in messages)
    record_by_key = {record.key: record for _, record in messages}
    rows = [
        (display_bytes(console.decode_for_row(record_by_key[key], "key")), partition, count)
        for (key, partition), count in counts.most_common(ROWS)
    ]
    times = [record.timestamp for _, record in messages]
    return render_page(
        request,
        "topics/keys.html",
        topic=topic,
        rows=rows,
        count=len(messages),
        different=len(counts),
        seconds=(max(times) - min(times)) / 1_000 if times else 0,
        partitions=len(partitions),
    )


routes = [Route("/topics/{topic}/keys", show_keys)]
