"""DeleteShareGroupOffsets: Lets a share group forget how far it has read topics (KIP-932).

* The group must have no members: NON_EMPTY_GROUP. Members that read such a topic later begin as a new group does.
* Topics that do not exist, or that the group has not read, are UNKNOWN_TOPIC_OR_PARTITION.
* An unknown group, or one of another type, is GROUP_ID_NOT_FOUND.
"""

from collections.abc import Collection
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import check_group_id
from redbroker.broker.api import api
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import find_topics
from redbroker.engine.groups.errors import to_coordinator_error_code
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
NO_OFFSETS = KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "The group has no offsets in this topic.")


@API
async def delete_share_group_offsets(request: Any, ctx: RequestContext) -> Any:
    """Delete the offsets of a share group in the requested topics, log that, and return the result of each topic."""
    check_group_id(request.group_id)
    names = list(dict.fromkeys(topic.topic_name for topic in request.topics))
    topics = await find_topics(ctx, Permission.READ_TOPIC, names)
    existing_topics = [topic for topic in topics if not isinstance(topic, ErrorCode)]
    existing_names = " ".join(topic.name for topic in existing_topics)
    cleared_topics: Collection[Topic] = ()  # those in which the group had offsets
    async with ctx.audit_failure("delete offsets", group=request.group_id, topics=existing_names):
        if existing_topics:
            cleared_topics = await ctx.engine.share_offsets.forget(request.group_id, existing_topics)
    if cleared_topics:
        cleared_names = " ".join(topic.name for topic in cleared_topics)
        await ctx.audit_change("delete offsets", group=request.group_id, topics=cleared_names)
    results = [build_result(name, topic, cleared_topics) for name, topic in zip(names, topics, strict=True)]
    return Response(responses=results)


def build_result(name: str, topic: Topic | ErrorCode, cleared_topics: Collection[Topic]) -> Any:
    """Return the result of one topic. It is a success only if the group had offsets in it, which are now deleted."""
    if not isinstance(topic, ErrorCode) and topic in cleared_topics:
        return TopicResult(name, topic.id)
    error = KafkaError(topic) if isinstance(topic, ErrorCode) else NO_OFFSETS
    return TopicResult(name, error_code=to_coordinator_error_code(error), error_message=format_error_message(error))
