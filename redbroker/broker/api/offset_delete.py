"""OffsetDelete: Deletes committed offsets of a consumer group (KIP-496).

* If a member of the group reads the topic, its offsets remain: GROUP_SUBSCRIBED_TO_TOPIC.
* An unknown partition is UNKNOWN_TOPIC_OR_PARTITION. A partition without a committed offset is no error.
* Errors of the whole request: GROUP_ID_NOT_FOUND, INVALID_GROUP_ID, and NON_EMPTY_GROUP if the members are not
  consumers.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, check_group_id
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import check_partition, find_topics
from redbroker.engine.groups.errors import to_coordinator_error_code
from redbroker.security.permissions import Permission

API = api(
    key=47,
    name="OffsetDelete",
    versions="0",
    flexible=None,
    request_permission=Permission.DELETE_GROUP,
    resource_field="group_id",
    resource_permissions=(Permission.READ_TOPIC,),
    coordinator=True,
    request="""
        group_id             str
        topics               []
            name             str
            partitions       []
                partition_index i32
    """,
    response="""
        error_code           i16
        throttle_time_ms     i32
        topics               []
            name             str
            partitions       []
                partition_index i32
                error_code   i16
    """,
)
Response = API.Response
TopicResult = API.response.struct("topics")
PartitionResult = API.response.struct("topics.partitions")


@API
async def offset_delete(request: Any, ctx: RequestContext) -> Any:
    """Delete the group's offsets in the requested partitions, log that, and return the error of each partition."""
    check_group_id(request.group_id)
    response = Response()
    deletions: list[TopicPartition] = []
    results: list[Any] = []  # in the order of `deletions`
    topics = await find_topics(ctx, Permission.READ_TOPIC, [topic.name for topic in request.topics])
    for requested_topic, topic_or_error in zip(request.topics, topics, strict=True):
        partition_results = [PartitionResult(partition.partition_index) for partition in requested_topic.partitions]
        response.topics.append(TopicResult(requested_topic.name, partition_results))
        for result in partition_results:
            topic = check_partition(topic_or_error, result.partition_index)
            if isinstance(topic, ErrorCode):
                result.error_code = to_coordinator_error_code(KafkaError(topic))
            else:
                deletions.append(TopicPartition(topic.name, result.partition_index))
                results.append(result)
    async with ctx.audit_failure("delete offsets", group=request.group_id, partitions=" ".join(map(str, deletions))):
        errors = await ctx.engine.offsets.delete(request.group_id, deletions)
    for result, error in zip(results, errors, strict=True):
        result.error_code = to_coordinator_error_code(error) if error else ErrorCode.NONE
    deleted_partitions = [str(partition) for partition, error in zip(deletions, errors, strict=True) if not error]
    if deleted_partitions:
        await ctx.audit_change("delete offsets", group=request.group_id, partitions=" ".join(deleted_partitions))
    return response
