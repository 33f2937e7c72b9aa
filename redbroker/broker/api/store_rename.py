"""StoreRename: Stores that a group continues the work of another one. Kafka does not have this API.

It needs Read on both groups. The new group must have got the offsets of the old one before.
"""

from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.security.permissions import Permission

API = api(
    key=21_065,
    name="StoreRename",
    versions="0",
    flexible="0+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    request="""
        group_id          str
        new_group_id      str
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str  0+  ?0+ =null
    """,
)


@API
async def store_rename(request: Any, ctx: RequestContext) -> Any:
    """Store the new name of a group. Raises INVALID_REQUEST if the two groups have no offset in common."""
    ctx.require(Permission.READ_GROUP, request.new_group_id)
    await ctx.cluster.store_rename(request.group_id, request.new_group_id)
    return API.Response()
