"""CreatePartitions: Adds partitions to topics.

* Each topic has its own error. The same or a lower number of partitions is INVALID_PARTITIONS, an unknown topic
  UNKNOWN_TOPIC_OR_PARTITION, a topic that occurs twice INVALID_REQUEST.
* With validate_only, the worker only checks the request.
* Assignments must contain live workers. They have no effect, because every worker serves every partition.
* Above the quota for topic changes, the error is THROTTLING_QUOTA_EXCEEDED, before v3 only a throttle time.
* v2 is flexible. v1 and v3 have the same fields as the versions before them.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import find_duplicates, get_existing_topic, refresh_topics
from redbroker.broker.requests.pacing import map_concurrently
from redbroker.broker.requests.replica_assignments import build_assignment_error, check_assignments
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
    """Add partitions to the topics concurrently, and return one result for each distinct name."""
    await refresh_topics(ctx)
    duplicate_names = find_duplicates(topic.name for topic in request.topics)

    async def grow_topic(requested_topic: Any) -> Any:
        if requested_topic.name in duplicate_names:
            raise KafkaError(ErrorCode.INVALID_REQUEST, "Duplicate topic name.")
        await add_partitions(requested_topic, request.validate_only, ctx)
        return Result(name=requested_topic.name)

    distinct_topics = list({topic.name: topic for topic in request.topics}.values())
    results = await map_concurrently(distinct_topics, grow_topic, on_error=build_error_result)
    return Response(results=results)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(results=[build_error_result(topic, error) for topic in request.topics])


def build_error_result(requested_topic: Any, error: KafkaError) -> Any:
    return Result(name=requested_topic.name, error_code=error.code, error_message=format_error_message(error))


async def add_partitions(requested_topic: Any, validate_only: bool, ctx: RequestContext) -> None:
    """Add partitions until the topic has the requested count, or raise KafkaError.

    The new partitions count for the client's quota of partition changes. With `validate_only`, the topic does not
    change.
    """
    ctx.require(Permission.ALTER_TOPIC, requested_topic.name)
    topic = get_existing_topic(ctx, requested_topic.name)
    added_count = requested_topic.count - topic.partitions
    if added_count == 0:
        raise KafkaError(ErrorCode.INVALID_PARTITIONS, f"Topic already has {topic.partitions} partition(s).")
    if added_count < 0:
        raise KafkaError(
            ErrorCode.INVALID_PARTITIONS,
            f"The topic {topic.name} currently has {topic.partitions} partition(s);"
            f" {requested_topic.count} would not be an increase.",
        )
    if requested_topic.assignments is not None:
        if len(requested_topic.assignments) != added_count:
            raise build_assignment_error(
                f"The request adds {added_count} partition(s),"
                f" but it contains {len(requested_topic.assignments)} assignment(s)."
            )
        check_assignments([assignment.broker_ids for assignment in requested_topic.assignments], ctx.engine.workers)
    ctx.broker.quotas.count_partition_changes(added_count, ctx, rejects=ctx.version >= QUOTA_ERROR_SINCE)
    await ctx.cluster.add_partitions(topic.name, requested_topic.count, validate_only=validate_only)
