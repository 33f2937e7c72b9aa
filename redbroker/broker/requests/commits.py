"""What OffsetCommit and TxnOffsetCommit share: they store offsets, and return an error for each partition."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import check_partition, find_topics
from redbroker.engine.groups.offsets import Commit
from redbroker.security.permissions import Permission
from redbroker.wire.schema import Struct


async def store_offsets(
    request: Any,
    response_struct: Struct,
    ctx: RequestContext,
    *,
    store: Callable[[list[Commit]], Awaitable[Sequence[Any]]],
    translate_error: Callable[[KafkaError], ErrorCode],
    by_id: bool,
) -> Any:
    """Call `store` with the offsets of existing partitions, and return a response with the error of each partition.

    `store` returns an error or None for each commit. A KafkaError that it raises applies to all of them.
    `translate_error` returns the error code that this client expects. With `by_id`, the request contains topic ids
    instead of names. A client that commits nothing because it lacks a permission is slowed down.
    """
    response = build_commit_response(request, response_struct, ErrorCode.NONE)
    commits = []
    results = []  # in the order of `commits`
    topic_keys = [topic.topic_id if by_id else topic.name for topic in request.topics]
    topics = await find_topics(ctx, Permission.READ_TOPIC, topic_keys)
    for requested_topic, topic_or_error, topic_result in zip(request.topics, topics, response.topics, strict=True):
        for partition, result in zip(requested_topic.partitions, topic_result.partitions, strict=True):
            topic = check_partition(topic_or_error, partition.partition_index)
            if isinstance(topic, ErrorCode):
                result.error_code = translate_error(KafkaError(topic))
                continue
            offset = partition.committed_offset
            epoch = partition.committed_leader_epoch
            metadata = partition.committed_metadata or ""
            commits.append(Commit(topic.name, partition.partition_index, offset, epoch, metadata))
            results.append(result)
    if not commits and ErrorCode.TOPIC_AUTHORIZATION_FAILED in topics:
        ctx.slow_down()
    try:
        errors = await store(commits) if commits else ()
    except KafkaError as common_error:
        errors = [common_error] * len(commits)
    for result, error in zip(results, errors, strict=True):
        if error is not None:
            result.error_code = translate_error(error)
    # Count the consumed records for the map of services. Without a member, it may be an admin who moves offsets.
    if request.member_id and commits and not any(errors):
        ctx.broker.traffic.count_commits(
            ctx.connection, ctx.session.principal, ctx.client_id, request.group_id, commits
        )
    return response


def build_commit_response(request: Any, response_struct: Struct, code: ErrorCode) -> Any:
    """Return a response in which each partition of the request has this error code."""
    TopicResult = response_struct.struct("topics")
    PartitionResult = response_struct.struct("topics.partitions")
    topic_results = []
    for topic in request.topics:
        results = [PartitionResult(partition.partition_index, code) for partition in topic.partitions]
        topic_results.append(TopicResult(topic.name, topic.topic_id, results))
    return response_struct.cls(topics=topic_results)
