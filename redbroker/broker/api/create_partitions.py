"""CreatePartitions: Adds partitions to topics.

* Each topic has its own error. The same or a lower number of partitions is INVALID_PARTITIONS, an unknown topic
  UNKNOWN_TOPIC_OR_PARTITION, a topic that occurs twice INVALID_REQUEST.
* With validate_only, the worker only checks the request.
* Assignments must contain live workers. They have no effect, because every worker serves every partition.
* Above the quota for topic changes, the error is THROTTLING_QUOTA_EXCEEDED, before v3 only a throttle time.
* v2 is flexible. v1 and v3 have the same fields as the versions before them.
"""

from __future__ import annotations

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import (
    check_assignments,
    existing_topic,
    for_each,
    invalid_assignment,
    refresh_topics,
    repeated,
    short_message,
)
from redbroker.security.permissions import Permission

API = api(
    key=37,
    name="CreatePartitions",
    versions="0-3",
    flexible="2+",
    resource_permissions=(Permission.ALTER_TOPIC,),
    request="""
        topics           []
            name         str
            count        i32
            assignments  []    0+  ?0+
                broker_ids []i32
        timeout_ms       i32
        validate_only    bool
    """,
    response="""
        throttle_time_ms i32
        results          []
            name         str
            error_code   i16
            error_message str  0+  ?0+ =null
    """,
)
Response = API.Response
Result = API.response.struct("results")
QUOTA_ERROR_SINCE = 3


@API
async def create_partitions(request: Any, ctx: RequestContext) -> Any:
    await refresh_topics(ctx)
    duplicates = repeated(topic.name for topic in request.topics)

    async def create(wanted: Any) -> Any:
        if wanted.name in duplicates:
            raise KafkaError(ErrorCode.INVALID_REQUEST, "Duplicate topic name.")
        await add_partitions(wanted, request.validate_only, ctx)
        return Result(name=wanted.name)

    distinct = list({topic.name: topic for topic in request.topics}.values())
    return Response(results=await for_each(distinct, create, rejected))


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return Response(results=[rejected(topic, error) for topic in request.topics])


def rejected(wanted: Any, error: KafkaError) -> Any:
    return Result(name=wanted.name, error_code=error.code, error_message=short_message(error))


async def add_partitions(wanted: Any, validate_only: bool, ctx: RequestContext) -> None:
    """Add partitions until the topic has `wanted.count` of them, or raise KafkaError."""
    ctx.require(Permission.ALTER_TOPIC, wanted.name)
    topic = existing_topic(ctx, wanted.name)
    added = wanted.count - topic.partitions
    if added == 0:
        raise KafkaError(ErrorCode.INVALID_PARTITIONS, f"Topic already has {topic.partitions} partition(s).")
    if added < 0:
        raise KafkaError(
            ErrorCode.INVALID_PARTITIONS,
            f"The topic {topic.name} currently has {topic.partitions} partition(s);"
            f" {wanted.count} would not be an increase.",
        )
    if wanted.assignments is not None:
        if len(wanted.assignments) != added:
            raise invalid_assignment(
                f"The request adds {added} partition(s), but it contains {len(wanted.assignments)} assignment(s)."
            )
        check_assignments([assignment.broker_ids for assignment in wanted.assignments], ctx.engine.workers)
    ctx.broker.quotas.change_partitions(added, ctx, rejects=ctx.version >= QUOTA_ERROR_SINCE)
    await ctx.cluster.add_partitions(topic.name, wanted.count, validate_only=validate_only)
