"""DeleteRecords: Deletes the records before an offset.

* Offset -1 means the high watermark: all records. A higher offset is OFFSET_OUT_OF_RANGE. An offset before the log
  start offset changes nothing. The response contains the new log start offset, or -1 if there is an error.
* A compacted topic without `delete` in `cleanup.policy` is POLICY_VIOLATION, as in Kafka.
* A partition that occurs twice is INVALID_REQUEST, because the offset would be unclear.
* v2 is flexible. v1 has the same fields as v0.
"""

from __future__ import annotations

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import refresh_topics, repeated
from redbroker.broker.requests.topic_lookup import known_topic, with_partition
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


@API
async def delete_records(request: Any, ctx: RequestContext) -> Any:
    await refresh_topics(ctx)
    duplicates = repeated((topic.name, each.partition_index) for topic in request.topics for each in topic.partitions)
    response = Response()
    deletions: list[tuple[Topic, int, int]] = []
    results: list[Any] = []  # in the order of `deletions`
    for wanted in request.topics:
        found = known_topic(ctx, Permission.DELETE_TOPIC, wanted.name)
        topic_result = TopicResult(name=wanted.name)
        response.topics.append(topic_result)
        for each in wanted.partitions:
            result = PartitionResult(partition_index=each.partition_index)
            topic_result.partitions.append(result)
            topic = with_partition(found, each.partition_index)
            duplicate = (wanted.name, each.partition_index) in duplicates
            if duplicate and topic is not ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                fail(result, ErrorCode.INVALID_REQUEST)
            elif isinstance(topic, ErrorCode):
                fail(result, topic)
            elif topic.compacted and not topic.deleting:
                fail(result, ErrorCode.POLICY_VIOLATION)
            elif each.offset < -1:
                fail(result, ErrorCode.OFFSET_OUT_OF_RANGE)
            else:
                deletions.append((topic, each.partition_index, each.offset))
                results.append(result)
    for result, log_start_offset in zip(results, await ctx.cluster.trim(deletions), strict=True):
        if isinstance(log_start_offset, KafkaError):
            fail(result, log_start_offset.code)
        else:
            result.low_watermark = log_start_offset
    return response


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    topics = [
        TopicResult(topic.name, [PartitionResult(each.partition_index, -1, error.code) for each in topic.partitions])
        for topic in request.topics
    ]
    return Response(topics=topics)


def fail(result: Any, error_code: ErrorCode) -> None:
    result.low_watermark = -1
    result.error_code = error_code
