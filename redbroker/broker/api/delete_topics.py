"""DeleteTopics: Deletes topics and their records.

* Each topic has its own error. An unknown name is UNKNOWN_TOPIC_OR_PARTITION, an unknown id UNKNOWN_TOPIC_ID.
* A topic that occurs twice is INVALID_REQUEST, also if the request contains its name and its id. It is not deleted.
* Above the quota for topic changes, the error is THROTTLING_QUOTA_EXCEEDED, before v5 only a throttle time.
* v1 adds throttle_time_ms, v4 is flexible, v5 adds error_message, v6 topic ids (KIP-516).
* The request's timeout has no effect, because `storage_timeout_ms` limits each call to Redis.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import existing_topic, for_each, refresh_topics, repeated, short_message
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
Wanted = API.request.struct("topics")
QUOTA_ERROR_SINCE = 5


@API
async def delete_topics(request: Any, ctx: RequestContext) -> Any:
    await refresh_topics(ctx)
    wanted = wanted_topics(request, ctx.version)
    duplicates = repeated(identity(topic, ctx) for topic in wanted)
    results = await for_each(wanted, lambda topic: delete_topic(topic, duplicates, ctx), rejected)
    return Response(responses=results)


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return Response(responses=[rejected(topic, error) for topic in wanted_topics(request, version)])


def wanted_topics(request: Any, version: int) -> list[Any]:
    """Return the topics of a request as v6 contains them."""
    return list(request.topics) if version >= 6 else [Wanted(name=name) for name in request.topic_names]


def identity(wanted: Any, ctx: RequestContext) -> object:
    """Return a value that is the same for the name and the id of a topic."""
    topic = ctx.engine.topics.get(wanted.name) if wanted.name is not None else ctx.engine.topics.by_id(wanted.topic_id)
    return topic.id if topic else (wanted.name, wanted.topic_id)


async def delete_topic(wanted: Any, duplicates: set[Hashable], ctx: RequestContext) -> Any:
    """Delete a topic, or raise KafkaError. `duplicates`: each `identity` that the request has more than once."""
    if wanted.name is None and wanted.topic_id == NULL_UUID:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "Neither topic name nor id were specified.")
    if wanted.name is not None and wanted.topic_id != NULL_UUID:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "You may not specify both topic name and topic id.")
    topics = ctx.engine.topics
    topic = topics.by_id(wanted.topic_id) if wanted.name is None else topics.get(wanted.name)
    name = topic.name if topic else wanted.name
    may_know = name is not None and topic is None and ctx.allows(Permission.DESCRIBE_TOPIC, name, quiet=True)
    if name is not None and not may_know and not ctx.allows(Permission.DELETE_CLUSTER, quiet=True):
        if wanted.name is not None:
            ctx.require(Permission.DELETE_TOPIC, name)
        elif not ctx.allows(Permission.DELETE_TOPIC, name):
            raise KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED)  # the client may not know the name
    if identity(wanted, ctx) in duplicates:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The request contains this topic more than once.")
    if name is None:
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_ID)
    topic = existing_topic(ctx, name)
    ctx.broker.quotas.change_partitions(topic.partitions, ctx, rejects=ctx.version >= QUOTA_ERROR_SINCE)
    await ctx.cluster.delete_topic(topic.name)
    return Result(name=topic.name, topic_id=topic.id)


def rejected(wanted: Any, error: KafkaError) -> Any:
    return Result(name=wanted.name, topic_id=wanted.topic_id, error_code=error.code, error_message=short_message(error))
