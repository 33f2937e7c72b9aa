"""What OffsetCommit and TxnOffsetCommit share: they store offsets, and return an error for each partition."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import find_topics, with_partition
from redbroker.engine.groups.offsets import Commit
from redbroker.security.permissions import Permission
from redbroker.wire.schema import Struct


async def store_offsets(
    request: Any,
    struct: Struct,
    ctx: RequestContext,
    store: Callable[[list[Commit]], Awaitable[Sequence[Any]]],
    code_of: Callable[[KafkaError], ErrorCode],
    *,
    by_id: bool,
) -> Any:
    """Call `store` with the offsets of existing partitions, and return a response of this `struct` with all errors.

    `store` returns an error or None for each; what it raises applies to all of them. `code_of` returns the error code
    for this client. `by_id`: the request contains topic ids instead of names.
    """
    response = response_with(request, struct, ErrorCode.NONE)
    commits = []
    results = []
    keys = [each.topic_id if by_id else each.name for each in request.topics]
    topics = await find_topics(ctx, Permission.READ_TOPIC, keys)
    for wanted, found, topic_result in zip(request.topics, topics, response.topics, strict=True):
        for each, result in zip(wanted.partitions, topic_result.partitions, strict=True):
            topic = with_partition(found, each.partition_index)
            if isinstance(topic, ErrorCode):
                result.error_code = code_of(KafkaError(topic))
                continue
            offset = each.committed_offset
            epoch = each.committed_leader_epoch
            metadata = each.committed_metadata or ""
            commits.append(Commit(topic.name, each.partition_index, offset, epoch, metadata))
            results.append(result)
    if not commits and ErrorCode.TOPIC_AUTHORIZATION_FAILED in topics:
        ctx.slow_down()
    try:
        errors = await store(commits) if commits else ()
    except KafkaError as of_all:
        errors = [of_all] * len(commits)
    for result, error in zip(results, errors, strict=True):
        if error is not None:
            result.error_code = code_of(error)
    return response


def response_with(request: Any, struct: Struct, code: ErrorCode) -> Any:
    """Return a response in which each partition of the request has this code."""
    Topic = struct.struct("topics")
    Partition = struct.struct("topics.partitions")
    topics = [
        Topic(topic.name, topic.topic_id, [Partition(each.partition_index, code) for each in topic.partitions])
        for topic in request.topics
    ]
    return struct.cls(topics=topics)
