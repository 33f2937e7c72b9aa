"""DeleteTopics: Deletes topics and their records.

* Each topic has its own error. An unknown name is UNKNOWN_TOPIC_OR_PARTITION, an unknown id UNKNOWN_TOPIC_ID.
* A topic that occurs twice is INVALID_REQUEST, also if the request contains its name and its id. It is not deleted.
* Above the quota for topic changes, the error is THROTTLING_QUOTA_EXCEEDED, before v5 only a throttle time.
* v1 adds throttle_time_ms, v4 is flexible, v5 adds error_message, v6 topic ids (KIP-516).
* The request's timeout has no effect, because `storage_timeout_ms` limits each call to Redis.
"""

from collections.abc import Hashable
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import find_duplicates, get_existing_topic, refresh_topics
from redbroker.broker.requests.pacing import map_concurrently
from redbroker.engine.metadata.topic import Topic
from redbroker.security.permissions import Permission
from redbroker.wire.schema import NULL_UUID

API = api(
    key=20,
    name="DeleteTopics",
    versions="1-6",
    flexible="4+",
    resource_permissions=(Permission.DELETE_TOPIC,),
    request="""
        topics           []    6+
            name         str   6+  ?6+ =null
            topic_id     uuid  6+
        topic_names      []str 0-5
        timeout_ms       i32
    """,
    response="""
        throttle_time_ms i32   1+
        responses        []
            name         str   0+  ?6+
            topic_id     uuid  6+
            error_code   i16
            error_message str  5+  ?5+ =null
    """,
)
Response = API.Response
Result = API.response.struct("responses")
RequestedTopic = API.request.struct("topics")
QUOTA_ERROR_SINCE = 5
IDS_SINCE = 6


@API
async def delete_topics(request: Any, ctx: RequestContext) -> Any:
    """Delete the topics concurrently, and return the result of each."""
    await refresh_topics(ctx)
    requested_topics = list_requested_topics(request, ctx.version)
    duplicates = find_duplicates(identify_topic(topic, ctx) for topic in requested_topics)
    results = await map_concurrently(
        requested_topics, lambda topic: delete_topic(topic, duplicates, ctx), on_error=build_error_result
    )
    return Response(responses=results)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(responses=[build_error_result(topic, error) for topic in list_requested_topics(request, version)])


def list_requested_topics(request: Any, version: int) -> list[Any]:
    """Return the topics of a request as structs with a name and an id. Before v6, the request has only names."""
    if version >= IDS_SINCE:
        return list(request.topics)
    return [RequestedTopic(name=name) for name in request.topic_names]


def find_requested_topic(requested_topic: Any, ctx: RequestContext) -> Topic | None:
    """Return the cached topic with the requested name, or with the requested id if there is no name."""
    if requested_topic.name is None:
        return ctx.engine.topics.by_id(requested_topic.topic_id)
    return ctx.engine.topics.get(requested_topic.name)


def identify_topic(requested_topic: Any, ctx: RequestContext) -> object:
    """Return a key for finding duplicates. It is the same for the name and the id of an existing topic."""
    topic = find_requested_topic(requested_topic, ctx)
    return topic.id if topic else (requested_topic.name, requested_topic.topic_id)


async def delete_topic(requested_topic: Any, duplicates: set[Hashable], ctx: RequestContext) -> Any:
    """Delete a topic and return its result, or raise KafkaError. Its partitions count for the client's quota.

    `duplicates` are the keys from `identify_topic` that the request has more than once.
    """
    if requested_topic.name is None and requested_topic.topic_id == NULL_UUID:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "Neither topic name nor id were specified.")
    if requested_topic.name is not None and requested_topic.topic_id != NULL_UUID:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "You may not specify both topic name and topic id.")
    topic = find_requested_topic(requested_topic, ctx)
    name = topic.name if topic else requested_topic.name
    if name is not None:
        require_delete_permission(name, ctx, exists=topic is not None, by_id=requested_topic.name is None)
    if identify_topic(requested_topic, ctx) in duplicates:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The request contains this topic more than once.")
    if name is None:
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_ID)
    topic = get_existing_topic(ctx, name)
    ctx.broker.quotas.count_partition_changes(topic.partitions, ctx, rejects=ctx.version >= QUOTA_ERROR_SINCE)
    await ctx.cluster.delete_topic(topic.name)
    return Result(name=topic.name, topic_id=topic.id)


def require_delete_permission(name: str, ctx: RequestContext, *, exists: bool, by_id: bool) -> None:
    """Raise TOPIC_AUTHORIZATION_FAILED unless the client may delete the topic.

    If the topic does not exist, the permission to describe it is enough, because the client then only learns that it is
    missing. `by_id` means that the request has the id of the topic. The error then does not reveal its name.
    """
    if not exists and ctx.allows(Permission.DESCRIBE_TOPIC, name, quiet=True):
        return
    if ctx.allows(Permission.DELETE_CLUSTER, quiet=True):
        return
    if not by_id:
        ctx.require(Permission.DELETE_TOPIC, name)
    elif not ctx.allows(Permission.DELETE_TOPIC, name):
        raise KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED)  # without a message: the client may not know the name


def build_error_result(requested_topic: Any, error: KafkaError) -> Any:
    return Result(
        name=requested_topic.name,
        topic_id=requested_topic.topic_id,
        error_code=error.code,
        error_message=format_error_message(error),
    )
