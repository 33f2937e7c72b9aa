"""AlterShareGroupOffsets: Lets a share group continue at other offsets (KIP-932).

* The group must have no members: NON_EMPTY_GROUP. If there is no group, it is created (KIP-1323), so it can begin where
  a consumer group ends.
* At the offset -1, the group continues as if it had not read the partition. Offsets outside the log become its start or
  end when a member reads.
* A group of another type is GROUP_ID_NOT_FOUND. An unknown topic or partition is UNKNOWN_TOPIC_OR_PARTITION.
"""

from __future__ import annotations

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import short_message
from redbroker.broker.requests.groups import require_group_type
from redbroker.broker.requests.topic_lookup import find_topics, with_partition
from redbroker.engine.groups.errors import check_group_id, coordinator_error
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
    require_group_type(ctx, "share")
    check_group_id(request.group_id)
    response = Response()
    offsets: dict[tuple[Topic, int], int] = {}
    results: dict[tuple[Topic, int], list[Any]] = {}
    topics = await find_topics(ctx, Permission.READ_TOPIC, [each.topic_name for each in request.topics])
    for wanted, topic in zip(request.topics, topics, strict=True):
        found = TopicResult(wanted.topic_name)
        response.responses.append(found)
        if not isinstance(topic, ErrorCode):
            found.topic_id = topic.id
        for each in wanted.partitions:
            result = PartitionResult(each.partition_index)
            found.partitions.append(result)
            if isinstance(known := with_partition(topic, each.partition_index), ErrorCode):
                fail(result, KafkaError(known))
            else:
                offsets[known, each.partition_index] = each.start_offset
                results.setdefault((known, each.partition_index), []).append(result)
    errors = await ctx.cluster.move_share_offsets(request.group_id, offsets) if offsets else []
    for partition, error in zip(offsets, errors, strict=True):
        if error:
            for result in results[partition]:
                fail(result, error)
    return response


def fail(result: Any, error: KafkaError) -> None:
    result.error_code, result.error_message = coordinator_error(error), short_message(error)
