"""CreateTopics: Creates topics with partitions and configs.

* Each topic has its own error and message. A name that occurs twice is INVALID_REQUEST, an existing topic
  TOPIC_ALREADY_EXISTS. With validate_only, the worker only checks the request.
* Partitions: -1 means `num.partitions`. Other numbers below 1 are INVALID_PARTITIONS.
* Replication factor: -1 is valid, and 1 up to the largest of 3, the copies that Redis keeps and the live workers.
  Others are INVALID_REPLICATION_FACTOR. The factor has no effect on Redis, and the response contains the real number
  of copies (docs/internals/decisions/0003-replication-factor.md).
* A manual assignment must be valid in Kafka: live nodes, partitions 0 to n-1, and -1 for both numbers. It only sets
  the number of partitions, because every worker serves every partition.
* Above the quota for topic changes, the error is THROTTLING_QUOTA_EXCEEDED, before v6 only a throttle time.
* v5 is flexible and adds configs, partitions and copies to the response, v7 the topic id. The request's timeout has
  no effect, because `storage_timeout_ms` limits each call to Redis.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import INTERNAL_TOPICS, find_duplicates, refresh_topics, warn_of_internal_topic
from redbroker.broker.requests.config_resources import describe_topic_configs
from redbroker.broker.requests.pacing import map_concurrently
from redbroker.broker.requests.replica_assignments import build_assignment_error, check_assignments
from redbroker.engine.metadata.topic import Topic
from redbroker.security.permissions import Permission

API = api(
    key=19,
    name="CreateTopics",
    versions="2-7",
    flexible="5+",
    resource_permissions=(Permission.CREATE_TOPIC, Permission.DESCRIBE_CONFIGS_TOPIC),
    request="""
        topics           []
            name         str
            num_partitions i32
            replication_factor i16
            assignments  []
                partition_index i32
                broker_ids []i32
            configs      []
                name     str
                value    str   0+  ?0+
        timeout_ms       i32   0+  =60000
        validate_only    bool  1+
    """,
    response="""
        throttle_time_ms i32   2+
        topics           []
            name         str
            topic_id     uuid  7+
            error_code   i16
            error_message str  1+  ?0+
            topic_config_error_code i16 5+ #0
            num_partitions i32 5+  =-1
            replication_factor i16 5+ =-1
            configs      []    5+  ?5+
                name     str   5+
                value    str   5+  ?5+
                read_only bool 5+
                config_source i8 5+ =-1
                is_sensitive bool 5+
    """,
)
Response = API.Response
Result = API.response.struct("topics")
ResultConfig = API.response.struct("topics.configs")
USE_DEFAULT = -1
QUOTA_ERROR_SINCE = 6
USUAL_REPLICATION_FACTOR = 3
"""The replication factor that tools and tutorials use. It is always valid."""


@API
async def create_topics(request: Any, ctx: RequestContext) -> Any:
    """Create the topics concurrently, and return one result for each distinct name."""
    await refresh_topics(ctx)
    duplicate_names = find_duplicates(topic.name for topic in request.topics)
    rejects_over_quota = ctx.version >= QUOTA_ERROR_SINCE

    async def create_and_describe(requested_topic: Any) -> Any:
        if requested_topic.name in duplicate_names:
            raise KafkaError(ErrorCode.INVALID_REQUEST, "Duplicate topic name.")
        topic = await create_topic(
            requested_topic, ctx, validate_only=request.validate_only, rejects_over_quota=rejects_over_quota
        )
        return build_success_result(topic, ctx)

    distinct_topics = list({topic.name: topic for topic in request.topics}.values())
    results = await map_concurrently(distinct_topics, create_and_describe, on_error=build_error_result)
    return Response(topics=results)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(topics=[build_error_result(topic, error) for topic in request.topics])


async def create_topic(
    requested_topic: Any, ctx: RequestContext, *, validate_only: bool, rejects_over_quota: bool
) -> Topic:
    """Create and return a topic, or raise KafkaError. With `validate_only`, nothing is stored.

    Its partitions count for the client's quota. With `rejects_over_quota`, an exceeded quota is an error, and not only
    a delay.
    """
    # Either permission is enough: Create on the cluster, or Create on this topic.
    if not ctx.allows(Permission.CREATE_CLUSTER, quiet=True):
        ctx.require(Permission.CREATE_TOPIC, requested_topic.name)
    if ctx.engine.topics.get(requested_topic.name):
        raise KafkaError(ErrorCode.TOPIC_ALREADY_EXISTS, f"Topic '{requested_topic.name}' already exists.")
    if requested_topic.name in INTERNAL_TOPICS:
        warn_of_internal_topic(requested_topic.name, "asks to create it", ctx)
    configs = {entry.name: entry.value for entry in requested_topic.configs}
    if null_names := [name for name, value in configs.items() if value is None]:
        message = f"Null value not supported for topic configs: {null_names[0][:249]}"
        raise KafkaError(ErrorCode.INVALID_CONFIG, message)
    partitions: int | None  # None means the default
    if requested_topic.assignments:
        partitions = count_assigned_partitions(requested_topic, ctx)
    else:
        partitions = check_requested_counts(requested_topic, ctx)
    effective_partitions = partitions or ctx.engine.settings.num_partitions
    ctx.broker.quotas.count_partition_changes(effective_partitions, ctx, rejects=rejects_over_quota)
    return await ctx.cluster.create_topic(requested_topic.name, partitions, configs, validate_only=validate_only)


def count_assigned_partitions(requested_topic: Any, ctx: RequestContext) -> int:
    """Return the number of partitions in a manual assignment. Raise KafkaError if Kafka would reject it."""
    if requested_topic.replication_factor != USE_DEFAULT or requested_topic.num_partitions != USE_DEFAULT:
        raise KafkaError(
            ErrorCode.INVALID_REQUEST,
            "With a manual partition assignment, the replication factor and the number of partitions must be -1.",
        )
    indexes = {assignment.partition_index for assignment in requested_topic.assignments}
    if indexes != set(range(len(requested_topic.assignments))):
        raise build_assignment_error("The assigned partitions must be 0, 1, 2 and so on, each of them once.")
    check_assignments([assignment.broker_ids for assignment in requested_topic.assignments], ctx.engine.workers)
    return len(requested_topic.assignments)


def check_requested_counts(requested_topic: Any, ctx: RequestContext) -> int | None:
    """Return the requested number of partitions, or None for the default.

    Raise KafkaError if this number or the replication factor is invalid.
    """
    factor = requested_topic.replication_factor
    if factor < USE_DEFAULT or factor == 0:
        raise KafkaError(
            ErrorCode.INVALID_REPLICATION_FACTOR,
            "Replication factor must be larger than 0, or -1 to use the default value.",
        )
    if requested_topic.num_partitions < USE_DEFAULT or requested_topic.num_partitions == 0:
        raise KafkaError(ErrorCode.INVALID_PARTITIONS, "Number of partitions was set to an invalid non-positive value.")
    copies = ctx.engine.durability.replication_factor
    factor_max = max(USUAL_REPLICATION_FACTOR, copies, len(ctx.engine.workers.live()))
    if factor > factor_max:
        raise KafkaError(
            ErrorCode.INVALID_REPLICATION_FACTOR,
            f"Replication factor {factor} is not possible. Redis keeps {copies} copies. Use {factor_max} or less.",
        )
    return None if requested_topic.num_partitions == USE_DEFAULT else int(requested_topic.num_partitions)


def build_success_result(topic: Topic, ctx: RequestContext) -> Any:
    """Return the result of a created topic. It has counts and configs only if the client may describe its configs."""
    result = Result(name=topic.name, topic_id=topic.id, error_message=None)
    if not ctx.allows(Permission.DESCRIBE_CONFIGS_TOPIC, topic.name, quiet=True):
        result.topic_config_error_code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
        return result
    result.num_partitions = topic.partitions
    result.replication_factor = ctx.engine.durability.replication_factor
    result.configs = [
        ResultConfig(name=config.name, value=config.value, read_only=config.read_only, config_source=config.source)
        for config in describe_topic_configs(topic.configs, ctx)
    ]
    return result


def build_error_result(requested_topic: Any, error: KafkaError) -> Any:
    return Result(name=requested_topic.name, error_code=error.code, error_message=format_error_message(error))
