"""JoinGroup: Adds a member to a classic group. The response follows when all members have joined.

* The request is delayed until the last member joins, the rebalance times out or the member leaves. Later requests
  on the connection wait, too, as in Kafka.
* If the worker drains, the error is NOT_COORDINATOR. The client then continues as the same member at another worker.
* From v4 on, a member without an id receives one with the error MEMBER_ID_REQUIRED, and joins again (KIP-394). If the
  client fails in between, no member remains in the group.
* Older clients do not know this error and join at once. If such a client disconnects before it receives its id, the
  worker removes the member.
* Other errors: INVALID_GROUP_ID, INVALID_SESSION_TIMEOUT, INCONSISTENT_GROUP_PROTOCOL, UNKNOWN_MEMBER_ID,
  FENCED_INSTANCE_ID, GROUP_MAX_SIZE_REACHED. The protocol name is then empty, or null from v7 on, as in Kafka.
* Workers do not read the metadata of members. Only the leader of the group does.
* v1 adds the rebalance timeout (v0 uses the session timeout), v2 throttle_time_ms, v5 group.instance.id (KIP-345), v6
  is flexible, v7 adds the protocol type, v8 a reason (KIP-800), v9 skip_assignment (KIP-814).
"""

import asyncio
from typing import Any
from uuid import uuid4

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.groups import remove_member, wait_for_group
from redbroker.engine.groups.errors import to_coordinator_error_code
from redbroker.engine.rules.classic_group import JoinGroup, JoinGroupResponse
from redbroker.security.permissions import Permission

API = api(
    key=11,
    name="JoinGroup",
    versions="0-9",
    flexible="6+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    delayable=True,
    request="""
        group_id               str
        session_timeout_ms     i32
        rebalance_timeout_ms   i32    1+  =-1
        member_id              str
        group_instance_id      str    5+  ?5+  =null
        protocol_type          str
        protocols              []
            name               str
            metadata           bytes
        reason                 str    8+  ?8+  =null
    """,
    response="""
        throttle_time_ms       i32    2+
        error_code             i16
        generation_id          i32    =-1
        protocol_type          str    7+  ?7+  =null
        protocol_name          str    0+  ?7+
        leader                 str
        skip_assignment        bool   9+
        member_id              str
        members                []
            member_id          str
            group_instance_id  str    5+  ?5+  =null
            metadata           bytes
    """,
)
Response = API.Response
Member = API.response.struct("members")

MEMBER_ID_REQUIRED_SINCE = 4
NULL_NAME_SINCE = 7
SKIP_ASSIGNMENT_SINCE = 9
NAME_CHARACTERS_MAX = 200
"""A member id contains at most this many characters of the client id or instance id."""


@API
async def join_group(request: Any, ctx: RequestContext) -> Any:
    """Add the member to its group, wait until the rebalance has all members, and return the new generation.

    Before v4, a new member learns its id only from this response. If its client disconnects or the worker drains during
    the wait, it cannot continue under that id, so the member is removed.
    """
    event = build_join_event(request, ctx)
    client_lacks_id = not request.member_id and ctx.version < MEMBER_ID_REQUIRED_SINCE and not event.instance_id
    member_id = request.member_id or event.new_member_id
    try:
        joining = ctx.engine.groups.handle(request.group_id, event)
        joined: JoinGroupResponse = await wait_for_group(joining, ctx, request.group_id, member_id)
    except (asyncio.CancelledError, KafkaError) as error:
        # A disconnect cancels the request. A worker that drains raises NOT_COORDINATOR.
        was_interrupted = not isinstance(error, KafkaError) or error.code == ErrorCode.NOT_COORDINATOR
        if client_lacks_id and was_interrupted:
            await remove_member(ctx, request.group_id, member_id)
        raise
    return Response(
        error_code=joined.error,
        generation_id=joined.generation,
        protocol_type=joined.protocol_type,
        protocol_name=adapt_protocol_name(joined.protocol, ctx.version),
        leader=joined.leader,
        skip_assignment=joined.skip_assignment,
        member_id=joined.member_id,
        members=[Member(*member) for member in joined.members],
    )


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(
        error_code=to_coordinator_error_code(error),
        protocol_name=adapt_protocol_name(None, version),
        member_id=request.member_id,
    )


def build_join_event(request: Any, ctx: RequestContext) -> JoinGroup:
    """Return the event for the group's state machine.

    The metadata of the protocols is copied, because it is a view of the request's buffer, and the event outlives that.
    """
    id_prefix = (request.group_instance_id or ctx.client_id or "member")[:NAME_CHARACTERS_MAX]
    return JoinGroup(
        member_id=request.member_id,
        new_member_id=f"{id_prefix}-{uuid4()}",
        instance_id=request.group_instance_id,
        client_id=ctx.client_id or "",
        client_host=ctx.session.host,
        session_timeout_ms=request.session_timeout_ms,
        rebalance_timeout_ms=request.rebalance_timeout_ms,
        protocol_type=request.protocol_type,
        protocols=tuple((protocol.name, bytes(protocol.metadata)) for protocol in request.protocols),
        known_id_required=ctx.version >= MEMBER_ID_REQUIRED_SINCE,
        skip_supported=ctx.version >= SKIP_ASSIGNMENT_SINCE,
    )


def adapt_protocol_name(name: str | None, version: int) -> str | None:
    """Return the name of the protocol, with "" instead of None before v7, which cannot encode null."""
    return name if name is not None or version >= NULL_NAME_SINCE else ""
