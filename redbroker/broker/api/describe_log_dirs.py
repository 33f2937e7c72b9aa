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

from __future__ import annotations

from collections import defaultdict
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import CHUNK, refresh_topics
from redbroker.broker.requests.config_resources import log_dir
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
UNKNOWN = -1


@API
async def describe_log_dirs(request: Any, ctx: RequestContext) -> Any:
    await refresh_topics(ctx)
    sizes: dict[str, list[Any]] = defaultdict(list)
    result = Result(log_dir=log_dir(ctx.settings))
    for chunk in split_into_chunks(led_partitions(request, ctx), CHUNK):
        for (topic, partition), bounds in zip(chunk, await ctx.engine.log.bounds(chunk), strict=True):
            if not isinstance(bounds, KafkaError):
                sizes[topic.name].append(PartitionResult(partition_index=partition, partition_size=bounds.nbytes))
            elif bounds.code not in TOPIC_DELETED:
                result.error_code = ErrorCode.KAFKA_STORAGE_ERROR
    result.topics = [TopicResult(name=name, partitions=partitions) for name, partitions in sizes.items()]
    if ctx.version >= 4:
        result.total_bytes, result.usable_bytes = await memory(ctx)
    return Response(results=[result])


def led_partitions(request: Any, ctx: RequestContext) -> list[tuple[Topic, int]]:
    """Return the wanted partitions that exist and that this worker leads, each once."""
    topics = ctx.engine.topics
    if request.topics is None:
        wanted = ((topic, range(topic.partitions)) for topic in topics.all().values())
    else:
        wanted = ((topic, each.partitions) for each in request.topics if (topic := topics.get(each.topic)))
    node_id = ctx.broker.node_id
    leader = ctx.engine.workers.leader
    distinct = {
        (topic.name, partition): (topic, partition)
        for topic, partitions in wanted
        for partition in partitions
        if 0 <= partition < topic.partitions
    }
    return [each for (name, partition), each in distinct.items() if leader(name, partition).node_id == node_id]


async def memory(ctx: RequestContext) -> tuple[int, int]:
    """Return the total and usable bytes of all masters, or `UNKNOWN` if a master has no limit or does not answer."""
    infos = [master.info if master else {} for master in (await ctx.engine.status.masters()).values()]
    masters = [(int(info.get("used_memory", 0)), int(info.get("maxmemory", 0))) for info in infos]
    if not masters or not all(limit for _, limit in masters):
        return UNKNOWN, UNKNOWN
    evictable = sum(ctx.engine.pressure.evictable.values())
    return sum(limit for _, limit in masters), evictable + sum(max(0, limit - used) for used, limit in masters)
