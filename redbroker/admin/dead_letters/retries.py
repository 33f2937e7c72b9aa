"""Finds the records that wait for their next attempt in retry topics."""

import asyncio
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.admin.counts import count_records_between
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.records.nearest import read_nearest_record
from redbroker.base.errors import value_or_raise
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.client.failure_headers import parse_history
from redbroker.client.types import ConsumerRecord
from redbroker.engine.groups.lag import find_first_unread_offset

if TYPE_CHECKING:
    from redbroker.client.failure_headers import History
    from redbroker.engine.metadata.topic import Topic

RETRY_TOPIC = re.compile(r".+\.retry-[0-9]+")
TOPICS_AT_ONCE = 50


class WaitingRetries(NamedTuple):
    """The records that wait in one retry topic."""

    topic: str
    origin: str
    """The topic that the newest one came from."""
    group: str
    records: int
    next_ms: int
    """When the next one is due. In the past, if no process handles them."""
    last_ms: int
    """When the last one is due."""
    members: int
    """Members of the group. Without any, the records wait until an app of the group starts."""


async def find_waiting_retries(cluster: OverRedis) -> list[WaitingRetries]:
    """Return a summary of each retry topic that has unread records, sorted by name."""
    topics = [topic for name, topic in sorted(cluster.get_topics().items()) if RETRY_TOPIC.fullmatch(name)]
    summaries: list[WaitingRetries | None] = []
    for chunk in split_into_chunks(topics, TOPICS_AT_ONCE):
        summaries += await asyncio.gather(*(_summarize_topic(cluster, topic) for topic in chunk))
    return [summary for summary in summaries if summary]


async def _summarize_topic(cluster: OverRedis, topic: Topic) -> WaitingRetries | None:
    """Return what waits in a retry topic, or None if nothing does. The headers of its last records name its group."""
    engine = cluster.engine
    partitions = range(topic.partitions)
    results = await engine.log.bounds([(topic, partition) for partition in partitions])
    logs = [value_or_raise(result) for result in results]
    last_offsets = {
        partition: log.high_watermark - 1
        for partition, log in enumerate(logs)
        if log.high_watermark > log.log_start_offset
    }
    newest_histories = await _read_histories(cluster, topic, last_offsets, step=-1)
    if not newest_histories:
        return None

    group_name = newest_histories[0].group
    commits = await engine.offsets.fetch(
        group_name, [TopicPartition(topic.name, partition) for partition in partitions]
    )
    ends = {partition: logs[partition].high_watermark for _, partition in commits}
    open_records = {}
    for key, commit in commits.items():
        start = find_first_unread_offset(commit, logs[key.partition])
        end = ends[key.partition]
        open_records[key.partition] = await engine.positions.load_open(group_name, key, commit, start, end)
    # A group can have finished records after its committed offset. So its commit lists the unfinished ones before
    # `rest_start`. From there on, all are unfinished, and are counted in the log.
    rest_starts = {partition: records.rest_start for partition, records in open_records.items()}
    rest_counts = await count_records_between(cluster, topic, rest_starts, ends)
    unread_count = sum(rest_counts.values()) + sum(records.listed_count for records in open_records.values())
    if not unread_count:
        return None

    starts = {partition: records.first_offset for partition, records in open_records.items()}
    first_unread_offsets = {partition: start for partition, start in starts.items() if start < ends[partition]}
    oldest_histories = await _read_histories(cluster, topic, first_unread_offsets, step=1)
    group = await engine.groups.get(group_name)
    return WaitingRetries(
        topic=topic.name,
        origin=newest_histories[0].topic,
        group=group_name,
        records=unread_count,
        next_ms=min(history.due_ms for history in oldest_histories or newest_histories),
        last_ms=max(history.due_ms for history in newest_histories),
        members=len(group.members) if group else 0,
    )


async def _read_histories(
    cluster: OverRedis, topic: Topic, offsets: Mapping[int, int], *, step: Literal[1, -1]
) -> list[History]:
    """Return the retry history of the record at an offset of each partition. Unreadable ones are left out.

    If a transaction marker is at the offset, the next (`step` 1) or previous (-1) record is taken.
    """
    histories = []
    for partition, offset in offsets.items():
        record = await read_nearest_record(cluster, topic, partition, offset, step)
        if record:
            histories.append(parse_history(ConsumerRecord(topic.name, partition, *record)))
    return histories
