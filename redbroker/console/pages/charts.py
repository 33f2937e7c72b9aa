"""The data of charts: columns as uPlot takes them. The first has times in seconds since 1970; null is a gap."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import orjson
from starlette.responses import Response
from starlette.routing import Route

from redbroker.broker.authorizer import CLUSTER_NAME
from redbroker.console.access import Permission
from redbroker.console.context import console_of, visitor_of
from redbroker.console.history import ALL

if TYPE_CHECKING:
    from collections.abc import Iterable

    from starlette.requests import Request


async def lag(request: Request) -> Response:
    """`/charts/lag?group=…`: [times, records, seconds]."""
    group = request.query_params.get("group", "")
    history = console_of(request).history
    visitor = visitor_of(request)
    visitor.require(Permission.DESCRIBE_GROUP, group)
    return columns(history.lag(group) if visitor.sees_whole_group(group, history.lag_rows) else (), 3)


async def traffic(request: Request) -> Response:
    """`/charts/traffic?topic=…`: [times, records per second]. Without a topic, these are the records of all topics."""
    topic = request.query_params.get("topic", ALL)
    visitor = visitor_of(request)
    if topic == ALL:
        visitor.require(Permission.DESCRIBE_CLUSTER, CLUSTER_NAME)
    else:
        visitor.require(Permission.DESCRIBE_TOPIC, topic)
    rows = console_of(request).history.traffic(topic)
    return columns(((time_s, None if rate is None else round(rate, rate < 10)) for time_s, rate in rows), 2)


def columns(rows: Iterable[tuple[Any, ...]], width: int) -> Response:
    """Return rows as JSON columns."""
    found = list(zip(*rows, strict=True)) or [()] * width
    return Response(orjson.dumps(found), media_type="application/json")


routes = [Route("/charts/lag", lag), Route("/charts/traffic", traffic)]
