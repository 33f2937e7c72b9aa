"""What several group APIs need: checks of groups, and delayed requests."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Sequence
from typing import TypeVar

import anyio

from redbroker.broker.authorizer import Right
from redbroker.broker.request_context import Draining, RequestContext
from redbroker.broker.requests.admin import in_turns
from redbroker.engine.cluster.features import common_levels
from redbroker.engine.groups.errors import check_group_id
from redbroker.errors import ErrorCode, KafkaError
from redbroker.machines.classic_group import Leave, LeaveGroup

REMOVE_TIMEOUT_S = 5.0

T = TypeVar("T")


async def rejected_groups(ctx: RequestContext, right: Right, group_ids: Sequence[str]) -> dict[str, KafkaError]:
    """Return the groups that the client may not use, or that cannot exist, with the error of each."""
    rejected = {}
    async for group_id in in_turns(group_ids):
        try:
            ctx.require(right, group_id)
            check_group_id(group_id)
        except KafkaError as error:
            rejected[group_id] = error
    return rejected


def require_share_groups(ctx: RequestContext) -> None:
    """Raise UNSUPPORTED_VERSION if a worker of an older version is live. It could not read the stored group."""
    levels = common_levels(worker.features for worker in ctx.engine.workers.live())
    if not dict(levels)["share.version"]:
        message = "A worker of an older version does not support share groups. Upgrade all workers first."
        raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, message)


async def delayed(wait: Awaitable[T], ctx: RequestContext, group_id: str, member_id: str) -> T:
    """Return the result of a member's delayed request. If the worker drains, raise NOT_COORDINATOR.

    After this error, all clients look for the new coordinator and continue as the same member. A member that has lost
    its right during the wait leaves the group, so that the others get its partitions at once.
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
    """Remove a member whose client cannot leave the group itself. If this fails, its session times out."""
    with anyio.move_on_after(REMOVE_TIMEOUT_S, shield=True), contextlib.suppress(KafkaError):
        await ctx.engine.groups.step(group_id, LeaveGroup((Leave(member_id),)))
