"""DeleteRecords: Deletes the records before an offset.

* Offset -1 means the high watermark: all records. A higher offset is OFFSET_OUT_OF_RANGE. An offset before the log
  start offset changes nothing. The response contains the new log start offset, or -1 if there is an error.
* A compacted topic without `delete` in `cleanup.policy` is POLICY_VIOLATION, as in Kafka.
* A partition that occurs twice is INVALID_REQUEST, because the offset would be unclear.
* v2 is flexible. v1 has the same fields as v0.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import find_duplicates, refresh_topics
from redbroker.broker.requests.topic_lookup import check_partition, find_cached_topic
from redbroker.engine.metadata.topic import Topic
from redbroker.security.permissions import Permission

API = api(
    key=21,
    name="DeleteRecords",
    versions="0-2",
    flexible="2+",
    resource_permissions=(Permission.DELETE_TOPIC,),
    request="""
        topics           []
            name         str
            partitions   []
                partition_index i32
                offset   i64
        timeout_ms       i32
    """,
    response="""
        throttle_time_ms i32
        topics           []
            name         str
            partitions   []
                partition_index i32
                low_watermark i64
                error_code i16
    """,
)
Response = API.Response
TopicResult = API.response.struct("topics")
PartitionResult = API.response.struct("topics.partitions")

HIGH_WATERMARK = -1
"""In a request, this offset means all records."""
UNKNOWN_OFFSET = -1


@API
async def delete_records(request: Any, ctx: RequestContext) -> Any:
    """Delete the records before the requested offsets. Return the new log start offset or error of each partition."""
    await refresh_topics(ctx)
    partition_keys = []
    for requested_topic in request.topics:
        partition_keys += [
            (requested_topic.name, partition.partition_index) for partition in requested_topic.partitions
        ]
    duplicates = find_duplicates(partition_keys)
    response = Response()
    deletions: list[tuple[Topic, int, int]] = []  # topic, partition, offset
    results: list[Any] = []  # in the order of `deletions`
    for requested_topic in request.topics:
        topic_or_error = find_cached_topic(ctx, Permission.DELETE_TOPIC, requested_topic.name)
        topic_result = TopicResult(name=requested_topic.name)
        response.topics.append(topic_result)
        for partition in requested_topic.partitions:
            result = PartitionResult(partition_index=partition.partition_index)
            topic_result.partitions.append(result)
            topic = check_partition(topic_or_error, partition.partition_index)
            is_duplicate = (requested_topic.name, partition.partition_index) in duplicates
            if is_duplicate and topic is not ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                set_error(result, ErrorCode.INVALID_REQUEST)
            elif isinstance(topic, ErrorCode):
                set_error(result, topic)
            elif topic.compacted and not topic.deleting:  # its cleanup.policy lacks "delete"
                set_error(result, ErrorCode.POLICY_VIOLATION)
            elif partition.offset < HIGH_WATERMARK:  # the only valid negative offset is -1, which means all records
                set_error(result, ErrorCode.OFFSET_OUT_OF_RANGE)
            else:
                deletions.append((topic, partition.partition_index, partition.offset))
                results.append(result)
    log_start_offsets = await ctx.cluster.trim(deletions)
    for result, log_start_offset in zip(results, log_start_offsets, strict=True):
        if isinstance(log_start_offset, KafkaError):
            set_error(result, log_start_offset.code)
        else:
            result.low_watermark = log_start_offset
    return response


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    topic_results = []
    for topic in request.topics:
        results = [
            PartitionResult(partition.partition_index, UNKNOWN_OFFSET, error.code) for partition in topic.partitions
        ]
        topic_results.append(TopicResult(topic.name, results))
    return Response(topics=topic_results)


def set_error(result: Any, error_code: ErrorCode) -> None:
    """Write an error into the result of one partition."""
    result.low_watermark = UNKNOWN_OFFSET
    result.error_code = error_code
