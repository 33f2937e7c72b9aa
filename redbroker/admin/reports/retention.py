"""Reports about what a new retention would delete. `admin/config_effects.py` turns them into sentences."""

import time
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypedDict

from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.dead_letters import count_open_letters, load_open_dead_letters
from redbroker.admin.reports.topics import require_topic
from redbroker.base.errors import UsageError, value_or_raise
from redbroker.engine.janitor.open_letters import has_default_letter_retention
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic


class OverdueLettersRow(TypedDict):
    """The dead letters of a group that are older than the retention of their topic, and stay because they are open."""

    topic: str
    group: str | None
    """None if the reader may not see it, or may not read the topic. Then `topic` is empty, and `open` is 0."""
    open: int


@dataclass
class Readers:
    """The groups that read a topic or have dead letters in it, and whether any of its records are dead letters now."""

    groups: set[str] = field(default_factory=set)
    has_dead_letters: bool = False


async def load_all_readers(engine: Engine) -> defaultdict[str, Readers]:
    """Return the readers by topic, so that a change of all topics reads each group only once. Raises KafkaError."""
    readers = defaultdict[str, Readers](Readers)
    names = [group.name for group in await engine.groups.list()]
    for name, group_lag in zip(names, map(value_or_raise, await engine.lags.read(names)), strict=True):
        for partition in group_lag.partitions:
            readers[partition.topic].groups.add(name)
    for row in await load_open_dead_letters(engine, ReportRequest()):
        if row["group"]:
            readers[row["topic"]].groups.add(row["group"])
        for source in row.get("sources", {}):
            readers[source].has_dead_letters = True
    return readers


async def load_overdue_letters(engine: Engine, request: ReportRequest) -> list[OverdueLettersRow]:
    """Return the dead letters that would expire if a user limited the age of the topic in which they have failed."""
    all_letters = await load_open_dead_letters(engine, ReportRequest())  # hidden ones are lost, too
    names = {row["topic"] for row in all_letters if request.name in row.get("sources", {})}
    rows: list[OverdueLettersRow] = []
    for topic in filter(None, map(engine.topics.get, sorted(names))):
        if not topic.deleting or topic.retention_ms < 0 or not has_default_letter_retention(engine.topics, topic):
            continue
        failures = await count_open_letters(engine, topic, await _find_expired_ranges(engine, topic))
        counts = Counter[str]()
        for failure, count in failures.items():
            if failure and failure.source == request.name:
                counts[failure.group] += count
        for group, count in counts.items():
            if request.sees_group(group) and request.allows(Permission.READ_TOPIC, topic.name):
                rows.append({"topic": topic.name, "group": group, "open": count})
            else:
                rows.append({"topic": "", "group": None, "open": 0})
    return rows


async def _find_expired_ranges(engine: Engine, topic: Topic) -> list[tuple[int, int, int]]:
    """Return the offsets of each partition whose records are older than the topic's retention.ms."""
    cutoff_ms = max(0, time.time_ns() // 1_000_000 - topic.retention_ms)
    partitions = range(topic.partitions)
    all_bounds = await engine.log.bounds([(topic, partition) for partition in partitions])
    results = await engine.log.find_time([(topic, partition, cutoff_ms) for partition in partitions])
    ranges = []
    for partition, bounds, result in zip(partitions, map(value_or_raise, all_bounds), results, strict=True):
        first_young = value_or_raise(result)
        end = bounds.high_watermark if first_young is None else first_young[0]
        ranges.append((partition, bounds.log_start_offset, end))
    return ranges


async def load_local_starts(engine: Engine, request: ReportRequest) -> list[int]:
    """Return for each partition the offset before which only the bucket has its records."""
    topic = await require_topic(engine, request)
    starts = []
    for partition in range(topic.partitions):
        state = await engine.log.partitions.load_state(engine.log.partitions.get(topic, partition))
        starts.append(state.local_start_offset)
    return starts


async def load_starts_by_size(engine: Engine, request: ReportRequest) -> list[int]:
    """Return for each partition the offset before which the option `bytes`, as retention.bytes, deletes, or 0."""
    topic = await require_topic(engine, request)
    typed_limit = request.options.get("bytes", "")
    if not typed_limit.isdecimal() or len(typed_limit) > 19:
        raise UsageError("The option bytes must be a whole number.")
    limit = int(typed_limit)
    statuses = await engine.status.load_partitions([(topic, partition) for partition in range(topic.partitions)])
    starts = []
    for partition, status in enumerate(statuses):
        if status is None or not status.bucket_bytes:
            starts.append(await _search_index(engine, topic, partition, limit))
        else:  # Redis has no index of the records in the bucket, so this takes them all to have one size
            deleted_share = max(0.0, 1 - limit / (status.bucket_bytes + status.nbytes))
            starts.append(round(status.log_start_offset * (1 - deleted_share) + status.log_end_offset * deleted_share))
    return starts


async def _search_index(engine: Engine, topic: Topic, partition: int, limit: int) -> int:
    """Return the offset after the last entry of the time index that `limit` bytes follow, as `expired.lua` does."""
    keys = engine.log.partitions.get(topic, partition).keys
    written = int(await engine.storage.call(keys.state, "HGET", keys.state, "written") or 0)
    start = 0
    low = 0
    high = await engine.storage.call(keys.times, "ZCARD", keys.times) if written > limit else 0
    while low < high:
        middle = (low + high) // 2
        entries = await engine.storage.call(keys.times, "ZRANGE", keys.times, middle, middle)
        if not entries:  # retention has just shortened the index
            high = middle
            continue
        last_offset, written_there = entries[0].split(b":")[:2]
        if int(written_there) <= written - limit:
            low = middle + 1
            start = int(last_offset) + 1
        else:
            high = middle
    return start
