"""DescribeShareGroupOffsets: Returns how far share groups have read (KIP-932).

* `start_offset` is the first record that the group has not finished. v1 adds the lag: the number of records up to the
  high watermark that it has not finished.
* Both are -1 if the group has not read the partition. This is no error, also for an unknown topic or group.
* Null topics mean all that the group has read, without those that the client may not describe.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.broker.api import api
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.pacing import map_concurrently
from redbroker.broker.requests.topic_lookup import UNKNOWN_TOPIC_ERRORS, find_topics
from redbroker.engine.groups.errors import to_coordinator_error_code
from redbroker.engine.groups.lag import Lag
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.share_group import ShareGroup
from redbroker.security.permissions import Permission
from redbroker.wire.primitives import NULL_UUID

API = api(
    key=90,
    name="DescribeShareGroupOffsets",
    versions="0-1",
    flexible="0+",
    resource_permissions=(Permission.DESCRIBE_GROUP, Permission.DESCRIBE_TOPIC),
    request="""
        groups                       []    0+
            group_id                 str   0+
            topics                   []    0+  ?0+  =null
                topic_name           str   0+
                partitions           []i32 0+
    """,
    response="""
        throttle_time_ms             i32   0+
        groups                       []    0+
            group_id                 str   0+
            topics                   []    0+
                topic_name           str   0+
                topic_id             uuid  0+
                partitions           []    0+
                    partition_index  i32   0+
                    start_offset     i64   0+
                    leader_epoch     i32   0+
                    lag              i64   1+  =-1
                    error_code       i16   0+
                    error_message    str   0+  ?0+  =null
            error_code               i16   0+
            error_message            str   0+  ?0+  =null
    """,
)

Response = API.Response
GroupResult = API.response.struct("groups")
TopicResult = API.response.struct("groups.topics")
PartitionResult = API.response.struct("groups.topics.partitions")

NO_OFFSET = -1


@API
async def describe_share_group_offsets(request: Any, ctx: RequestContext) -> Any:
    results = await map_concurrently(
        request.groups, lambda group: describe_group(group, ctx), on_error=build_error_result
    )
    return Response(groups=results)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(groups=[build_error_result(group, error) for group in request.groups])


def build_error_result(group: Any, error: KafkaError) -> Any:
    return GroupResult(
        group.group_id, error_code=to_coordinator_error_code(error), error_message=format_error_message(error)
    )


async def describe_group(group: Any, ctx: RequestContext) -> Any:
    """Return how far a group has read the requested topics, or raise the error of the group."""
    ctx.require(Permission.DESCRIBE_GROUP, group.group_id)
    [group_lag_or_error] = await ctx.engine.lags.read([group.group_id])
    group_lag = value_or_raise(group_lag_or_error)
    lags = group_lag.partitions if isinstance(group_lag.group, ShareGroup) else {}
    indexes_by_topic: dict[str, list[int]] = {}
    if group.topics is None:  # null means all topics that the group has read and the client may describe
        for partition in lags:
            name = partition.topic
            if name in indexes_by_topic or ctx.allows(Permission.DESCRIBE_TOPIC, name, quiet=True):
                indexes_by_topic.setdefault(name, []).append(partition.partition)
    else:
        indexes_by_topic = {topic.topic_name: list(dict.fromkeys(topic.partitions)) for topic in group.topics}
    topics = await find_topics(ctx, Permission.DESCRIBE_TOPIC, list(indexes_by_topic))
    topic_results = []
    for topic, (name, indexes) in zip(topics, indexes_by_topic.items(), strict=True):
        topic_id = NULL_UUID if isinstance(topic, ErrorCode) else topic.id
        results = [build_partition_result(index, topic, lags.get(TopicPartition(name, index))) for index in indexes]
        topic_results.append(TopicResult(name, topic_id, results))
    return GroupResult(group.group_id, topic_results)


def build_partition_result(index: int, topic: Topic | ErrorCode, lag: Lag | KafkaError | None) -> Any:
    """Return the start offset and the lag of a group in one partition, or the error of the topic or of `lag`.

    An unknown topic is no error. If the group has not read the partition, the offset is -1.
    """
    if isinstance(topic, ErrorCode) and topic not in UNKNOWN_TOPIC_ERRORS:
        lag = KafkaError(topic)  # the error of the topic is reported instead of the lag
    if isinstance(lag, KafkaError):
        return PartitionResult(
            index, NO_OFFSET, error_code=to_coordinator_error_code(lag), error_message=format_error_message(lag)
        )
    if lag is None or lag.committed.offset < 0:
        return PartitionResult(index, NO_OFFSET)
    return PartitionResult(
        index, start_offset=lag.committed.offset, leader_epoch=lag.committed.leader_epoch, lag=lag.offsets
    )
