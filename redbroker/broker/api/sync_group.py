"""SyncGroup: Receives the assignment from the leader of a classic group, and returns it to each member.

* The request is delayed until the leader's SyncGroup arrives. If the group changes in the meantime, the error is
  REBALANCE_IN_PROGRESS. If the worker drains, it is NOT_COORDINATOR.
* Later requests on the connection wait, too, as in Kafka.
* In a stable generation, a member can ask for its assignment again, also at another worker.
* Other errors: INVALID_GROUP_ID, UNKNOWN_MEMBER_ID, ILLEGAL_GENERATION, FENCED_INSTANCE_ID.
* v1 adds throttle_time_ms, v3 group.instance.id (KIP-345), v4 is flexible, v5 adds the protocol type and name. If the
  request contains others than the group's, the error is INCONSISTENT_GROUP_PROTOCOL.
"""

from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.groups import wait_for_group
from redbroker.engine.rules.classic_group import SyncGroup, SyncGroupResponse
from redbroker.security.permissions import Permission

API = api(
    key=14,
    name="SyncGroup",
    versions="0-5",
    flexible="4+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    delayable=True,
    coordinator=True,
    request="""
        group_id           str
        generation_id      i32
        member_id          str
        group_instance_id  str    3+  ?3+  =null
        protocol_type      str    5+  ?5+  =null
        protocol_name      str    5+  ?5+  =null
        assignments        []
            member_id      str
            assignment     bytes
    """,
    response="""
        throttle_time_ms   i32    1+
        error_code         i16
        protocol_type      str    5+  ?5+  =null
        protocol_name      str    5+  ?5+  =null
        assignment         bytes
    """,
)
Response = API.Response


@API
async def sync_group(request: Any, ctx: RequestContext) -> Any:
    """Return the member's assignment as soon as the leader has sent those of all members."""
    event = SyncGroup(
        member_id=request.member_id,
        generation=request.generation_id,
        instance_id=request.group_instance_id,
        protocol_type=request.protocol_type,
        protocol=request.protocol_name,
        assignments=tuple((entry.member_id, bytes(entry.assignment)) for entry in request.assignments),
    )
    syncing = ctx.engine.groups.handle(request.group_id, event)
    synced: SyncGroupResponse = await wait_for_group(syncing, ctx, request.group_id, request.member_id)
    return Response(protocol_type=synced.protocol_type, protocol_name=synced.protocol, assignment=synced.assignment)
