"""ListGroups: Returns all groups with their state and type.

* One worker returns all groups, and the others none (see `is_listing_worker`). A Kafka broker returns its own.
* v1 adds throttle_time_ms, v3 is flexible, v4 adds states and a filter for them (KIP-518), v5 types and a filter for
  them (KIP-848). Filters ignore case. An unknown state or type matches no group.
* The filter for NotReady is `not_ready` in Kafka. Here, `NotReady` also matches, because Kafka's own clients send it.
"""

from collections.abc import Iterable
from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import is_listing_worker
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
    """Return the groups that match the filters and that the client may describe.

    Clients ask all workers and join the responses. So only one worker lists the groups, and the others return none.
    """
    states = select_names(STATES, request.states_filter)
    types = select_names(TYPES, request.types_filter)
    no_state_matches = request.states_filter and not states
    no_type_matches = request.types_filter and not types
    if no_state_matches or no_type_matches or not is_listing_worker(ctx):
        return Response()
    may_describe_all = ctx.allows(Permission.DESCRIBE_CLUSTER, quiet=True)
    groups = await ctx.engine.groups.list(types, states)
    entries = [
        GroupEntry(group.name, group.protocol_type, group.state, group.type)
        for group in sorted(groups)
        if may_describe_all or ctx.allows(Permission.DESCRIBE_GROUP, group.name, quiet=True)
    ]
    return Response(groups=entries)


def select_names(valid_names: Iterable[str], requested_names: Iterable[str]) -> list[str]:
    """Return the valid names that a filter contains, ignoring case. Kafka's `not_ready` selects `NotReady`."""
    normalized_names = {name.lower().replace("not_ready", "notready") for name in requested_names}
    return [name for name in valid_names if name.lower() in normalized_names]
