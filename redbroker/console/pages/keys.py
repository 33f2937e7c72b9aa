"""The most frequent keys among the newest messages of a topic: why one partition has more work than the others."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from starlette.routing import Route

from redbroker.console.access import Permission
from redbroker.console.context import console_of, topic_of
from redbroker.console.rendering import page
from redbroker.console.search.matching import pattern
from redbroker.console.search.scanning import Scan
from redbroker.console.values import shown
from redbroker.engine.log.log import Bounds

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


MESSAGES = 2_000
"""How many messages are counted."""
READ_S = 1.0
PARTITIONS_MAX = 500
ROWS = 20


async def keys(request: Request) -> Response:
    """`/topics/NAME/keys`."""
    console = console_of(request)
    topic = await topic_of(request, Permission.READ_TOPIC)
    engine = console.engine
    partitions = range(min(topic.partitions, PARTITIONS_MAX))
    found = await engine.log.bounds([(topic, each) for each in partitions], fail_fast=True)
    bounds = {each: bound for each, bound in zip(partitions, found, strict=True) if isinstance(bound, Bounds)}
    ends = {each: bound.last_stable_offset for each, bound in bounds.items()}
    scan = Scan(engine, topic, ends, bounds, pattern("", "text", ignore_case=True), backwards=True)
    messages = (await scan.page(MESSAGES, READ_S)).found
    counts = Counter((record.key, partition) for partition, record in messages)
    await console.load_schemas(record._replace(value=None) for _, record in messages)
    by_key = {record.key: record for _, record in messages}
    rows = [
        (shown(console.listed(by_key[key], "key")), partition, count)
        for (key, partition), count in counts.most_common(ROWS)
    ]
    times = [record.timestamp for _, record in messages]
    return page(
        request,
        "topics/keys.html",
        topic=topic,
        rows=rows,
        count=len(messages),
        different=len(counts),
        seconds=(max(times) - min(times)) / 1_000 if times else 0,
        partitions=len(partitions),
    )


routes = [Route("/topics/{topic}/keys", keys)]
