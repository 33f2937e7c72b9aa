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

from __future__ import annotations

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import (
    check_assignments,
    for_each,
    invalid_assignment,
    refresh_topics,
    refuse_internal,
    repeated,
    short_message,
)
from redbroker.broker.requests.config_resources import topic_configs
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
DEFAULT = -1
QUOTA_ERROR_SINCE = 6
USUAL_REPLICATION_FACTOR = 3
"""The replication factor that tools and tutorials use. It is always valid."""


@API
async def create_topics(request: Any, ctx: RequestContext) -> Any:
    await refresh_topics(ctx)
    duplicates = repeated(topic.name for topic in request.topics)
    rejects = ctx.version >= QUOTA_ERROR_SINCE

    async def create(wanted: Any) -> Any:
        if wanted.name in duplicates:
            raise KafkaError(ErrorCode.INVALID_REQUEST, "Duplicate topic name.")
        return created(await create_topic(wanted, request.validate_only, ctx, rejects=rejects), ctx)

    distinct = list({topic.name: topic for topic in request.topics}.values())
    return Response(topics=await for_each(distinct, create, rejected))


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return Response(topics=[rejected(topic, error) for topic in request.topics])


async def create_topic(wanted: Any, validate_only: bool, ctx: RequestContext, *, rejects: bool) -> Topic:
    """Create a topic, or raise KafkaError. `rejects`: an exceeded quota is an error, and not only a delay."""
    if not ctx.allows(Permission.CREATE_CLUSTER, quiet=True):
        ctx.require(Permission.CREATE_TOPIC, wanted.name)
    if ctx.engine.topics.get(wanted.name):
        raise KafkaError(ErrorCode.TOPIC_ALREADY_EXISTS, f"Topic '{wanted.name}' already exists.")
    refuse_internal(wanted.name, ErrorCode.INVALID_TOPIC_EXCEPTION, ctx)
    configs = {entry.name: entry.value for entry in wanted.configs}
    if unset := [name for name, value in configs.items() if value is None]:
        raise KafkaError(ErrorCode.INVALID_CONFIG, f"Null value not supported for topic configs: {unset[0][:249]}")
    partitions = assigned_partitions(wanted, ctx) if wanted.assignments else requested_partitions(wanted, ctx)
    count = partitions or ctx.engine.settings.num_partitions
    ctx.broker.quotas.change_partitions(count, ctx, rejects=rejects)
    return await ctx.cluster.create_topic(wanted.name, partitions, configs, validate_only=validate_only)


def assigned_partitions(wanted: Any, ctx: RequestContext) -> int:
    """Return the number of partitions in a manual assignment."""
    if wanted.replication_factor != DEFAULT or wanted.num_partitions != DEFAULT:
        raise KafkaError(
            ErrorCode.INVALID_REQUEST,
            "With a manual partition assignment, the replication factor and the number of partitions must be -1.",
        )
    if {each.partition_index for each in wanted.assignments} != set(range(len(wanted.assignments))):
        raise invalid_assignment("The assigned partitions must be 0, 1, 2 and so on, each of them once.")
    check_assignments([each.broker_ids for each in wanted.assignments], ctx.engine.workers)
    return len(wanted.assignments)


def requested_partitions(wanted: Any, ctx: RequestContext) -> int | None:
    """Return the requested number of partitions. None means the default."""
    factor = wanted.replication_factor
    if factor < DEFAULT or factor == 0:
        raise KafkaError(
            ErrorCode.INVALID_REPLICATION_FACTOR,
            "Replication factor must be larger than 0, or -1 to use the default value.",
        )
    if wanted.num_partitions < DEFAULT or wanted.num_partitions == 0:
        raise KafkaError(ErrorCode.INVALID_PARTITIONS, "Number of partitions was set to an invalid non-positive value.")
    copies = ctx.engine.durability.replication_factor
    factor_max = max(USUAL_REPLICATION_FACTOR, copies, len(ctx.engine.workers.live()))
    if factor > factor_max:
        raise KafkaError(
            ErrorCode.INVALID_REPLICATION_FACTOR,
            f"Replication factor {factor} is not possible. Redis keeps {copies} copies. Use {factor_max} or less.",
        )
    return None if wanted.num_partitions == DEFAULT else int(wanted.num_partitions)


def created(topic: Topic, ctx: RequestContext) -> Any:
    result = Result(name=topic.name, topic_id=topic.id, error_message=None)
    if not ctx.allows(Permission.DESCRIBE_CONFIGS_TOPIC, topic.name, quiet=True):
        result.topic_config_error_code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
        return result
    result.num_partitions = topic.partitions
    result.replication_factor = ctx.engine.durability.replication_factor
    result.configs = [
        ResultConfig(name=each.name, value=each.value, read_only=each.read_only, config_source=each.source)
        for each in topic_configs(topic.configs, ctx)
    ]
    return result


def rejected(wanted: Any, error: KafkaError) -> Any:
    return Result(name=wanted.name, error_code=error.code, error_message=short_message(error))
