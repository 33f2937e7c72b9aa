"""OffsetForLeaderEpoch: Returns the offset at which a leader epoch ended. Consumers use it to detect lost records.

* The result is the largest epoch up to the requested one, and the first offset of the next epoch or the log end offset.
* If the requested epoch is newer than all known ones, the result is -1 and -1 without an error. If it is older than all
  known ones, it ended where the first known one begins, as in Kafka.
* An old current_leader_epoch is FENCED_LEADER_EPOCH, a new one UNKNOWN_LEADER_EPOCH. -1 is not checked.
* librdkafka needs v2. v3 adds the replica id, which has no effect, v4 is flexible (KIP-101, KIP-320).
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import check_partition, find_topics, translate_outdated_topic
from redbroker.broker.state.leader_epochs import check_leader_epoch
from redbroker.engine.metadata.topic import Topic
from redbroker.security.permissions import Permission

API = api(
    key=23,
    name="OffsetForLeaderEpoch",
    versions="2-4",
    flexible="4+",
    resource_permissions=(Permission.DESCRIBE_TOPIC,),
    request="""
        replica_id                  i32  3+  =-2
        topics                      []
            topic                   str
            partitions              []
                partition           i32
                current_leader_epoch  i32  =-1
                leader_epoch        i32
    """,
    response="""
        throttle_time_ms            i32
        topics                      []
            topic                   str
            partitions              []
                error_code          i16
                partition           i32
                leader_epoch        i32  =-1
                end_offset          i64  =-1
    """,
)
Response = API.Response
TopicResult = API.response.struct("topics")
PartitionResult = API.response.struct("topics.partitions")


class Lookup(NamedTuple):
    """A partition in the request, and its result in the response."""

    topic: Topic
    partition: Any
    result: Any


@API
async def offset_for_leader_epoch(request: Any, ctx: RequestContext) -> Any:
    """Return for each partition where the requested leader epoch ended, or its error."""
    response = build_error_response(request, KafkaError(ErrorCode.NONE), ctx.version)  # is filled in below
    lookups: list[Lookup] = []
    topics = await find_topics(ctx, Permission.DESCRIBE_TOPIC, [topic.topic for topic in request.topics])
    for requested_topic, topic_or_error, topic_result in zip(request.topics, topics, response.topics, strict=True):
        for partition, result in zip(requested_topic.partitions, topic_result.partitions, strict=True):
            topic = check_partition(topic_or_error, partition.partition)
            if isinstance(topic, ErrorCode):
                result.error_code = topic
            else:
                lookups.append(Lookup(topic, partition, result))
    if lookups:
        await fill_results(lookups, ctx)
    return response


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return a response in which each partition of the request has this error."""
    topic_results = []
    for topic in request.topics:
        results = [PartitionResult(error.code, partition.partition) for partition in topic.partitions]
        topic_results.append(TopicResult(topic.topic, results))
    return Response(topics=topic_results)


async def fill_results(lookups: Sequence[Lookup], ctx: RequestContext) -> None:
    """Write the end of each requested epoch, or the error, into its result. Also update the cached leader epochs.

    This needs one pipeline to Redis.
    """
    requested_epochs = [(topic, partition.partition, partition.leader_epoch) for topic, partition, _ in lookups]
    epoch_ends = await ctx.engine.log.epoch_end(requested_epochs)
    for (topic, partition, result), epoch_end in zip(lookups, epoch_ends, strict=True):
        if isinstance(epoch_end, KafkaError):
            result.error_code = translate_outdated_topic(epoch_end, ctx.engine.topics).code
            continue
        ctx.broker.leader_epochs.update(topic, partition.partition, epoch_end.leader_epoch)
        result.error_code = check_leader_epoch(partition.current_leader_epoch, epoch_end.leader_epoch)
        if result.error_code == ErrorCode.NONE:
            result.leader_epoch = epoch_end.epoch
            result.end_offset = epoch_end.end_offset
