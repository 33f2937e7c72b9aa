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

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import check_partition, find_topics, translate_outdated_topic
from redbroker.broker.state.leader_epochs import check_leader_epoch
from redbroker.engine.log.log import Bounds
from redbroker.engine.metadata.topic import Topic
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
TIER_TIMESTAMPS = frozenset({EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING_UPLOAD})
"""The special timestamps that ask for one of `TierOffsets`."""
SUPPORTED_SINCE = {LATEST: 1, EARLIEST: 1, MAXIMUM: 7, EARLIEST_LOCAL: 8, LATEST_TIERED: 9, EARLIEST_PENDING_UPLOAD: 11}
"""The first version that supports a special timestamp."""


class FoundOffset(NamedTuple):
    """The record at a timestamp. -1 means unknown."""

    offset: int = -1
    timestamp: int = -1
    leader_epoch: int = -1


class Lookup(NamedTuple):
    """A partition in the request, and its result in the response."""

    topic: Topic
    partition: Any
    result: Any


@API
async def list_offsets(request: Any, ctx: RequestContext) -> Any:
    """Return for each partition the offset that its timestamp asks for, or its error."""
    occurrences: Counter[tuple[str, int]] = Counter()
    for requested_topic in request.topics:
        for partition in requested_topic.partitions:
            occurrences[requested_topic.name, partition.partition_index] += 1
    response = build_error_response(request, KafkaError(ErrorCode.NONE), ctx.version)  # is filled in below
    lookups = []
    topics = await find_topics(ctx, Permission.DESCRIBE_TOPIC, [topic.name for topic in request.topics])
    for requested_topic, topic_or_error, topic_result in zip(request.topics, topics, response.topics, strict=True):
        for partition, result in zip(requested_topic.partitions, topic_result.partitions, strict=True):
            topic = check_partition(topic_or_error, partition.partition_index)
            is_duplicate = occurrences[requested_topic.name, partition.partition_index] > 1
            if is_duplicate and topic is not ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                result.error_code = ErrorCode.INVALID_REQUEST
            elif isinstance(topic, ErrorCode):
                result.error_code = topic
            elif not is_supported(partition.timestamp, ctx.version):
                result.error_code = ErrorCode.UNSUPPORTED_VERSION
            else:
                lookups.append(Lookup(topic, partition, result))
    if lookups:
        await fill_results(lookups, ctx, committed=request.isolation_level == READ_COMMITTED)
        from redbroker.broker.requests.first_positions import note_ends  # the SDK loads this module, too

        note_ends(ctx, collect_ends(lookups))  # in the background: shows later where a new consumer has begun
    return response


def collect_ends(lookups: Sequence[Lookup]) -> dict[TopicPartition, int | None]:
    """Return the end that each successful lookup has found, or None if it has asked for another offset."""
    return {
        TopicPartition(topic.name, result.partition_index): result.offset if partition.timestamp == LATEST else None
        for topic, partition, result in lookups
        if not result.error_code
    }


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return a response in which each partition of the request has this error."""
    topic_results = []
    for topic in request.topics:
        results = [PartitionResult(partition.partition_index, error.code) for partition in topic.partitions]
        topic_results.append(TopicResult(topic.name, results))
    return Response(topics=topic_results)


def is_supported(timestamp: int, version: int) -> bool:
    """Return True for a real timestamp, and for a special (negative) one that this version of the API has."""
    if timestamp >= 0:
        return True
    return timestamp in SUPPORTED_SINCE and version >= SUPPORTED_SINCE[timestamp]


async def fill_results(lookups: Sequence[Lookup], ctx: RequestContext, *, committed: bool) -> None:
    """Ask Redis, and write the offset or the error of each lookup into its result. Also update the cached epochs.

    At most three pipelines to Redis run at the same time: for the bounds of all partitions, for the searches by
    timestamp, and for the searches for the largest timestamp. Tiered topics may then need their offsets in the bucket.
    With `committed`, the log ends at the last stable offset.
    """
    log = ctx.engine.log
    time_lookups = [lookup for lookup in lookups if lookup.partition.timestamp >= 0]
    maximum_lookups = [lookup for lookup in lookups if lookup.partition.timestamp == MAXIMUM]
    all_bounds, time_records, maximum_records = await asyncio.gather(
        log.bounds([(topic, partition.partition_index) for topic, partition, _ in lookups]),
        log.find_time(
            [(topic, partition.partition_index, partition.timestamp) for topic, partition, _ in time_lookups]
        ),
        log.find_max_time([(topic, partition.partition_index) for topic, partition, _ in maximum_lookups]),
    )
    # The (offset, timestamp, leader epoch) that each search has found. The key is the `id()` of the lookup's result.
    records_by_result: dict[int, tuple[int, int, int] | KafkaError | None] = {}
    for lookup, record in zip([*time_lookups, *maximum_lookups], [*time_records, *maximum_records], strict=True):
        records_by_result[id(lookup.result)] = record
    tier_lookups = [
        lookup for lookup in lookups if lookup.topic.tiered and lookup.partition.timestamp in TIER_TIMESTAMPS
    ]
    if tier_lookups:
        tier_times = [(topic, partition.partition_index, partition.timestamp) for topic, partition, _ in tier_lookups]
        tier_offsets = await ctx.broker.extensions.find_tier_offsets(ctx.engine, tier_times)
        for lookup, tier_offset in zip(tier_lookups, tier_offsets, strict=True):
            records_by_result[id(lookup.result)] = tier_offset

    for (topic, partition, result), bounds in zip(lookups, all_bounds, strict=True):
        if isinstance(bounds, KafkaError):
            bounds = translate_outdated_topic(bounds, ctx.engine.topics)
        else:
            ctx.broker.leader_epochs.update(topic, partition.partition_index, bounds.leader_epoch)
            if committed:
                bounds = bounds._replace(high_watermark=bounds.last_stable_offset)
        offset = choose_offset(partition, bounds, records_by_result.get(id(result)))
        if isinstance(offset, ErrorCode):
            result.error_code = offset
        else:
            result.offset, result.timestamp, result.leader_epoch = offset


def choose_offset(
    partition: Any, bounds: Bounds | KafkaError, record: tuple[int, int, int] | KafkaError | None
) -> FoundOffset | ErrorCode:
    """Return the offset that the timestamp of one partition asks for, or the partition's error code.

    `record` has offset, timestamp and leader epoch. It comes from a search by timestamp or for the largest one, or for
    `TIER_TIMESTAMPS` from the state of a tiered topic. It is None without a match, and for all other requests, such as
    EARLIEST. For read_committed, the caller has put the last stable offset into `bounds.high_watermark`.
    """
    if isinstance(bounds, KafkaError):
        return bounds.code
    if isinstance(record, KafkaError):
        return record.code
    if error_code := check_leader_epoch(partition.current_leader_epoch, bounds.leader_epoch):
        return error_code
    if partition.timestamp == LATEST:
        return FoundOffset(bounds.high_watermark, leader_epoch=bounds.leader_epoch)
    found_offset = FoundOffset(*record) if record else None
    if partition.timestamp in (EARLIEST, EARLIEST_LOCAL):  # the two differ only in a tiered topic
        return found_offset or FoundOffset(bounds.log_start_offset)
    if found_offset and found_offset.offset < bounds.high_watermark:
        return found_offset
    return FoundOffset()  # there is no such record, or consumers cannot read it yet
