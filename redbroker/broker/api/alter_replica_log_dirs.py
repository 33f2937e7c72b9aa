"""AlterReplicaLogDirs: Accepts the only log directory for the partitions that the worker leads (KIP-113).

* Success means that DescribeLogDirs of this worker has the partition in this directory (docs/internals/decisions/0037).
* The checks are Kafka's, in its order: the length of the name, the directory, the partition. A partition that another
  worker leads is REPLICA_NOT_AVAILABLE.
* If a partition occurs twice, its last directory counts. v2 is flexible.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import refresh_topics
from redbroker.broker.requests.config_resources import format_log_dir
from redbroker.broker.requests.pacing import iterate_in_turns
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
    """Return for each partition whether this worker already has it in the requested directory. Nothing is moved."""
    await refresh_topics(ctx)
    only_directory = format_log_dir(ctx.settings)
    codes: dict[str, dict[int, ErrorCode]] = defaultdict(dict)
    async for path, topic_name, index in iterate_in_turns(iterate_moves(request)):
        codes[topic_name][index] = check_move(topic_name, index, ctx, directory_exists=path == only_directory)
    return build_response(codes)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    codes: dict[str, dict[int, ErrorCode]] = defaultdict(dict)
    for _, topic_name, index in iterate_moves(request):
        codes[topic_name][index] = error.code
    return build_response(codes)


def iterate_moves(request: Any) -> Iterator[tuple[str, str, int]]:
    """Yield the target directory, the topic name and the index of each partition in the request."""
    for directory in request.dirs:
        for topic in directory.topics:
            for index in topic.partitions:
                yield directory.path, topic.name, index


def check_move(topic_name: str, index: int, ctx: RequestContext, *, directory_exists: bool) -> ErrorCode:
    """Return the error code for a request to move a partition to a log directory.

    The code is NONE if the directory exists and this worker leads the partition. A worker has only one directory, so
    the partition is then already there.
    """
    if len(topic_name) + len(f"-{index}") > NAME_LENGTH_MAX:
        return ErrorCode.INVALID_TOPIC_EXCEPTION
    if not directory_exists:
        return ErrorCode.LOG_DIR_NOT_FOUND
    topic = ctx.engine.topics.get(topic_name)
    if topic is None or not 0 <= index < topic.partitions:
        return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    is_leader = ctx.engine.workers.leader(topic_name, index).node_id == ctx.broker.node_id
    return ErrorCode.NONE if is_leader else ErrorCode.REPLICA_NOT_AVAILABLE


def build_response(codes: dict[str, dict[int, ErrorCode]]) -> Any:
    """Return the response with these error codes, which are given by topic name and partition."""
    topic_results = []
    for topic_name, codes_by_partition in codes.items():
        results = [PartitionResult(index, code) for index, code in codes_by_partition.items()]
        topic_results.append(TopicResult(topic_name, results))
    return Response(results=topic_results)
