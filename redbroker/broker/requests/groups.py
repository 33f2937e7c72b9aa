"""What several group APIs need: checks of groups, and delayed requests."""

import contextlib
from collections.abc import Awaitable, Sequence
from typing import Any

import anyio

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import check_group_id
from redbroker.broker.request_context import Draining, RequestContext
from redbroker.broker.requests.pacing import iterate_in_turns
from redbroker.engine.rules.classic_group import Leave, LeaveGroup
from redbroker.engine.rules.member_label import MemberLabel, build_label
from redbroker.engine.rules.reconciliation import LEAVE_STATIC
from redbroker.security.permissions import Permission

REMOVE_TIMEOUT_S = 5.0
NAME_CHARACTERS_MAX = 4_096
"""The longest member id, instance id and rack id. Redis stores them with the group."""


async def find_rejected_groups(
    ctx: RequestContext, permission: Permission, group_ids: Sequence[str]
) -> dict[str, KafkaError]:
    """Return the groups that the client may not use, or that cannot exist, with the error of each."""
    errors = {}
    async for group_id in iterate_in_turns(group_ids):
        try:
            ctx.require(permission, group_id)
            check_group_id(group_id)
        except KafkaError as error:
            errors[group_id] = error
    return errors


def parse_label(request: Any) -> MemberLabel | None:
    """Return the label in the heartbeat of a consumer or share group, or None if it has none."""
    label = request.label
    if label is None:
        return None
    return build_label(label.service, label.host, label.pid, label.handler)


def find_id_problem(request: Any) -> str | None:
    """Return an error message if an id or the epoch in the heartbeat of a consumer or streams group is invalid."""
    ids = (request.member_id, request.instance_id, request.rack_id)
    try:
        check_group_id(request.group_id)
    except KafkaError as error:
        return error.message
    if request.instance_id == "" or request.rack_id == "":
        return "An instance id or a rack id must be null or not empty."
    sent_ids = [identifier for identifier in ids if identifier is not None]
    if any(len(identifier) > NAME_CHARACTERS_MAX or "\0" in identifier for identifier in sent_ids):
        return f"Member, instance and rack ids must have at most {NAME_CHARACTERS_MAX} characters, and no NUL."
    if request.member_epoch == LEAVE_STATIC and request.instance_id is None:
        return "Only static members can leave temporarily."
    if request.member_epoch < LEAVE_STATIC:
        return f"{request.member_epoch} is not a member epoch."
    return None


async def wait_for_group[T](wait: Awaitable[T], ctx: RequestContext, group_id: str, member_id: str) -> T:
    """Await `wait`, the result of a member's JoinGroup or SyncGroup, and return it.

    If the worker drains meanwhile, raise NOT_COORDINATOR. All clients then look for the new coordinator, and continue
    as the same member. If the member has lost its permission during the wait, remove it from the group, so that the
    other members get its partitions at once.
    """
    try:
        return await ctx.delay(wait)
    except Draining:
        message = "This worker is stopping. Another worker continues with the group."
        raise KafkaError(ErrorCode.NOT_COORDINATOR, message) from None
    except KafkaError as error:
        if error.code == ErrorCode.GROUP_AUTHORIZATION_FAILED:
            await remove_member(ctx, group_id, member_id)
        raise


async def remove_member(ctx: RequestContext, group_id: str, member_id: str) -> None:
    """Remove a member whose client cannot leave the group itself.

    This also runs in a task that is being cancelled. Errors are ignored, because the member's session then times out.
    """
    with anyio.move_on_after(REMOVE_TIMEOUT_S, shield=True), contextlib.suppress(KafkaError):
        await ctx.engine.groups.step(group_id, LeaveGroup((Leave(member_id),)))
