"""Finds what a topic has lost of its history, for seeks, and for handlers that need all of it.

    offsets   0 ─ deleted ─ log start ─ thinned ─ end of the gap ─ whole ─ end of the log

Retention and trims move the log start. Behind a record that is still owed, retention thins the log instead
(`engine/janitor/thinning.py`). What compaction or an erasure removes is no loss: no group is meant to read it.
"""

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.moments import format_zoned_time, is_future
from redbroker.admin.reports import catalog
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.base.units import format_count

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.positions import Position
    from redbroker.engine.metadata.topic import Topic

FIND_TIME_S = 5.0
"""The limit for the time of the oldest record, which can be in a bucket. Only sentences need it."""


class Gap(NamedTuple):
    """The beginning of a partition, as far as records were deleted from it."""

    log_start: int
    end: int
    """All records from this offset on are there. It is after `log_start` if the log was thinned."""
    time_ms: int | None
    """About the time of that offset. None if no record is left, or if it is not known."""

    def is_ahead_of(self, offset: int, done_end: int) -> bool:
        """Return whether a group at `offset` would miss records. It has finished later ones up to `done_end`.

        Thinning keeps what a group has not finished. So what it has removed before `done_end` is not missing.
        """
        return offset < self.log_start or done_end < self.end


async def load_gaps(cluster: Cluster, topic: Topic) -> dict[int, Gap]:
    """Return the gap of each partition that has one. Raises KafkaError."""
    gaps = await _load_thinned_gaps(cluster, topic)
    log_starts = {}
    for partition, bounds in enumerate(await cluster.load_bounds(topic, range(topic.partitions))):
        log_start = value_or_raise(bounds).log_start_offset
        if partition in gaps and gaps[partition].end > log_start:
            gaps[partition] = gaps[partition]._replace(log_start=log_start)
        elif log_start > 0:
            log_starts[partition] = log_start
    oldest_times = await _find_oldest_times(cluster, topic, log_starts)
    for partition, log_start in log_starts.items():
        gaps[partition] = Gap(log_start, end=log_start, time_ms=oldest_times.get(partition))
    return gaps


def describe_gaps(topic_name: str, gaps: Collection[Gap]) -> str:
    """Return a clause that says what is deleted, and since when the topic has records."""
    records = format_count(sum(gap.end for gap in gaps), "record")
    clause = f"{topic_name} no longer has its whole history: retention or a trim has deleted up to {records}"
    times = [gap.time_ms for gap in gaps if gap.time_ms is not None]
    return f"{clause} from before {format_zoned_time(max(times))}" if times else clause


async def describe_seek(cluster: Cluster, position: Position, offsets: Mapping[TopicPartition, int]) -> list[str]:
    """Return a warning for each topic in which a seek to `position` asks for deleted records. It moves to `offsets`.

    A `KafkaError` is not raised, but described: a failed warning must not prevent the seek.
    """
    warnings = []
    for topic_name in sorted({partition.topic for partition in offsets}):
        try:
            gaps = await load_gaps(cluster, cluster.get_topics()[topic_name])
        except KafkaError as error:
            warnings.append(f"It is unknown whether {topic_name} still has these records: {error.message}")
            continue
        missed_gaps = []
        for partition, gap in gaps.items():
            offset = offsets.get(TopicPartition(topic_name, partition))
            if offset is not None and _reaches_into(gap, position, offset):
                missed_gaps.append(gap)
        if missed_gaps:
            loss = describe_gaps(topic_name, missed_gaps)
            warnings.append(f"{loss}. The group gets only those that are left, even if it has whole_history=True.")
    return warnings


def _reaches_into(gap: Gap, position: Position, offset: int) -> bool:
    """Return whether `position` asks for records of a gap. `offset` is its place in the log, so never before it."""
    match position.kind:
        case "start":
            return True
        case "time":
            return not is_future(position.value) if gap.time_ms is None else position.value < gap.time_ms
        case "offset":
            return position.value < gap.end
        case "last":
            return position.value > 0 and offset <= gap.end
        case "shift":
            return position.value < 0 and offset <= gap.end
        case "end":
            return False


async def _load_thinned_gaps(cluster: Cluster, topic: Topic) -> dict[int, Gap]:
    """Return the gaps that thinning has left, without their log start."""
    try:
        rows = await cluster.load_report(catalog.TOPIC_THINNED, topic.name)
    except KafkaError as error:
        if error.code is not ErrorCode.UNSUPPORTED_VERSION:  # Apache Kafka, or a worker that does not thin
            raise
        return {}
    return {partition: Gap(0, end, time_ms + 1) for partition, end, time_ms in rows}


async def _find_oldest_times(cluster: Cluster, topic: Topic, partitions: Collection[int]) -> dict[int, int]:
    """Return the time of the first record of these partitions, as far as they have one that can be read."""
    if not partitions:
        return {}
    times = {}
    with suppress(KafkaError, TimeoutError):
        async with asyncio.timeout(FIND_TIME_S):
            matches = await cluster.find_time(topic, partitions, 0)
        for partition, match in zip(partitions, matches, strict=True):
            if isinstance(match, tuple):
                times[partition] = match[1]
    return times
