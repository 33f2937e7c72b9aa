"""OffsetForLeaderEpoch: Returns the offset at which a leader epoch ended. Consumers use it to detect lost records.

* The result is the largest epoch up to the wanted one, and the first offset of the next epoch or the log end offset.
* If the wanted epoch is newer than all known ones, the result is -1 and -1 without an error. If it is older than all
  known ones, it ended where the first known one begins, as in Kafka.
* An old current_leader_epoch is FENCED_LEADER_EPOCH, a new one UNKNOWN_LEADER_EPOCH. -1 is not checked.
* librdkafka needs v2. v3 adds the replica id, which has no effect, v4 is flexible (KIP-101, KIP-320).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import find_topics, outdated, with_partition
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


@API
async def offset_for_leader_epoch(request: Any, ctx: RequestContext) -> Any:
    response = error_response(request, KafkaError(ErrorCode.NONE), ctx.version)
    lookups: list[tuple[Topic, Any, Any]] = []
    topics = await find_topics(ctx, Permission.DESCRIBE_TOPIC, [each.topic for each in request.topics])
    for wanted_topic, found, topic_result in zip(request.topics, topics, response.topics, strict=True):
        for wanted, result in zip(wanted_topic.partitions, topic_result.partitions, strict=True):
            if isinstance(topic := with_partition(found, wanted.partition), ErrorCode):
                result.error_code = topic
            else:
                lookups.append((topic, wanted, result))
    if lookups:
        await look_up(lookups, ctx)
    return response


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    topics = [
        TopicResult(topic.topic, [PartitionResult(error.code, each.partition) for each in topic.partitions])
        for topic in request.topics
    ]
    return Response(topics=topics)


async def look_up(lookups: Sequence[tuple[Topic, Any, Any]], ctx: RequestContext) -> None:
    """Fill in the results, with one pipeline to Redis."""
    wanted_epochs = [(topic, wanted.partition, wanted.leader_epoch) for topic, wanted, _ in lookups]
    for (topic, wanted, result), end in zip(lookups, await ctx.engine.log.epoch_end(wanted_epochs), strict=True):
        if isinstance(end, KafkaError):
            result.error_code = outdated(end, ctx.engine.topics).code
            continue
        ctx.broker.leader_epochs.update(topic, wanted.partition, end.leader_epoch)
        result.error_code = check_leader_epoch(wanted.current_leader_epoch, end.leader_epoch)
        if result.error_code == ErrorCode.NONE:
            result.leader_epoch = end.epoch
            result.end_offset = end.end_offset
