"""OffsetFetch: Returns the committed offsets of consumer groups.

* Without a committed offset, the response contains the offset -1, empty metadata and no error. This also applies to
  unknown groups. Null topics (v2+) mean all committed offsets of the group.
* v3 adds throttle_time_ms, v5 leader epochs, v6 is flexible, v7 adds require_stable (KIP-447): while a
  transaction may still change the offset of a partition, its error is UNSTABLE_OFFSET_COMMIT. Clients then try again.
* v8 adds several groups in one request (KIP-709), v9 the member id and epoch, which are checked as in Kafka
  (UNKNOWN_MEMBER_ID, STALE_MEMBER_EPOCH).
* v10 replaces topic names by ids. An unknown id is UNKNOWN_TOPIC_ID. If the client asks for all offsets, those of
  deleted topics are omitted.
* The error of a group is in the response (v2-7), in the group (v8+), or in each partition (v1).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import for_each
from redbroker.broker.requests.topic_lookup import find_topics
from redbroker.engine.groups.errors import check_group_id, coordinator_error
from redbroker.engine.groups.offsets import NO_COMMIT, UNSTABLE, Committed
from redbroker.security.permissions import Permission

API = api(
    key=9,
    name="OffsetFetch",
    versions="1-10",
    flexible="6+",
    resource_permissions=(Permission.DESCRIBE_GROUP, Permission.DESCRIBE_TOPIC),
    request="""
        group_id                            str     0-7
        topics                              []      0-7  ?2-7
            name                            str     0-7
            partition_indexes               []i32   0-7
        groups                              []      8+
            group_id                        str     8+
            member_id                       str     9+   ?9+  =null
            member_epoch                    i32     9+   =-1
            topics                          []      8+   ?8+
                name                        str     8-9
                topic_id                    uuid    10+
                partition_indexes           []i32   8+
        require_stable                      bool    7+
    """,
    response="""
        throttle_time_ms                    i32     3+
        topics                              []      0-7
            name                            str     0-7
            partitions                      []      0-7
                partition_index             i32     0-7
                committed_offset            i64     0-7
                committed_leader_epoch      i32     5-7  =-1
                metadata                    str     0-7  ?0-7
                error_code                  i16     0-7
        error_code                          i16     2-7
        groups                              []      8+
            group_id                        str     8+
            topics                          []      8+
                name                        str     8-9
                topic_id                    uuid    10+
                partitions                  []      8+
                    partition_index         i32     8+
                    committed_offset        i64     8+
                    committed_leader_epoch  i32     8+   =-1
                    metadata                str     8+   ?8+
                    error_code              i16     8+
            error_code                      i16     8+
    """,
)
Response = API.Response
GroupResult = API.response.struct("groups")
TopicResult = API.response.struct("groups.topics")
PartitionResult = API.response.struct("groups.topics.partitions")
WantedGroup = API.request.struct("groups")
WantedTopic = API.request.struct("groups.topics")

RESPONSE_ERROR_SINCE = 2
GROUPS_SINCE = 8
IDS_SINCE = 10


@API
async def offset_fetch(request: Any, ctx: RequestContext) -> Any:
    async def fetch(group: Any) -> Any:
        return GroupResult(group.group_id, await committed_offsets(group, ctx, stable=request.require_stable))

    groups = await for_each(wanted_groups(request, ctx.version), fetch, rejected)
    return Response(groups=groups) if ctx.version >= GROUPS_SINCE else old_response(groups[0], request, ctx.version)


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    groups = [rejected(group, error) for group in wanted_groups(request, version)]
    return Response(groups=groups) if version >= GROUPS_SINCE else old_response(groups[0], request, version)


def rejected(group: Any, error: KafkaError) -> Any:
    return GroupResult(group.group_id, error_code=coordinator_error(error))


def wanted_groups(request: Any, version: int) -> list[Any]:
    """Return the groups of a request as v8 contains them."""
    if version >= GROUPS_SINCE:
        return list(request.groups)
    topics = request.topics
    if topics is not None:
        topics = [WantedTopic(name=topic.name, partition_indexes=topic.partition_indexes) for topic in topics]
    return [WantedGroup(request.group_id, topics=topics)]


def old_response(group: Any, request: Any, version: int) -> Any:
    """Return the response of the versions before v8, which contains one group. Its topics have the same fields."""
    if group.error_code and version < RESPONSE_ERROR_SINCE:
        topics = [
            TopicResult(topic.name, partitions=partition_results(group.error_code, topic.partition_indexes, {}))
            for topic in request.topics
        ]
        return Response(topics=topics)
    return Response(error_code=group.error_code, topics=group.topics)


async def committed_offsets(group: Any, ctx: RequestContext, *, stable: bool) -> list[Any]:
    """Return the committed offsets of one group in the wanted topics, or raise the error of the group."""
    ctx.require(Permission.DESCRIBE_GROUP, group.group_id)
    check_group_id(group.group_id)
    member = {"member_id": group.member_id, "epoch": group.member_epoch, "stable": stable}
    if group.topics is None:
        return await all_topics(await ctx.engine.offsets.fetch(group.group_id, None, **member), ctx)
    names = await topic_names(group.topics, ctx)
    wanted = [
        TopicPartition(name, index)
        for name, topic in zip(names, group.topics, strict=True)
        if not isinstance(name, ErrorCode)
        for index in topic.partition_indexes
    ]
    committed = await ctx.engine.offsets.fetch(group.group_id, wanted, **member)
    return [
        TopicResult(topic.name, topic.topic_id, partition_results(name, topic.partition_indexes, committed))
        for name, topic in zip(names, group.topics, strict=True)
    ]


async def topic_names(wanted: Sequence[Any], ctx: RequestContext) -> list[str | ErrorCode]:
    """Return the name of each topic, or the error code that rejects it.

    The topic of a name need not exist: a group keeps its offsets after the topic was deleted.
    """
    if ctx.version >= IDS_SINCE:
        topics = await find_topics(ctx, Permission.DESCRIBE_TOPIC, [each.topic_id for each in wanted])
        return [
            coordinator_error(KafkaError(topic)) if isinstance(topic, ErrorCode) else topic.name for topic in topics
        ]
    return [
        each.name if ctx.allows(Permission.DESCRIBE_TOPIC, each.name) else ErrorCode.TOPIC_AUTHORIZATION_FAILED
        for each in wanted
    ]


def partition_results(
    name: str | ErrorCode, indexes: Sequence[int], committed: Mapping[TopicPartition, Committed]
) -> list[Any]:
    if isinstance(name, ErrorCode):
        return [PartitionResult(index, -1, -1, "", name) for index in indexes]
    return [partition_result(index, committed.get(TopicPartition(name, index), NO_COMMIT)) for index in indexes]


def partition_result(index: int, committed: Committed) -> Any:
    if committed is UNSTABLE:
        return PartitionResult(index, -1, -1, "", ErrorCode.UNSTABLE_OFFSET_COMMIT)
    return PartitionResult(index, committed.offset, committed.leader_epoch, committed.metadata)


async def all_topics(committed: Mapping[TopicPartition, Committed], ctx: RequestContext) -> list[Any]:
    """Return all committed offsets of a group, sorted by topic. Topics that the client may not describe are omitted."""
    by_name: dict[str, list[Any]] = {}
    for partition in sorted(committed):
        known = committed[partition].offset >= 0 or committed[partition] is UNSTABLE
        if known and ctx.allows(Permission.DESCRIBE_TOPIC, partition.topic, quiet=True):
            result = partition_result(partition.partition, committed[partition])
            by_name.setdefault(partition.topic, []).append(result)
    if ctx.version < IDS_SINCE:
        return [TopicResult(name, partitions=partitions) for name, partitions in by_name.items()]
    topics = await find_topics(ctx, Permission.DESCRIBE_TOPIC, list(by_name))
    return [
        TopicResult("", topic.id, partitions)
        for topic, partitions in zip(topics, by_name.values(), strict=True)
        if not isinstance(topic, ErrorCode)
    ]
