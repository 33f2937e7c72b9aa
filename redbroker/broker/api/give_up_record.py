"""GiveUpRecord: Ends the retries of the record for which a key of a group waits. Kafka does not have this API.

It needs Read on the group and on the topic, like a commit that passes the record. Only commands of 0.12.0 send it.
"""

from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.security.permissions import Permission

API = api(
    key=21_071,
    name="GiveUpRecord",
    versions="0",
    flexible="0+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    request="""
        group_id          str
        topic             str
        partition         i32
        offset            i64
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str  0+  ?0+ =null
    """,
)


@API
async def give_up_record(request: Any, ctx: RequestContext) -> Any:
    """Store the request for the member that has the record. Raises INVALID_REQUEST if no key waits for it."""
    ctx.require(Permission.READ_TOPIC, request.topic)
    await ctx.cluster.give_up_record(request.group_id, request.topic, request.partition, request.offset)
    return API.Response()
