"""RequestKeys: Asks a group to give up waiting records, or to try them now. Kafka does not have this API.

It needs Read on the group and on the topics, like commits that pass the records. A repeated request changes nothing.
"""

from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.engine.reports.key_requests import KeyRequest
from redbroker.security.permissions import Permission

API = api(
    key=21_074,
    name="RequestKeys",
    versions="0",
    flexible="0+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    request="""
        group_id          str
        request_id        str
        action            str
        members           []str
        topics            []str
        until_ms          i64
        positions         []str
        cause             str
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str  0+  ?0+ =null
    """,
)


@API
async def request_keys(request: Any, ctx: RequestContext) -> Any:
    """Store an operator's request that members give up the records that wait after a failure, or try them now.

    The members read it later, and act only in the topics that it names. So the client must be allowed to read those.
    """
    for topic in request.topics:
        ctx.require(Permission.READ_TOPIC, topic)
    key_request = KeyRequest(
        id=request.request_id,
        action=request.action,
        members=list(request.members),
        topics=list(request.topics),
        until_ms=request.until_ms,
        positions=list(request.positions),
        cause=request.cause,
    )
    await ctx.cluster.request_keys(request.group_id, key_request)
    return API.Response()
