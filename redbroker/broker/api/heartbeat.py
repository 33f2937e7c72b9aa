"""Heartbeat: Keeps a member in its classic group, and returns whether the group rebalances.

* One small script checks the member, without loading the group. Any worker can run it. If the coordinator fails, the
  members continue at another worker in the same generation.
* Errors are those of Kafka: UNKNOWN_MEMBER_ID, ILLEGAL_GENERATION, FENCED_INSTANCE_ID (another member has this
  group.instance.id now), and REBALANCE_IN_PROGRESS if the member must join again.
* v1 adds throttle_time_ms, v3 the group.instance.id (KIP-345), v4 is flexible.
"""

from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.engine.rules.classic_group import Heartbeat as HeartbeatEvent
from redbroker.security.permissions import Permission

API = api(
    key=12,
    name="Heartbeat",
    versions="0-4",
    flexible="4+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    coordinator=True,
    request="""
        group_id           str
        generation_id      i32
        member_id          str
        group_instance_id  str  3+  ?3+  =null
    """,
    response="""
        throttle_time_ms   i32  1+
        error_code         i16
    """,
)
Response = API.Response


@API
async def heartbeat(request: Any, ctx: RequestContext) -> Any:
    """Renew the member's session. Errors, such as REBALANCE_IN_PROGRESS, are raised."""
    groups = ctx.engine.groups
    member_fields = (request.member_id, request.generation_id, request.group_instance_id)
    is_handled = await groups.heartbeat(request.group_id, *member_fields)
    if not is_handled:
        # The quick check in Redis was not enough, for example for a classic member of a KIP-848 group that has changed.
        await groups.handle(request.group_id, HeartbeatEvent(*member_fields))
    return Response()
