"""ListGroups: Returns all groups with their state and type.

* One worker returns all groups, and the others none (see `lists_all`). A Kafka broker returns its own.
* v1 adds throttle_time_ms, v3 is flexible, v4 adds states and a filter for them (KIP-518), v5 types and a filter for
  them (KIP-848). Filters ignore case. An unknown state or type matches no group.
* The filter for NotReady is `not_ready` in Kafka. Here, `NotReady` also matches, because Kafka's own clients send it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import lists_all
from redbroker.engine.groups.group_types import GROUP_TYPES
from redbroker.security.permissions import Permission

API = api(
    key=16,
    name="ListGroups",
    versions="0-5",
    flexible="3+",
    resource_permissions=(Permission.DESCRIBE_GROUP,),
    coordinator=True,
    request="""
        states_filter     []str  4+
        types_filter      []str  5+
    """,
    response="""
        throttle_time_ms  i32    1+
        error_code        i16
        groups            []
            group_id      str
            protocol_type str
            group_state   str    4+
            group_type    str    5+
    """,
)
Response = API.Response
GroupEntry = API.response.struct("groups")

STATES = (
    "Empty",
    "PreparingRebalance",
    "CompletingRebalance",
    "Stable",
    "Assigning",
    "Reconciling",
    "NotReady",
    "Dead",
)
TYPES = tuple(GROUP_TYPES)


@API
async def list_groups(request: Any, ctx: RequestContext) -> Any:
    states = matching(STATES, request.states_filter)
    types = matching(TYPES, request.types_filter)
    if (request.states_filter and not states) or (request.types_filter and not types) or not lists_all(ctx):
        return Response()
    all_allowed = ctx.allows(Permission.DESCRIBE_CLUSTER, quiet=True)
    return Response(
        groups=[
            GroupEntry(group.name, group.protocol_type, group.state, group.type)
            for group in sorted(await ctx.engine.groups.list(types, states))
            if all_allowed or ctx.allows(Permission.DESCRIBE_GROUP, group.name, quiet=True)
        ]
    )


def matching(names: Iterable[str], wanted: Iterable[str]) -> list[str]:
    """Return the names that are wanted, and ignore case."""
    lower = {each.lower().replace("not_ready", "notready") for each in wanted}
    return [name for name in names if name.lower() in lower]
