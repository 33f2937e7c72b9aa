"""The open dead letters of each group: those that were neither resent nor dismissed.

A dead-letter topic can have any name, and several groups can share one. So the records decide: the newest one shows
what a topic is, and the headers of each open one name its group. A process remembers what it has read, because pages
ask every few seconds. Jobs can be large, so the topics of a queue are known by their names, and are not read.
Retry topics are not read either. Nothing stores which topics a group has used as `dlq` in the past, so even the report
about one group looks at all other topics.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, TypedDict
from weakref import WeakKeyDictionary

from redbroker.admin.reports.topics import count_records_in_ranges
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.retry_topics import USUAL_DEAD_LETTER_TOPIC, recognise_retry_topics
from redbroker.base.types import split_into_chunks
from redbroker.engine.groups.renames import find_new_name
from redbroker.engine.log.dead_letter_marks import load_partition_marks
from redbroker.engine.log.log import Read, ReadResult, gather_results
from redbroker.engine.metadata.configs import queue_of
from redbroker.engine.shares.dead_letters import PREFIX as KAFKA_PREFIX
from redbroker.security.permissions import Permission
from redbroker.wire.records import Record, iter_records, read_header

if TYPE_CHECKING:
    from redbroker.admin.reports import PartitionRange, ReportRequest
    from redbroker.engine import Engine
    from redbroker.engine.log.log import Bounds, StoredBatch
    from redbroker.engine.log.offset_ranges import OffsetRanges
    from redbroker.engine.metadata.topic import Topic

TOPICS_AT_ONCE = 50
ORDINARY_S = 300.0
"""A topic whose newest record was no dead letter is examined again after this time."""
MARKERS_MAX = 8
"""How many transaction markers may follow the newest record."""
READ_BYTES = 1 << 20
READS_MAX = 8
"""Reads of one partition for one report. The next report of this process continues there."""
REMEMBERED_MAX = 10_000
"""The group is known for about so many open dead letters of a topic: the oldest ones."""
GONE = (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID)


class DeadLetterRow(TypedDict):
    """The open dead letters of one group in one topic. The rows of a topic add up to all its open dead letters."""

    topic: str
    group: str | None
    """None for those whose group is not known, or hidden from the reader."""
    open: int
    is_partial: bool
    """True if the topic has too many to read them all. Then the group may have more."""


class _Failure(NamedTuple):
    """Which group has given up on a record, and in which topic it has read it."""

    group: str
    source: str


@dataclass
class _Scan:
    """The open records of a partition before `next_offset`. One without the headers of a dead letter has None."""

    next_offset: int = 0
    failures_by_offset: dict[int, _Failure | None] = field(default_factory=dict)


@dataclass
class _Memory:
    """What a process has read so far."""

    ordinary_until_s: dict[Topic, float] = field(default_factory=dict)
    scans: dict[Topic, dict[int, _Scan]] = field(default_factory=dict)
    """It has each known dead-letter topic."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


_memories = WeakKeyDictionary["Engine", _Memory]()


async def load_open_dead_letters(engine: Engine, request: ReportRequest) -> list[DeadLetterRow]:
    """Return the open dead letters in the topics that the reader may read, by topic and group. Raises KafkaError."""
    await engine.topics.reload()
    groups = await engine.groups.list()
    retry_topics = recognise_retry_topics(engine.topics.all(), [group.name for group in groups])
    memory = _memories.setdefault(engine, _Memory())
    rows: list[DeadLetterRow] = []
    async with memory.lock:
        all_topics = {topic for topic in engine.topics.all().values() if topic.name not in retry_topics}
        now_s = time.monotonic()
        memory.scans = {topic: scans for topic, scans in memory.scans.items() if topic in all_topics}
        memory.ordinary_until_s = {topic: end_s for topic, end_s in memory.ordinary_until_s.items() if end_s > now_s}
        candidates = [
            topic
            for topic in all_topics - memory.ordinary_until_s.keys()
            if request.allows(Permission.READ_TOPIC, topic.name) and not _has_jobs(engine, topic.name)
        ]
        for chunk in split_into_chunks(candidates, TOPICS_AT_ONCE):
            for result in await gather_results(_load_topic_rows(engine, topic, memory) for topic in chunk):
                was_deleted = isinstance(result, KafkaError) and result.code in GONE
                if not was_deleted:
                    rows += value_or_raise(result)
    return select_visible_dead_letters(rows, request)


async def load_group_dead_letters(engine: Engine, request: ReportRequest) -> list[DeadLetterRow]:
    """Return the open dead letters of the requested group, in the topics that the reader may read."""
    rows = await load_open_dead_letters(engine, request)
    return [row for row in rows if row["group"] == request.name]


def select_visible_dead_letters(rows: Iterable[DeadLetterRow], request: ReportRequest) -> list[DeadLetterRow]:
    """Return the rows of the topics that the reader may read, sorted. Groups that it may not see become None."""
    visible_rows: dict[tuple[str, str], DeadLetterRow] = {}
    for row in rows:
        if not request.allows(Permission.READ_TOPIC, row["topic"]):
            continue
        group = row["group"] if row["group"] and request.sees_group(row["group"]) else None
        empty_row: DeadLetterRow = {**row, "group": group, "open": 0}
        visible_rows.setdefault((row["topic"], group or ""), empty_row)["open"] += row["open"]
    return [visible_rows[key] for key in sorted(visible_rows)]


def _has_jobs(engine: Engine, topic: str) -> bool:
    """Return whether a topic is that of a queue, or of one of its priorities."""
    configs = engine.topics.configs
    queue = queue_of(topic)
    return configs.is_queue(topic) or (configs.is_queue(queue) and configs.is_priority_topic(topic, queue))


async def _load_topic_rows(engine: Engine, topic: Topic, memory: _Memory) -> list[DeadLetterRow]:
    """Return the rows of one topic, and note in `memory` what was read. An ordinary topic has no rows."""
    queue = topic.name.removesuffix(".dlq")
    configs = engine.topics.configs
    is_of_queue = configs.is_queue(queue) and configs.get_dead_letter_topic(queue) == topic.name
    if topic not in memory.scans:
        newest_log = await _find_newest_log(engine, topic)
        if newest_log is None:
            return []
        if not is_of_queue and not await _ends_with_dead_letter(engine, topic, *newest_log):
            memory.ordinary_until_s[topic] = time.monotonic() + ORDINARY_S
            return []
    results = await engine.log.bounds([(topic, partition) for partition in range(topic.partitions)], fail_fast=True)
    logs = [value_or_raise(result) for result in results]
    if is_of_queue:
        return await _load_queue_rows(engine, queue, topic, logs)
    scans = memory.scans.setdefault(topic, {})
    counts = Counter[_Failure | None]()
    unread_count = 0
    for partition, log in enumerate(logs):
        if partition not in scans or scans[partition].next_offset > log.high_watermark:  # Redis has lost records
            scans[partition] = _Scan()
        if log.high_watermark > log.log_start_offset:
            unread_count += await _update_scan(engine, topic, partition, log, scans[partition])
            counts.update(scans[partition].failures_by_offset.values())
    counts[None] += unread_count
    return [
        {"topic": topic.name, "group": group, "open": count, "is_partial": unread_count > 0}
        for group, count in (await _count_by_group(engine, counts)).items()
        if count
    ]


async def _load_queue_rows(engine: Engine, queue: str, topic: Topic, logs: Sequence[Bounds]) -> list[DeadLetterRow]:
    """Return the row of a queue's own dead-letter topic, unless it has no open dead letters."""
    count = 0
    for partition, log in enumerate(logs):
        marks = await load_partition_marks(engine.storage, engine.log.partitions.get(topic, partition))
        count += await _count_open(engine, topic, (partition, log.log_start_offset, log.high_watermark), marks.closed)
    return [{"topic": topic.name, "group": queue, "open": count, "is_partial": False}] if count else []


async def _count_open(engine: Engine, topic: Topic, offsets: PartitionRange, closed: OffsetRanges) -> int:
    """Count the open records in a range of one partition, without reading them."""
    _, start, end = offsets
    [stored_count] = await count_records_in_ranges(engine, topic, [offsets])
    return max(0, stored_count - closed.count(start, end))


async def _count_by_group(engine: Engine, counts: Counter[_Failure | None]) -> Counter[str | None]:
    """Add up the counts of each group, under the name that it has got with `formerly=`, if any."""
    counts_by_group = Counter[str | None]({None: counts[None]})
    failures = [failure for failure in counts if failure]
    if failures:
        renames = [rename for rename in await engine.renames.load() if rename.get("in_code")]
        for failure in failures:
            group = find_new_name(renames, failure.group, failure.source) or failure.group
            counts_by_group[group] += counts[failure]
    return counts_by_group


async def _find_newest_log(engine: Engine, topic: Topic) -> tuple[int, Bounds] | None:
    """Return the partition with the newest records, and its bounds. Return None if the topic has no readable record.

    The status of a partition costs a third of its bounds, so it selects the partitions whose bounds are read.
    """
    partitions = [(topic, partition) for partition in range(topic.partitions)]
    statuses = await engine.status.try_partitions(partitions, fail_fast=True)
    newest_ms: dict[int, float] = {}
    for partition, status in enumerate(statuses):
        if isinstance(status, KafkaError):
            raise status
        if status is None:
            newest_ms[partition] = math.inf  # first, because `bounds` opens a missing log, or says what is wrong
        elif status.log_end_offset > status.log_start_offset:
            newest_ms[partition] = status.newest_ms
    for partition in sorted(newest_ms, key=lambda partition: -newest_ms[partition]):
        [result] = await engine.log.bounds([(topic, partition)], fail_fast=True)
        log = value_or_raise(result)
        if log.high_watermark > log.log_start_offset:
            return partition, log
    return None


async def _ends_with_dead_letter(engine: Engine, topic: Topic, partition: int, log: Bounds) -> bool:
    """Return whether the newest batch of a partition that is not empty begins with a dead letter.

    A batch in the bucket is read only if the topic's name suggests dead letters: each such read can take seconds.
    """
    start_offset = log.log_start_offset
    if topic.tiered and not USUAL_DEAD_LETTER_TOPIC.search(topic.name):
        state = await engine.log.partitions.load_state(engine.log.partitions.get(topic, partition), fail_fast=True)
        start_offset = max(start_offset, state.local_start_offset)
    for offset in reversed(range(start_offset, log.high_watermark)[-MARKERS_MAX:]):
        [result] = await engine.log.read([Read(topic, partition, offset, max_bytes=1)], max_bytes=1)
        if isinstance(result, KafkaError):  # such as a bucket that this process cannot read
            return False
        for stored in result.batches:
            for record in _decode_records(stored):
                return _parse_failure(topic, record) is not None
    return False


async def _update_scan(engine: Engine, topic: Topic, partition: int, log: Bounds, scan: _Scan) -> int:
    """Remove the records that are no longer open from a scan, and add new ones. Return how many open ones it lacks."""
    marks = await load_partition_marks(engine.storage, engine.log.partitions.get(topic, partition))
    closed = marks.closed
    scan.failures_by_offset = {
        offset: failure
        for offset, failure in scan.failures_by_offset.items()
        if offset >= log.log_start_offset and offset not in closed
    }
    end = log.last_stable_offset
    scan.next_offset = closed.skip(max(scan.next_offset, log.log_start_offset))
    for _ in range(READS_MAX):
        if scan.next_offset >= end or len(scan.failures_by_offset) * topic.partitions >= REMEMBERED_MAX:
            break
        read = Read(topic, partition, scan.next_offset, READ_BYTES, committed=True)
        [result] = await engine.log.read([read], max_bytes=READ_BYTES)
        if isinstance(result, KafkaError) or not result.batches:  # they are still counted, but without their groups
            break
        _add_to_scan(topic, result, closed, scan)
    if scan.next_offset >= end:
        return 0
    return await _count_open(engine, topic, (partition, scan.next_offset, end), closed)


def _add_to_scan(topic: Topic, result: ReadResult, closed: OffsetRanges, scan: _Scan) -> None:
    """Add the open records of a read to a scan, and move it to the next open offset."""
    for stored in result.batches:
        if _is_aborted(stored, result):
            continue
        for record in _decode_records(stored):
            if record.offset >= scan.next_offset and record.offset not in closed:
                scan.failures_by_offset[record.offset] = _parse_failure(topic, record)
    scan.next_offset = closed.skip(result.batches[-1].next_offset)


def _is_aborted(stored: StoredBatch, result: ReadResult) -> bool:
    """Return whether a batch of a read belongs to an aborted transaction."""
    return any(
        transaction.first_offset <= stored.base_offset < transaction.marker
        and transaction.producer_id == read_header(stored.batch).producer_id
        for transaction in result.aborted
    )


def _decode_records(stored: StoredBatch) -> Iterator[Record]:
    """Yield the records of a batch. A transaction marker has none, and a damaged batch ends at the damage."""
    try:
        header = read_header(stored.batch)
        if not header.control:
            for record in iter_records(stored.batch):  # their offsets are those that the producer has sent
                yield record._replace(offset=record.offset - header.base_offset + stored.base_offset)
    except KafkaError:
        return


def _parse_failure(topic: Topic, record: Record) -> _Failure | None:
    """Return what the headers of a dead letter say (`app/retries.py`), or None if the record is no dead letter."""
    headers = {name: bytes(value or b"").decode(errors="replace") for name, value in record.headers}
    if KAFKA_PREFIX + "topic" in headers:  # from a share group of Kafka
        origin = headers[KAFKA_PREFIX + "topic"]
        failure = _Failure(headers.get(KAFKA_PREFIX + "group", ""), origin)
    elif "redbroker-attempt" in headers and "redbroker-due-ms" not in headers:  # only a retry is due
        origin, _, _ = headers.get("redbroker-origin", topic.name).partition("/")
        failure = _Failure(headers.get("redbroker-group", ""), headers.get("redbroker-source", origin))
    else:
        return None
    was_sent_again = origin == topic.name
    return None if was_sent_again else failure
