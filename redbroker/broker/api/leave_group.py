"""LeaveGroup: Removes members from a group, so that the others need not wait for a session timeout.

* A delayed JoinGroup or SyncGroup of the member ends with UNKNOWN_MEMBER_ID.
* v0-2 contain one member, and the response one error. v3 contains several members, each with its own error.
  An empty member id with a group.instance.id removes a static member (KIP-345). This also works for members of the
  consumer protocol.
* v1 adds throttle_time_ms, v4 is flexible, v5 adds a reason (KIP-800).
"""

from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.engine.rules.classic_group import Leave, LeaveGroup, LeaveGroupResponse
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
BY_ADMIN = "member was removed by an admin"
"""How the reason begins if not the member itself, but an admin client of Java sends the request."""


@API
async def leave_group(request: Any, ctx: RequestContext) -> Any:
    """Remove the members from the group, and return the error of each. Removals by an admin go to the audit log."""
    group_id = request.group_id
    if ctx.version < MEMBERS_SINCE:
        only_leave = Leave(request.member_id)  # these versions name a single member
        outcome: LeaveGroupResponse = await ctx.engine.groups.handle(group_id, LeaveGroup((only_leave,)))
        return Response(error_code=outcome.errors[0])

    leaves = tuple(Leave(member.member_id, member.group_instance_id) for member in request.members)
    admin_removals = {}  # the name of the member, by its index in the request
    for index, member in enumerate(request.members):
        if is_removed_by_admin(member):
            admin_removals[index] = member.group_instance_id or member.member_id
    audit_failure: AbstractAsyncContextManager[None] = nullcontext()
    if admin_removals:
        audit_failure = ctx.audit_failure("remove member", group=group_id, member=" ".join(admin_removals.values()))
    async with audit_failure:
        outcome = await ctx.engine.groups.handle(group_id, LeaveGroup(leaves))
    for index, name in admin_removals.items():
        if not outcome.errors[index]:
            await ctx.audit_change("remove member", group=group_id, member=name)
    members = [
        Member(leave.member_id, leave.instance_id, error) for leave, error in zip(leaves, outcome.errors, strict=True)
    ]
    return Response(members=members)


def is_removed_by_admin(member: Any) -> bool:
    """Return True if an admin client removes this member, and False if the member leaves by itself.

    An entry is from an admin if it has no member id, or if it has the reason that Java's admin client sends.
    """
    reason = member.reason or ""
    return not member.member_id or reason.startswith(BY_ADMIN)
