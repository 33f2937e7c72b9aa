"""DescribeShareGroupOffsets: Returns how far share groups have read (KIP-932).

* `start_offset` is the first record that the group has not finished. v1 adds the lag: the number of records up to the
  high watermark that it has not finished.
* Both are -1 if the group has not read the partition. This is no error, also for an unknown topic or group.
* Null topics mean all that the group has read, without those that the client may not describe.
"""

from __future__ import annotations

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.base.types import TopicPartition
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import for_each, short_message
from redbroker.broker.requests.topic_lookup import UNKNOWN, find_topics
from redbroker.engine.groups.errors import coordinator_error
from redbroker.engine.groups.lag import Lag
from redbroker.engine.metadata.topic import Topic
from redbroker.machines.share_group import ShareGroup
from redbroker.security.permissions import Permission
from redbroker.wire.primitives import NULL_UUID

API = api(
    key=90,
    name="DescribeShareGroupOffsets",
    versions="0-1",
    flexible="0+",
    resource_permissions=(Permission.DESCRIBE_GROUP, Permission.DESCRIBE_TOPIC),
    request="""
        groups                       []    0+
            group_id                 str   0+
            topics                   []    0+  ?0+  =null
                topic_name           str   0+
                partitions           []i32 0+
    """,
    response="""
        throttle_time_ms             i32   0+
        groups                       []    0+
            group_id                 str   0+
            topics                   []    0+
                topic_name           str   0+
                topic_id             uuid  0+
                partitions           []    0+
                    partition_index  i32   0+
                    start_offset     i64   0+
                    leader_epoch     i32   0+
                    lag              i64   1+  =-1
                    error_code       i16   0+
                    error_message    str   0+  ?0+  =null
            error_code               i16   0+
            error_message            str   0+  ?0+  =null
    """,
)

Response = API.Response
GroupResult = API.response.struct("groups")
TopicResult = API.response.struct("groups.topics")
PartitionResult = API.response.struct("groups.topics.partitions")


@API
async def describe_share_group_offsets(request: Any, ctx: RequestContext) -> Any:
    return Response(groups=await for_each(request.groups, lambda group: described(group, ctx), rejected))


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return Response(groups=[rejected(group, error) for group in request.groups])


def rejected(group: Any, error: KafkaError) -> Any:
    return GroupResult(group.group_id, error_code=coordinator_error(error), error_message=short_message(error))


async def described(group: Any, ctx: RequestContext) -> Any:
    """Return how far a group has read the wanted topics, or raise the error of the group."""
    ctx.require(Permission.DESCRIBE_GROUP, group.group_id)
    [found] = map(raised, await ctx.engine.lags.read([group.group_id]))
    lags = found.partitions if isinstance(found.group, ShareGroup) else {}
    wanted: dict[str, list[int]] = {}
    if group.topics is None:
        for each in lags:
            if each.topic in wanted or ctx.allows(Permission.DESCRIBE_TOPIC, each.topic, quiet=True):
                wanted.setdefault(each.topic, []).append(each.partition)
    else:
        wanted = {each.topic_name: list(dict.fromkeys(each.partitions)) for each in group.topics}
    topics = await find_topics(ctx, Permission.DESCRIBE_TOPIC, list(wanted))
    results = [
        TopicResult(
            name,
            NULL_UUID if isinstance(topic, ErrorCode) else topic.id,
            [partition_result(number, topic, lags.get(TopicPartition(name, number))) for number in numbers],
        )
        for topic, (name, numbers) in zip(topics, wanted.items(), strict=True)
    ]
    return GroupResult(group.group_id, results)


def partition_result(number: int, topic: Topic | ErrorCode, lag: Lag | KafkaError | None) -> Any:
    if isinstance(topic, ErrorCode) and topic not in UNKNOWN:
        lag = KafkaError(topic)
    if isinstance(lag, KafkaError):
        return PartitionResult(number, -1, error_code=coordinator_error(lag), error_message=short_message(lag))
    if lag is None or lag.committed.offset < 0:
        return PartitionResult(number, -1)
    return PartitionResult(number, lag.committed.offset, lag.committed.leader_epoch, lag.offsets)
