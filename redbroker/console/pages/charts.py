"""The data of charts: columns as uPlot takes them. The first has times in seconds since 1970; null is a gap."""

from typing import TYPE_CHECKING, Any

import orjson
from starlette.responses import Response
from starlette.routing import Route

from redbroker.broker.authorizer import CLUSTER_NAME
from redbroker.console.access import Permission
from redbroker.console.context import get_console, get_user
from redbroker.console.history import ALL_TOPICS

if TYPE_CHECKING:
    from collections.abc import Iterable

    from starlette.requests import Request


async def get_lag_chart(request: Request) -> Response:
    """Return a group's lag as [times, records, seconds]: `/charts/lag?group=…`.

    The columns are empty if the user may not know all topics of the group.
    """
    group = request.query_params.get("group", "")
    history = get_console(request).history
    user = get_user(request)
    user.require(Permission.DESCRIBE_GROUP, group)
    points = history.get_lag(group) if user.sees_whole_group(group, history.lag_rows) else []
    return build_columns_response(points, column_count=3)


async def get_traffic_chart(request: Request) -> Response:
    """Return [times, records per second] of a topic, or without one, of all topics: `/charts/traffic?topic=…`."""
    topic = request.query_params.get("topic", ALL_TOPICS)
    user = get_user(request)
    if topic == ALL_TOPICS:
        user.require(Permission.DESCRIBE_CLUSTER, CLUSTER_NAME)
    else:
        user.require(Permission.DESCRIBE_TOPIC, topic)
    points = []
    for time_s, rate in get_console(request).history.get_traffic(topic):
        if rate is not None:
            decimals = 1 if rate < 10 else 0
            rate = round(rate, decimals)
        points.append((time_s, rate))
    return build_columns_response(points, column_count=2)


def build_columns_response(rows: Iterable[tuple[Any, ...]], column_count: int) -> Response:
    """Return rows as a JSON list of columns. Without rows, it has `column_count` empty columns."""
    column_values = list(zip(*rows, strict=True)) or [()] * column_count
    return Response(orjson.dumps(column_values), media_type="application/json")


routes = [Route("/charts/lag", get_lag_chart), Route("/charts/traffic", get_traffic_chart)]
