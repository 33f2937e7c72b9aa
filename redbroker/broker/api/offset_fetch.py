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

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, check_group_id
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.pacing import map_concurrently
from redbroker.broker.requests.topic_lookup import find_topics
from redbroker.engine.groups.errors import to_coordinator_error_code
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
RequestedGroup = API.request.struct("groups")
RequestedTopic = API.request.struct("groups.topics")

RESPONSE_ERROR_SINCE = 2
GROUPS_SINCE = 8
IDS_SINCE = 10


@API
async def offset_fetch(request: Any, ctx: RequestContext) -> Any:
    """Load the committed offsets of the requested groups concurrently, and return them or the error of each."""

    async def fetch_group(group: Any) -> Any:
        topic_results = await load_group_offsets(group, ctx, stable=request.require_stable)
        return GroupResult(group.group_id, topic_results)

    groups = list_requested_groups(request, ctx.version)
    results = await map_concurrently(groups, fetch_group, on_error=build_error_result)
    if ctx.version >= GROUPS_SINCE:
        return Response(groups=results)
    return build_single_group_response(results[0], request, ctx.version)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return a response in which each group of the request has this error."""
    results = [build_error_result(group, error) for group in list_requested_groups(request, version)]
    if version >= GROUPS_SINCE:
        return Response(groups=results)
    return build_single_group_response(results[0], request, version)


def build_error_result(group: Any, error: KafkaError) -> Any:
    return GroupResult(group.group_id, error_code=to_coordinator_error_code(error))


def list_requested_groups(request: Any, version: int) -> list[Any]:
    """Return the groups of a request as a list. Before v8, a request has one group, which is converted to this form."""
    if version >= GROUPS_SINCE:
        return list(request.groups)
    topics = request.topics
    if topics is not None:
        topics = [RequestedTopic(name=topic.name, partition_indexes=topic.partition_indexes) for topic in topics]
    return [RequestedGroup(request.group_id, topics=topics)]


def build_single_group_response(group_result: Any, request: Any, version: int) -> Any:
    """Return the response of the versions before v8, which contains only one group.

    The topics of `group_result` are used as they are, because they have the same fields in all versions. v1 has no
    field for the error of the group, so each partition contains that error.
    """
    if group_result.error_code and version < RESPONSE_ERROR_SINCE:
        topic_results = []
        for topic in request.topics:
            results = [build_partition_error(index, group_result.error_code) for index in topic.partition_indexes]
            topic_results.append(TopicResult(topic.name, partitions=results))
        return Response(topics=topic_results)
    return Response(error_code=group_result.error_code, topics=group_result.topics)


async def load_group_offsets(group: Any, ctx: RequestContext, *, stable: bool) -> list[Any]:
    """Return the committed offsets of one group as results by topic, or raise the error of the group.

    With `stable`, an offset that an open transaction may still change is an error of its partition.
    """
    ctx.require(Permission.DESCRIBE_GROUP, group.group_id)
    check_group_id(group.group_id)
    fetch_offsets = partial(
        ctx.engine.offsets.fetch, group.group_id, member_id=group.member_id, epoch=group.member_epoch, stable=stable
    )
    if group.topics is None:
        committed = await fetch_offsets(None)  # all partitions
        return await build_all_topic_results(committed, ctx)
    names = await resolve_topic_names(group.topics, ctx)
    partitions = []
    for name, topic in zip(names, group.topics, strict=True):
        if not isinstance(name, ErrorCode):
            partitions += [TopicPartition(name, index) for index in topic.partition_indexes]
    committed = await fetch_offsets(partitions)
    from redbroker.broker.requests.first_positions import note_commits  # the SDK loads this module, too

    note_commits(ctx, group.group_id, committed)  # in the background: shows later where a new consumer has begun
    return [
        TopicResult(topic.name, topic.topic_id, build_partition_results(name, topic.partition_indexes, committed))
        for name, topic in zip(names, group.topics, strict=True)
    ]


async def resolve_topic_names(requested_topics: Sequence[Any], ctx: RequestContext) -> list[str | ErrorCode]:
    """Return the name of each topic, or the error code that rejects it.

    From v10 on, the request has topic ids, which must exist. Before, it has names, and only the permission is checked:
    a group keeps its offsets after their topic was deleted.
    """
    if ctx.version >= IDS_SINCE:
        topics = await find_topics(ctx, Permission.DESCRIBE_TOPIC, [topic.topic_id for topic in requested_topics])
        return [
            to_coordinator_error_code(KafkaError(topic)) if isinstance(topic, ErrorCode) else topic.name
            for topic in topics
        ]
    return [
        topic.name if ctx.allows(Permission.DESCRIBE_TOPIC, topic.name) else ErrorCode.TOPIC_AUTHORIZATION_FAILED
        for topic in requested_topics
    ]


def build_partition_results(
    name_or_error: str | ErrorCode, indexes: Sequence[int], committed: Mapping[TopicPartition, Committed]
) -> list[Any]:
    """Return the committed offset of these partitions of a topic. If the topic has an error, each of them has it."""
    if isinstance(name_or_error, ErrorCode):
        return [build_partition_error(index, name_or_error) for index in indexes]
    return [
        build_partition_result(index, committed.get(TopicPartition(name_or_error, index), NO_COMMIT))
        for index in indexes
    ]


def build_partition_result(index: int, committed: Committed) -> Any:
    """Return the result of a partition: its committed offset, or an error if a transaction may still change it."""
    if committed is UNSTABLE:
        return build_partition_error(index, ErrorCode.UNSTABLE_OFFSET_COMMIT)
    return PartitionResult(index, committed.offset, committed.leader_epoch, committed.metadata)


def build_partition_error(index: int, code: ErrorCode) -> Any:
    """Return the result of a partition with an error. Its offset and leader epoch are Kafka's -1: unknown."""
    return PartitionResult(index, committed_offset=-1, committed_leader_epoch=-1, metadata="", error_code=code)


async def build_all_topic_results(committed: Mapping[TopicPartition, Committed], ctx: RequestContext) -> list[Any]:
    """Return all committed offsets of a group as results by topic, sorted by name.

    Topics that the client may not describe are omitted. From v10 on, deleted topics are too, because they have no id.
    """
    results_by_topic: dict[str, list[Any]] = {}
    for partition in sorted(committed):
        has_offset = committed[partition].offset >= 0 or committed[partition] is UNSTABLE
        if has_offset and ctx.allows(Permission.DESCRIBE_TOPIC, partition.topic, quiet=True):
            result = build_partition_result(partition.partition, committed[partition])
            results_by_topic.setdefault(partition.topic, []).append(result)
    if ctx.version < IDS_SINCE:
        return [TopicResult(name, partitions=partitions) for name, partitions in results_by_topic.items()]
    topics = await find_topics(ctx, Permission.DESCRIBE_TOPIC, list(results_by_topic))
    return [
        TopicResult(name="", topic_id=topic.id, partitions=partitions)
        for topic, partitions in zip(topics, results_by_topic.values(), strict=True)
        if not isinstance(topic, ErrorCode)
    ]
