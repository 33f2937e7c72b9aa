"""AlterShareGroupOffsets: Lets a share group continue at other offsets (KIP-932).

* The group must have no members: NON_EMPTY_GROUP. If there is no group, it is created (KIP-1323), so it can begin where
  a consumer group ends.
* At the offset -1, the group continues as if it had not read the partition. Offsets outside the log become its start or
  end when a member reads.
* A group of another type is GROUP_ID_NOT_FOUND. An unknown topic or partition is UNKNOWN_TOPIC_OR_PARTITION.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import check_group_id
from redbroker.broker.api import api
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import check_partition, find_topics
from redbroker.engine.groups.errors import to_coordinator_error_code
from redbroker.engine.metadata.topic import Topic
from redbroker.security.permissions import Permission

API = api(
    key=91,
    name="AlterShareGroupOffsets",
    versions="0",
    flexible="0+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    resource_permissions=(Permission.READ_TOPIC,),
    coordinator=True,
    request="""
        group_id                 str   0+
        topics                   []    0+
            topic_name           str   0+
            partitions           []    0+
                partition_index  i32   0+
                start_offset     i64   0+
    """,
    response="""
        throttle_time_ms         i32   0+
        error_code               i16   0+
        error_message            str   0+  ?0+  =null
        responses                []    0+
            topic_name           str   0+
            topic_id             uuid  0+
            partitions           []    0+
                partition_index  i32   0+
                error_code       i16   0+
                error_message    str   0+  ?0+  =null
    """,
)

Response = API.Response
TopicResult = API.response.struct("responses")
PartitionResult = API.response.struct("responses.partitions")


@API
async def alter_share_group_offsets(request: Any, ctx: RequestContext) -> Any:
    """Set the start offsets of a share group in all partitions that exist, and return the error of each partition."""
    check_group_id(request.group_id)
    response = Response()
    offsets: dict[tuple[Topic, int], int] = {}
    results_by_partition: dict[tuple[Topic, int], list[Any]] = {}  # a partition may occur more than once
    topics = await find_topics(ctx, Permission.READ_TOPIC, [topic.topic_name for topic in request.topics])
    for requested_topic, topic_or_error in zip(request.topics, topics, strict=True):
        topic_result = TopicResult(requested_topic.topic_name)
        response.responses.append(topic_result)
        if not isinstance(topic_or_error, ErrorCode):
            topic_result.topic_id = topic_or_error.id
        for requested_partition in requested_topic.partitions:
            index = requested_partition.partition_index
            result = PartitionResult(index)
            topic_result.partitions.append(result)
            topic = check_partition(topic_or_error, index)
            if isinstance(topic, ErrorCode):
                set_error(result, KafkaError(topic))
            else:
                offsets[topic, index] = requested_partition.start_offset
                results_by_partition.setdefault((topic, index), []).append(result)
    if not offsets:
        return response
    errors = await ctx.cluster.move_share_offsets(request.group_id, offsets)
    for partition, error in zip(offsets, errors, strict=True):
        if error:
            for result in results_by_partition[partition]:
                set_error(result, error)
    return response


def set_error(result: Any, error: KafkaError) -> None:
    """Write an error into the result of one partition."""
    result.error_code = to_coordinator_error_code(error)
    result.error_message = format_error_message(error)
