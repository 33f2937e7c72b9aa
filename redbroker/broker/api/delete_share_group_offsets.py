"""DeleteShareGroupOffsets: Lets a share group forget how far it has read topics (KIP-932).

* The group must have no members: NON_EMPTY_GROUP. Members that read such a topic later begin as a new group does.
* Topics that do not exist, or that the group has not read, are UNKNOWN_TOPIC_OR_PARTITION.
* An unknown group, or one of another type, is GROUP_ID_NOT_FOUND.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import short_message
from redbroker.broker.requests.topic_lookup import find_topics
from redbroker.engine.groups.errors import check_group_id, coordinator_error
from redbroker.engine.metadata.topic import Topic
from redbroker.security.permissions import Permission

API = api(
    key=92,
    name="DeleteShareGroupOffsets",
    versions="0",
    flexible="0+",
    request_permission=Permission.DELETE_GROUP,
    resource_field="group_id",
    resource_permissions=(Permission.READ_TOPIC,),
    coordinator=True,
    request="""
        group_id           str   0+
        topics             []    0+
            topic_name     str   0+
    """,
    response="""
        throttle_time_ms   i32   0+
        error_code         i16   0+
        error_message      str   0+  ?0+  =null
        responses          []    0+
            topic_name     str   0+
            topic_id       uuid  0+
            error_code     i16   0+
            error_message  str   0+  ?0+  =null
    """,
)

Response = API.Response
TopicResult = API.response.struct("responses")
NOTHING = KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "The group has no offsets in this topic.")


@API
async def delete_share_group_offsets(request: Any, ctx: RequestContext) -> Any:
    check_group_id(request.group_id)
    names = list(dict.fromkeys(each.topic_name for each in request.topics))
    topics = await find_topics(ctx, Permission.READ_TOPIC, names)
    known = [topic for topic in topics if not isinstance(topic, ErrorCode)]
    async with ctx.trying("delete offsets", group=request.group_id, topics=" ".join(topic.name for topic in known)):
        read = await ctx.engine.share_offsets.forget(request.group_id, known) if known else ()
    if read:
        await ctx.changed("delete offsets", group=request.group_id, topics=" ".join(topic.name for topic in read))
    return Response(responses=[result(name, topic, read) for name, topic in zip(names, topics, strict=True)])


def result(name: str, topic: Topic | ErrorCode, read: Collection[Topic]) -> Any:
    if not isinstance(topic, ErrorCode) and topic in read:
        return TopicResult(name, topic.id)
    error = KafkaError(topic) if isinstance(topic, ErrorCode) else NOTHING
    return TopicResult(name, error_code=coordinator_error(error), error_message=short_message(error))
