"""AlterReplicaLogDirs: Accepts the only log directory for the partitions that the worker leads (KIP-113).

* Success means that DescribeLogDirs of this worker has the partition in this directory (docs/internals/decisions/0037).
* The checks are Kafka's, in its order: the length of the name, the directory, the partition. A partition that another
  worker leads is REPLICA_NOT_AVAILABLE.
* If a partition occurs twice, its last directory counts. v2 is flexible.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import in_turns, refresh_topics
from redbroker.broker.requests.config_resources import log_dir
from redbroker.security.permissions import Permission

API = api(
    key=34,
    name="AlterReplicaLogDirs",
    versions="1-2",
    flexible="2+",
    request_permission=Permission.ALTER_CLUSTER,
    request="""
        dirs             []
            path         str
            topics       []
                name     str
                partitions []i32
    """,
    response="""
        throttle_time_ms i32
        results          []
            topic_name   str
            partitions   []
                partition_index i32
                error_code i16
    """,
)
Response = API.Response
TopicResult = API.response.struct("results")
PartitionResult = API.response.struct("results.partitions")

NAME_LENGTH_MAX = 215
"""The longest `TOPIC-PARTITION` that Kafka moves. It appends 40 characters for the name of a folder."""


@API
async def alter_replica_log_dirs(request: Any, ctx: RequestContext) -> Any:
    await refresh_topics(ctx)
    only = log_dir(ctx.settings)
    codes: dict[str, dict[int, ErrorCode]] = defaultdict(dict)
    async for path, name, index in in_turns(moves(request)):
        codes[name][index] = partition_error(name, index, path == only, ctx)
    return response(codes)


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    codes: dict[str, dict[int, ErrorCode]] = defaultdict(dict)
    for _, name, index in moves(request):
        codes[name][index] = error.code
    return response(codes)


def moves(request: Any) -> Iterator[tuple[str, str, int]]:
    """Yield the directory, the topic and the number of each partition."""
    return ((to.path, topic.name, index) for to in request.dirs for topic in to.topics for index in topic.partitions)


def partition_error(name: str, index: int, directory_exists: bool, ctx: RequestContext) -> ErrorCode:
    if len(name) + len(f"-{index}") > NAME_LENGTH_MAX:
        return ErrorCode.INVALID_TOPIC_EXCEPTION
    if not directory_exists:
        return ErrorCode.LOG_DIR_NOT_FOUND
    topic = ctx.engine.topics.get(name)
    if topic is None or not 0 <= index < topic.partitions:
        return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    leads = ctx.engine.workers.leader(name, index).node_id == ctx.broker.node_id
    return ErrorCode.NONE if leads else ErrorCode.REPLICA_NOT_AVAILABLE


def response(codes: dict[str, dict[int, ErrorCode]]) -> Any:
    """Return the response with these errors, by topic and partition."""
    return Response(
        results=[TopicResult(name, [PartitionResult(*each) for each in found.items()]) for name, found in codes.items()]
    )
