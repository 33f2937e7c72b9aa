"""DescribeProducers: Returns the idempotent producers that a partition knows (KIP-664).

* Any worker answers for any partition. For an unknown partition, the error is UNKNOWN_TOPIC_OR_PARTITION.
* A response lists at most `PRODUCERS_MAX` producers, and the same number for each partition.
* `current_txn_start_offset` is where the open transaction of a producer begins, or -1.
"""

from __future__ import annotations

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import CHUNK
from redbroker.broker.requests.topic_lookup import find_topics
from redbroker.security.permissions import Permission

API = api(
    key=61,
    name="DescribeProducers",
    versions="0",
    flexible="0+",
    resource_permissions=(Permission.READ_TOPIC,),
    request="""
        topics           []
            name         str
            partition_indexes []i32
    """,
    response="""
        throttle_time_ms i32
        topics           []
            name         str
            partitions   []
                partition_index i32
                error_code i16
                error_message str 0+ ?0+ =null
                active_producers []
                    producer_id i64
                    producer_epoch i32
                    last_sequence i32 0+ =-1
                    last_timestamp i64 0+ =-1
                    coordinator_epoch i32
                    current_txn_start_offset i64 0+ =-1
    """,
)
Response = API.Response
TopicResult = API.response.struct("topics")
PartitionResult = API.response.struct("topics.partitions")
State = API.response.struct("topics.partitions.active_producers")
PRODUCERS_MAX = 10_000


@API
async def describe_producers(request: Any, ctx: RequestContext) -> Any:
    response = error_response(request, KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION), ctx.version)
    described = []
    topics = await find_topics(ctx, Permission.READ_TOPIC, [each.name for each in request.topics])
    for topic_result, topic in zip(response.topics, topics, strict=True):
        for result in topic_result.partitions:
            if isinstance(topic, ErrorCode):
                result.error_code = topic
            elif 0 <= result.partition_index < topic.partitions:
                described.append((topic, result.partition_index, result))
    limit = max(1, PRODUCERS_MAX // max(1, len(described)))
    for chunk in split_into_chunks(described, CHUNK):
        found = await ctx.engine.log.producers([(topic, index) for topic, index, _ in chunk], limit)
        for (_, _, result), producers in zip(chunk, found, strict=True):
            if isinstance(producers, KafkaError):
                result.error_code = producers.code
                continue
            result.error_code = ErrorCode.NONE
            result.active_producers = [
                State(each.id, each.epoch, each.last_sequence, each.last_ms, -1, each.first_open_offset)
                for each in producers
            ]
    return response


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return Response(
        topics=[
            TopicResult(each.name, [PartitionResult(index, error.code) for index in each.partition_indexes])
            for each in request.topics
        ]
    )
