"""ListOffsets: Returns the first or the last offset of partitions, or the offset at a timestamp.

| timestamp | since | offset in the response |
|---|---|---|
| -1 latest | v1 | the high watermark, for read_committed the last stable offset |
| -2 earliest | v1 | the log start offset |
| -3 maximum | v7 | the offset of the record with the largest timestamp (KIP-734) |
| -4 earliest local | v8 | the first offset in Redis (KIP-405) |
| -5 latest tiered | v9 | the last offset in the bucket, or -1 (KIP-1005) |
| -6 earliest pending upload | v11 | the first offset that is not in the bucket yet, or -1 (KIP-1023) |
| >= 0 | v1 | the offset of the first record with this or a later timestamp, or -1 |

* Each partition has its own error. A special timestamp in an older version is UNSUPPORTED_VERSION, a partition that
  occurs twice INVALID_REQUEST.
* If a topic is not tiered, -4 returns the log start offset, and -5 and -6 return -1.
* For read_committed, a record at or after the last stable offset is not found.
* From v4 on, current_leader_epoch is checked: FENCED_LEADER_EPOCH or UNKNOWN_LEADER_EPOCH.
* The leader epoch of the log start offset is always -1 (unknown). It may be older than the current one, and clients
  would compare it to detect lost records.
* v2 adds the isolation level, v6 is flexible, v10 adds timeout_ms, which is not used.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import find_topics, outdated, with_partition
from redbroker.broker.state.leader_epochs import check_leader_epoch
from redbroker.engine.log.log import Bounds
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.tier.status import tier_offsets
from redbroker.security.permissions import Permission

API = api(
    key=2,
    name="ListOffsets",
    versions="1-11",
    flexible="6+",
    resource_permissions=(Permission.DESCRIBE_TOPIC,),
    request="""
        replica_id                    i32
        isolation_level               i8   2+
        topics                        []
            name                      str
            partitions                []
                partition_index       i32
                current_leader_epoch  i32  4+  =-1
                timestamp             i64
        timeout_ms                    i32  10+
    """,
    response="""
        throttle_time_ms              i32  2+
        topics                        []
            name                      str
            partitions                []
                partition_index       i32
                error_code            i16
                timestamp             i64  =-1
                offset                i64  =-1
                leader_epoch          i32  4+  =-1
    """,
)
Response = API.Response
TopicResult = API.response.struct("topics")
PartitionResult = API.response.struct("topics.partitions")

READ_COMMITTED = 1
LATEST = -1
EARLIEST = -2
MAXIMUM = -3
EARLIEST_LOCAL = -4
LATEST_TIERED = -5
EARLIEST_PENDING_UPLOAD = -6
TIERED = {EARLIEST_LOCAL: 0, LATEST_TIERED: 2, EARLIEST_PENDING_UPLOAD: 4}
"""The timestamps that ask for one of `TierOffsets`, and its index there."""
SINCE = {LATEST: 1, EARLIEST: 1, MAXIMUM: 7, EARLIEST_LOCAL: 8, LATEST_TIERED: 9, EARLIEST_PENDING_UPLOAD: 11}
"""The first version that supports a special timestamp."""


class Found(NamedTuple):
    """The record at a timestamp. -1 means unknown."""

    offset: int = -1
    timestamp: int = -1
    leader_epoch: int = -1


class Lookup(NamedTuple):
    """A partition in the request, and its result in the response."""

    topic: Topic
    wanted: Any
    result: Any


@API
async def list_offsets(request: Any, ctx: RequestContext) -> Any:
    occurrences = Counter((topic.name, each.partition_index) for topic in request.topics for each in topic.partitions)
    response = error_response(request, KafkaError(ErrorCode.NONE), ctx.version)
    lookups = []
    topics = await find_topics(ctx, Permission.DESCRIBE_TOPIC, [each.name for each in request.topics])
    for wanted_topic, found, topic_result in zip(request.topics, topics, response.topics, strict=True):
        for wanted, result in zip(wanted_topic.partitions, topic_result.partitions, strict=True):
            topic = with_partition(found, wanted.partition_index)
            duplicate = occurrences[wanted_topic.name, wanted.partition_index] > 1
            if duplicate and topic is not ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                result.error_code = ErrorCode.INVALID_REQUEST
            elif isinstance(topic, ErrorCode):
                result.error_code = topic
            elif wanted.timestamp < 0 and ctx.version < SINCE.get(wanted.timestamp, ctx.version + 1):
                result.error_code = ErrorCode.UNSUPPORTED_VERSION
            else:
                lookups.append(Lookup(topic, wanted, result))
    if lookups:
        await look_up(lookups, ctx, committed=request.isolation_level == READ_COMMITTED)
    return response


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    topics = [
        TopicResult(topic.name, [PartitionResult(each.partition_index, error.code) for each in topic.partitions])
        for topic in request.topics
    ]
    return Response(topics=topics)


async def look_up(lookups: Sequence[Lookup], ctx: RequestContext, *, committed: bool) -> None:
    """Fill in the results, with at most three pipelines to Redis at the same time."""
    log = ctx.engine.log
    by_time = [each for each in lookups if each.wanted.timestamp >= 0]
    by_maximum = [each for each in lookups if each.wanted.timestamp == MAXIMUM]
    bounds, at_times, at_maximum = await asyncio.gather(
        log.bounds([(topic, wanted.partition_index) for topic, wanted, _ in lookups]),
        log.find_time([(topic, wanted.partition_index, wanted.timestamp) for topic, wanted, _ in by_time]),
        log.find_max_time([(topic, wanted.partition_index) for topic, wanted, _ in by_maximum]),
    )
    found = {
        id(lookup.result): record
        for lookup, record in zip([*by_time, *by_maximum], [*at_times, *at_maximum], strict=True)
    }
    by_tier = [each for each in lookups if each.topic.tiered and each.wanted.timestamp in TIERED]
    if by_tier:
        partitions = [(topic, wanted.partition_index) for topic, wanted, _ in by_tier]
        for lookup, at in zip(by_tier, await tier_offsets(ctx.engine.storage, ctx.settings, partitions), strict=True):
            index = TIERED[lookup.wanted.timestamp]
            found[id(lookup.result)] = at if isinstance(at, KafkaError) else (at[index], -1, at[index + 1])
    for (topic, wanted, result), bound in zip(lookups, bounds, strict=True):
        if isinstance(bound, KafkaError):
            bound = outdated(bound, ctx.engine.topics)
        else:
            ctx.broker.leader_epochs.update(topic, wanted.partition_index, bound.leader_epoch)
            if committed:
                bound = bound._replace(high_watermark=bound.last_stable_offset)
        offset = offset_of(wanted, bound, found.get(id(result)))
        if isinstance(offset, ErrorCode):
            result.error_code = offset
        else:
            result.offset, result.timestamp, result.leader_epoch = offset


def offset_of(
    wanted: Any, bounds: Bounds | KafkaError, record: tuple[int, int, int] | KafkaError | None
) -> Found | ErrorCode:
    """Return the offset for one partition. `record` is what was found for its timestamp, if that needs a search."""
    if isinstance(bounds, KafkaError):
        return bounds.code
    if isinstance(record, KafkaError):
        return record.code
    if error_code := check_leader_epoch(wanted.current_leader_epoch, bounds.leader_epoch):
        return error_code
    if wanted.timestamp == LATEST:
        return Found(bounds.high_watermark, leader_epoch=bounds.leader_epoch)
    if wanted.timestamp in (EARLIEST, EARLIEST_LOCAL):
        return Found(*record) if record else Found(bounds.log_start_offset)
    return Found(*record) if record and record[0] < bounds.high_watermark else Found()
