"""DescribeLogDirs: Returns the size of partitions, and the total and free memory of Redis.

* A worker has one log directory. Its name is the storage URL without the password.
* A worker only returns the partitions that it leads. Tools add up all workers, and so count each partition once.
* The size is the number of bytes in the partition's stream. As in Kafka, tiered records do not count.
* Null topics mean all. Unknown partitions are omitted.
* If a size cannot be read, the directory has the error KAFKA_STORAGE_ERROR.
* v2 is flexible, v3 adds an error for the whole response, v4 total and usable bytes: the `maxmemory` of all masters
  and how much of it is free. If a master has no limit, both are -1 (unknown).
* v5 adds whether a directory accepts no new partitions (KIP-1066). This is always false.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import refresh_topics
from redbroker.broker.requests.config_resources import format_log_dir
from redbroker.broker.requests.pacing import PARTITIONS_PER_CALL
from redbroker.engine.metadata.topic import Topic
from redbroker.security.permissions import Permission

API = api(
    key=35,
    name="DescribeLogDirs",
    versions="1-5",
    flexible="2+",
    request_permission=Permission.DESCRIBE_CLUSTER,
    request="""
        topics           []    0+  ?0+
            topic        str
            partitions   []i32
    """,
    response="""
        throttle_time_ms i32
        error_code       i16   3+
        results          []
            error_code   i16
            log_dir      str
            topics       []
                name     str
                partitions []
                    partition_index i32
                    partition_size i64
                    offset_lag i64
                    is_future_key bool
            total_bytes  i64   4+  =-1
            usable_bytes i64   4+  =-1
            is_cordoned  bool  5+
    """,
)
Response = API.Response
Result = API.response.struct("results")
TopicResult = API.response.struct("results.topics")
PartitionResult = API.response.struct("results.topics.partitions")
TOPIC_DELETED = (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID)
UNKNOWN_BYTES = -1
MEMORY_SINCE = 4


@API
async def describe_log_dirs(request: Any, ctx: RequestContext) -> Any:
    """Return the only log directory, with the size of each requested partition that this worker leads."""
    await refresh_topics(ctx)
    results_by_topic: dict[str, list[Any]] = defaultdict(list)
    directory_result = Result(log_dir=format_log_dir(ctx.settings))
    for chunk in split_into_chunks(list_led_partitions(request, ctx), PARTITIONS_PER_CALL):
        chunk_bounds = await ctx.engine.log.bounds(chunk)
        for (topic, partition), bounds in zip(chunk, chunk_bounds, strict=True):
            if not isinstance(bounds, KafkaError):
                results_by_topic[topic.name].append(
                    PartitionResult(partition_index=partition, partition_size=bounds.nbytes)
                )
            elif bounds.code not in TOPIC_DELETED:
                directory_result.error_code = ErrorCode.KAFKA_STORAGE_ERROR
    directory_result.topics = [
        TopicResult(name=name, partitions=partitions) for name, partitions in results_by_topic.items()
    ]
    if ctx.version >= MEMORY_SINCE:
        directory_result.total_bytes, directory_result.usable_bytes = await load_memory_bytes(ctx)
    return Response(results=[directory_result])


def list_led_partitions(request: Any, ctx: RequestContext) -> list[tuple[Topic, int]]:
    """Return the requested partitions that exist and that this worker leads, each once. Null topics mean all."""
    topics = ctx.engine.topics
    requested: list[tuple[Topic, Iterable[int]]] = []
    if request.topics is None:
        requested = [(topic, range(topic.partitions)) for topic in topics.all().values()]
    else:
        for requested_topic in request.topics:
            topic = topics.get(requested_topic.topic)
            if topic:
                requested.append((topic, requested_topic.partitions))
    existing_partitions = {}  # a dict, to drop duplicates and keep the order
    for topic, indexes in requested:
        for index in indexes:
            if 0 <= index < topic.partitions:
                existing_partitions[topic.name, index] = (topic, index)
    node_id = ctx.broker.node_id
    workers = ctx.engine.workers
    return [
        (topic, index)
        for topic, index in existing_partitions.values()
        if workers.leader(topic.name, index).node_id == node_id
    ]


async def load_memory_bytes(ctx: RequestContext) -> tuple[int, int]:
    """Return the total and the usable bytes of all Redis masters. What Redis can evict counts as usable.

    Both are `UNKNOWN_BYTES` if a master has no limit or does not reply.
    """
    masters = await ctx.engine.status.load_masters()
    if not masters:
        return UNKNOWN_BYTES, UNKNOWN_BYTES
    total_bytes = 0
    free_bytes = 0
    for master in masters.values():
        info = master.info if master else {}
        used_bytes = int(info.get("used_memory", 0))
        limit_bytes = int(info.get("maxmemory", 0))
        if not limit_bytes:
            return UNKNOWN_BYTES, UNKNOWN_BYTES
        total_bytes += limit_bytes
        free_bytes += max(0, limit_bytes - used_bytes)
    evictable_bytes = sum(ctx.engine.pressure.evictable.values())
    return total_bytes, free_bytes + evictable_bytes
