"""What OffsetCommit and TxnOffsetCommit share: they store offsets, and return an error for each partition."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from redbroker.broker.authorizer import Right
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import find_topics
from redbroker.engine.groups.offsets import Commit
from redbroker.errors import ErrorCode, KafkaError


async def store_offsets(
    request: Any, response: Any, ctx: RequestContext, store: Callable[[list[Commit]], Awaitable[Sequence[Any]]],
    code_of: Callable[[KafkaError], ErrorCode], *, by_id: bool,
) -> None:  # fmt: skip
    """Call `store` with the offsets of existing partitions, and write all errors into the response.

    `store` returns an error or None for each; what it raises applies to all of them. `code_of` returns the error code
    for this client. `by_id`: the request contains topic ids instead of names.
    """
    commits, results = [], []
    keys = [each.topic_id if by_id else each.name for each in request.topics]
    topics = await find_topics(ctx, Right.READ_TOPIC, keys)
    for wanted, topic, topic_result in zip(request.topics, topics, response.topics, strict=True):
        for each, result in zip(wanted.partitions, topic_result.partitions, strict=True):
            if isinstance(topic, ErrorCode):
                result.error_code = code_of(KafkaError(topic))
            elif not 0 <= each.partition_index < topic.partitions:
                result.error_code = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
            else:
                metadata = each.committed_metadata or ""
                commits.append(
                    Commit(
                        topic.name, each.partition_index, each.committed_offset, each.committed_leader_epoch, metadata
                    )
                )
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
