"""The list of topics, with their traffic, groups and lag. It also creates topics.

The list shows the newest sample of `history.py`, so it takes no longer with many partitions.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.topics import create_topic
from redbroker.base.errors import KafkaError, UsageError
from redbroker.broker.authorizer import CLUSTER_NAME
from redbroker.console.access import Permission
from redbroker.console.context import cluster_of, console_of, visitor_of
from redbroker.console.faults import sentence_of, status_of
from redbroker.console.forms import form_of
from redbroker.console.history import TopicState
from redbroker.console.listing import Listing
from redbroker.console.pages.counts import count_messages
from redbroker.console.rendering import page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.console.access import Visitor
    from redbroker.console.history import History
    from redbroker.engine.metadata.topic import Topic


ROWS_MAX = 100
"""Topics on one page."""
INTERNAL = re.compile(r"__.*|.*\.retry-\d+|.*[.-](dlq|repartition|changelog)")
"""Topics that apps create for themselves. The list hides them at first."""

Row = Mapping[str, Any]

COLUMNS: Mapping[str, Callable[[Row], Any]] = {
    "name": lambda row: row["name"],
    "partitions": lambda row: row["partitions"],
    "messages": lambda row: row["messages"] or 0,
    "size": lambda row: row["nbytes"] or 0,
    "memory": lambda row: row["memory"] or 0,
    "rate": lambda row: row["rate"] or 0,
    "newest": lambda row: row["newest_ms"] or 0,
    "lag": lambda row: max((group["lag_s"] or 0 for group in row["groups"]), default=-1),
}


async def topics(request: Request) -> Response:
    """`/topics?q=…&sort=…&page=…&internal=1`."""
    return await listed(request)


async def create(request: Request) -> Response:
    """`POST /topics`: create a topic. If a value is wrong, the form appears again with the reason."""
    form = await form_of(request)
    visitor = visitor_of(request)
    name = form.get("name", "").strip()
    if not visitor.allows(Permission.CREATE_CLUSTER, CLUSTER_NAME) or not visitor.may_change:
        visitor.require_change(Permission.CREATE_TOPIC, name)
    try:
        partitions = count_of(form.get("partitions", ""))
        configs = configs_of(form.get("configs", ""))
        await create_topic(cluster_of(request), name, partitions, configs)
    except (KafkaError, UsageError) as error:
        return await listed(request, form, error)
    return RedirectResponse(f"/topics/{name}", 303)


def count_of(text: str) -> int | None:
    """Return a number of partitions; None if the field is empty."""
    if not text.strip():
        return None
    if not re.fullmatch(r"\d{1,9}", text.strip(), re.ASCII):
        raise UsageError(f"{text!r} is not a number of partitions.")
    return int(text)


def configs_of(text: str) -> dict[str, str]:
    """Read configs, one `NAME=VALUE` per line, for example `retention.ms=7d`."""
    found = {}
    for line in filter(None, map(str.strip, text.splitlines())):
        name, equals, value = line.partition("=")
        if not equals:
            raise UsageError(f"{line!r} is not a config. Write NAME=VALUE, one per line.")
        found[name.strip()] = value.strip()
    return found


async def listed(request: Request, form: Mapping[str, str] | None = None, error: Exception | None = None) -> Response:
    """Return the list, and the form for a new topic if the visitor can create one."""
    console = console_of(request)
    visitor = visitor_of(request)
    await console.history.refresh()
    listing = Listing(request, ROWS_MAX, COLUMNS, "name")
    internal = request.query_params.get("internal") == "1"
    known = console.engine.topics.all().values()
    fitting = [each for each in known if listing.fits(each.name) and visitor.sees_topic(each.name)]
    seen = fitting if internal or listing.part else [each for each in fitting if not INTERNAL.fullmatch(each.name)]
    rows = listing.page(rows_of(seen, console.history, visitor))
    await count_messages(console, rows, "name")
    return page(
        request,
        "topics/topics.html",
        status_of(error),
        rows=rows,
        listing=listing,
        hidden=len(fitting) - len(seen),
        internal=internal,
        may_create=visitor.may_change and may_create(visitor),
        form=form or {},
        error=sentence_of(error),
        default_partitions=console.engine.settings.num_partitions,
    )


def may_create(visitor: Visitor) -> bool:
    """Return True if there can be a topic that the visitor may create."""
    return visitor.allows(Permission.CREATE_CLUSTER, CLUSTER_NAME) or visitor.authorizer.allows_any(
        visitor.session, Permission.CREATE_TOPIC
    )


def rows_of(topics: Iterable[Topic], history: History, visitor: Visitor) -> list[dict[str, Any]]:
    """Return the rows of the list. Values of topics that are not sampled yet are None."""
    groups: dict[str, list[Row]] = {}
    for row in history.lag_rows:
        if visitor.sees_lag(row) and row["topic"] is not None:
            groups.setdefault(row["topic"], []).append(row)
    return [
        {
            "name": topic.name,
            "partitions": topic.partitions,
            "groups": groups.get(topic.name, ()),
            **history.topics.get(topic.name, TopicState())._asdict(),
        }
        for topic in topics
    ]


routes = [Route("/topics", topics), Route("/topics", create, methods=["POST"])]
