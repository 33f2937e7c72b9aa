"""DescribeTopicPartitions: Returns topics and their partitions in pages (KIP-966).

* Topics are sorted by name. No topics in the request mean all. An unknown topic is UNKNOWN_TOPIC_OR_PARTITION, an
  impossible name INVALID_TOPIC_EXCEPTION.
* A response contains at most `response_partition_limit` partitions, and never more than 2,000. The next page begins at
  `next_cursor`.
* A cursor with a negative partition, or with a topic that is not in the request, is INVALID_REQUEST. The response has
  no field for an error of the whole request, so each topic contains it.
* The replicas are those that Metadata returns. With voters, a copy that has failed can be an eligible leader replica
  (`broker/state/replicas.py`).
"""

from collections.abc import Sequence
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.authorizer import ResourceType
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import INTERNAL_TOPICS, refresh_topics
from redbroker.broker.requests.pacing import iterate_in_turns
from redbroker.engine.metadata.topic import Topic, check_name
from redbroker.security.permissions import Permission

API = api(
    key=75,
    name="DescribeTopicPartitions",
    versions="0",
    flexible="0+",
    resource_permissions=(Permission.DESCRIBE_TOPIC,),
    request="""
        topics           []
            name         str
        response_partition_limit i32 0+ =2000
        cursor           {}    0+  ?0+ =null
            topic_name   str
            partition_index i32
    """,
    response="""
        throttle_time_ms i32
        topics           []
            error_code   i16
            name         str   0+  ?0+
            topic_id     uuid
            is_internal  bool
            partitions   []
                error_code i16
                partition_index i32
                leader_id i32
                leader_epoch i32 0+ =-1
                replica_nodes []i32
                isr_nodes []i32
                eligible_leader_replicas []i32 0+ ?0+ =null
                last_known_elr []i32 0+ ?0+ =null
                offline_replicas []i32
            topic_authorized_operations i32 0+ =-2147483648
        next_cursor      {}    0+  ?0+ =null
            topic_name   str
            partition_index i32
    """,
)
Response = API.Response
TopicResult = API.response.struct("topics")
Cursor = API.response.struct("next_cursor")
PartitionResult = API.response.struct("topics.partitions")
PARTITIONS_MAX = 2_000
"""Kafka's `max.request.partition.size.limit`."""


@API
async def describe_topic_partitions(request: Any, ctx: RequestContext) -> Any:
    """Return one page of topics and partitions, from the request's cursor on, and the cursor of the next page."""
    await refresh_topics(ctx)
    cursor = request.cursor
    topics = ctx.engine.topics
    lists_all_topics = not request.topics
    names = topics.all() if lists_all_topics else {topic.name for topic in request.topics}
    if cursor:
        is_cursor_topic_requested = lists_all_topics or cursor.topic_name in names
        if cursor.partition_index < 0 or not is_cursor_topic_requested:
            raise KafkaError(ErrorCode.INVALID_REQUEST, "The cursor contains no partition of the requested topics.")
    response = Response()
    remaining_partitions = max(1, min(PARTITIONS_MAX, request.response_partition_limit))
    names_from_cursor = sorted(name for name in names if not cursor or name >= cursor.topic_name)
    async for name in iterate_in_turns(names_from_cursor):
        # In a list of all topics, those that the client may not describe are omitted without an error.
        if not ctx.allows(Permission.DESCRIBE_TOPIC, name, quiet=lists_all_topics):
            if not lists_all_topics:
                response.topics.append(build_unauthorized_result(name))
            continue
        topic = topics.get(name)
        if topic is None:
            if not lists_all_topics:
                response.topics.append(build_unknown_topic_result(name, ctx))
            continue
        first_index = cursor.partition_index if cursor and cursor.topic_name == name else 0
        if remaining_partitions == 0:  # the page is full before this topic
            response.next_cursor = Cursor(topic_name=name, partition_index=first_index)
            break
        indexes = range(first_index, min(topic.partitions, first_index + remaining_partitions))
        response.topics.append(await describe_topic(topic, indexes, ctx))
        remaining_partitions -= len(indexes)
        next_index = first_index + len(indexes)
        if next_index < topic.partitions:  # the page ends inside this topic
            response.next_cursor = Cursor(topic_name=name, partition_index=next_index)
            break
    return response


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(topics=[TopicResult(name=topic.name, error_code=error.code) for topic in request.topics])


async def describe_topic(topic: Topic, partitions: Sequence[int], ctx: RequestContext) -> Any:
    """Return the result of a topic, with the leader, the leader epoch and the replicas of these partitions."""
    (epochs,) = await ctx.broker.leader_epochs.load([topic])
    await ctx.broker.copies.refresh()
    result = TopicResult(
        name=topic.name,
        topic_id=topic.id,
        is_internal=topic.name in INTERNAL_TOPICS,
        topic_authorized_operations=ctx.get_authorized_operations(ResourceType.TOPIC, topic.name),
    )
    for partition in partitions:
        leader_id = ctx.engine.workers.leader(topic.name, partition, ctx.session.listener).node_id
        replicas = ctx.broker.copies.get_replicas(topic, partition, leader_id)
        result.partitions.append(
            PartitionResult(
                partition_index=partition,
                leader_id=leader_id,
                leader_epoch=epochs[partition],
                replica_nodes=replicas.all,
                isr_nodes=replicas.in_sync,
                eligible_leader_replicas=replicas.eligible,
                last_known_elr=[],
            )
        )
    return result


def build_unknown_topic_result(name: str, ctx: RequestContext) -> Any:
    """Return the result of a topic that does not exist. Its error says whether the name is invalid or only unknown."""
    try:
        check_name(name)
    except KafkaError as error:
        return TopicResult(name=name, error_code=error.code)
    return TopicResult(
        name=name,
        error_code=ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
        topic_authorized_operations=ctx.get_authorized_operations(ResourceType.TOPIC, name),
    )


def build_unauthorized_result(name: str) -> Any:
    return TopicResult(name=name, error_code=ErrorCode.TOPIC_AUTHORIZATION_FAILED)
