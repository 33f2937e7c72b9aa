"""LeaveGroup: Removes members from a group, so that the others need not wait for a session timeout.

* A delayed JoinGroup or SyncGroup of the member ends with UNKNOWN_MEMBER_ID.
* v0-2 contain one member, and the response one error. v3 contains several members, each with its own error.
  An empty member id with a group.instance.id removes a static member (KIP-345). This also works for members of the
  consumer protocol.
* v1 adds throttle_time_ms, v4 is flexible, v5 adds a reason (KIP-800).
"""

from __future__ import annotations

import contextlib
from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.machines.classic_group import Leave, LeaveGroup, LeaveGroupResponse
from redbroker.security.permissions import Permission

API = api(
    key=13,
    name="LeaveGroup",
    versions="0-5",
    flexible="4+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    coordinator=True,
    request="""
        group_id               str
        member_id              str  0-2
        members                []   3+
            member_id          str  3+
            group_instance_id  str  3+  ?3+  =null
            reason             str  5+  ?5+  =null
    """,
    response="""
        throttle_time_ms       i32  1+
        error_code             i16
        members                []   3+
            member_id          str  3+
            group_instance_id  str  3+  ?3+  =null
            error_code         i16  3+
    """,
)
Response = API.Response
Member = API.response.struct("members")

MEMBERS_SINCE = 3
OWN = contextlib.nullcontext()
BY_ADMIN = "member was removed by an admin"
"""How the reason begins if not the member itself, but an admin client of Java sends the request."""


@API
async def leave_group(request: Any, ctx: RequestContext) -> Any:
    if ctx.version < MEMBERS_SINCE:
        leaving: tuple[Leave, ...] = (Leave(request.member_id),)
    else:
        leaving = tuple(Leave(each.member_id, each.group_instance_id) for each in request.members)
    removed = {
        index: each.group_instance_id or each.member_id
        for index, each in enumerate(request.members if ctx.version >= MEMBERS_SINCE else ())
        if not each.member_id or (each.reason or "").startswith(BY_ADMIN)
    }
    async with (
        ctx.trying("remove member", group=request.group_id, member=" ".join(removed.values())) if removed else OWN
    ):
        left: LeaveGroupResponse = await ctx.engine.groups.handle(request.group_id, LeaveGroup(leaving))
    if ctx.version < MEMBERS_SINCE:
        return Response(error_code=left.errors[0])
    for index, name in removed.items():
        if not left.errors[index]:
            await ctx.changed("remove member", group=request.group_id, member=name)
    members = [
        Member(member.member_id, member.instance_id, error) for member, error in zip(leaving, left.errors, strict=True)
    ]
    return Response(members=members)
