"""DescribeProducers: Returns the idempotent producers that a partition knows (KIP-664).

* Any worker answers for any partition. For an unknown partition, the error is UNKNOWN_TOPIC_OR_PARTITION.
* A response lists at most `PRODUCERS_MAX` producers, and the same number for each partition.
* `current_txn_start_offset` is where the open transaction of a producer begins, or -1.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.pacing import PARTITIONS_PER_CALL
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
ProducerEntry = API.response.struct("topics.partitions.active_producers")
PRODUCERS_MAX = 10_000


@API
async def describe_producers(request: Any, ctx: RequestContext) -> Any:
    """Return the producers that each requested partition knows. The partitions share the limit `PRODUCERS_MAX`."""
    # Each partition keeps this error unless it is found below.
    response = build_error_response(request, KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION), ctx.version)
    lookups = []
    topics = await find_topics(ctx, Permission.READ_TOPIC, [topic.name for topic in request.topics])
    for topic_result, topic in zip(response.topics, topics, strict=True):
        for result in topic_result.partitions:
            if isinstance(topic, ErrorCode):
                result.error_code = topic
            elif 0 <= result.partition_index < topic.partitions:
                lookups.append((topic, result))
    limit_per_partition = max(1, PRODUCERS_MAX // max(1, len(lookups)))
    for chunk in split_into_chunks(lookups, PARTITIONS_PER_CALL):
        partitions = [(topic, result.partition_index) for topic, result in chunk]
        producer_lists = await ctx.engine.log.load_producers(partitions, limit_per_partition)
        for (_, result), producers in zip(chunk, producer_lists, strict=True):
            if isinstance(producers, KafkaError):
                result.error_code = producers.code
                continue
            result.error_code = ErrorCode.NONE
            result.active_producers = [
                ProducerEntry(
                    producer_id=producer.id,
                    producer_epoch=producer.epoch,
                    last_sequence=producer.last_sequence,
                    last_timestamp=producer.last_ms,
                    coordinator_epoch=-1,  # Kafka's "unknown"
                    current_txn_start_offset=producer.first_open_offset,
                )
                for producer in producers
            ]
    return response


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return a response in which each partition of the request has this error."""
    topic_results = []
    for topic in request.topics:
        results = [PartitionResult(index, error.code) for index in topic.partition_indexes]
        topic_results.append(TopicResult(topic.name, results))
    return Response(topics=topic_results)
