"""The open dead letters of each group: those that were neither resent nor dismissed.

A dead-letter topic can have any name, and several groups can share one. So the records decide: the newest one shows
what a topic is, and the headers of each open one name its group. A process remembers what it has read, because pages
ask every few seconds. Jobs can be large, so the topics of a queue are known by their names, and only the oldest
dead job is read. Retry topics are not read. Nothing stores which topics a group has used as `dlq` in the past, so even
the report about one group looks at all other topics.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, NotRequired, TypedDict
from weakref import WeakKeyDictionary

from redbroker.base.error_text import parse_error_location
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.retry_topics import USUAL_DEAD_LETTER_TOPIC, recognise_retry_topics
from redbroker.base.types import split_into_chunks
from redbroker.engine.groups.dead_letter_topics import (
    Failure,
    decode_committed,
    has_dead_jobs,
    has_jobs,
    load_newest_record,
    parse_failure,
)
from redbroker.engine.groups.renames import find_new_name
from redbroker.engine.janitor.open_letters import has_default_letter_retention, keeps_letters_from
from redbroker.engine.log.dead_letter_states import load_partition_letter_states
from redbroker.engine.log.log import Read, ReadResult, gather_results
from redbroker.engine.log.survey import LogSurvey
from redbroker.engine.reports.outage_reports import shorten
from redbroker.engine.rules.ranges import count_offsets, subtract_ranges
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import PartitionRange, ReportRequest
    from redbroker.engine import Engine
    from redbroker.engine.log.log import Bounds
    from redbroker.engine.log.offset_ranges import OffsetRanges
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.records import Record

TOPICS_AT_ONCE = 50
ORDINARY_S = 300.0
"""A topic whose newest record was no dead letter is examined again after this time, if it has new records."""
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
    # The report about one group lacks the remaining keys.
    sources: NotRequired[dict[str, int]]
    """How many come from each topic, as far as the reader may see it."""
    causes: NotRequired[dict[str, int]]
    """How many are known to have failed with each error: its type, and the line that has raised it."""
    since_ms: NotRequired[int | None]
    """The time of the oldest one."""
    retention_ms: NotRequired[int]
    """Of the topic; -1 if it deletes none of them by age."""
    written: NotRequired[int]
    """The sum of the topic's end offsets."""


class _Letters(NamedTuple):
    """Open records, and the time of the first. `failure` is None if they are unread, or no dead letters."""

    failure: Failure | None
    time_ms: int | None
    open: int = 1
    cause: str = ""
    """That of the first one."""


class _Log(NamedTuple):
    """The offsets of a partition, and its largest timestamp."""

    partition: int
    start: int
    end: int
    newest_ms: int


class _Ordinary(NamedTuple):
    """A topic that was no dead-letter topic when its partitions had these end offsets."""

    ends: list[int]
    next_look_s: float


@dataclass
class _Scan:
    """The open records of a partition before `next_offset`."""

    next_offset: int = 0
    letters_by_offset: dict[int, _Letters] = field(default_factory=dict)


@dataclass
class _Memory:
    """What a process has read so far."""

    ordinary: dict[Topic, _Ordinary] = field(default_factory=dict)
    scans: dict[Topic, dict[int, _Scan]] = field(default_factory=dict)
    """It has each known dead-letter topic."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


_memories = WeakKeyDictionary["Engine", _Memory]()


async def load_open_dead_letters(
    engine: Engine, request: ReportRequest, survey: LogSurvey | None = None, *, skipped_topics: Container[str] = ()
) -> list[DeadLetterRow]:
    """Return the open dead letters in the topics that the reader may read, by topic and group. Raises KafkaError.

    Beyond what `survey` has read, an empty topic costs nothing, and an ordinary one a command every `ORDINARY_S`.

    An ordinary topic is one whose newest record was no dead letter. Open means neither resent nor dismissed.
    """
    survey = survey or LogSurvey(engine.log, engine.status)
    await engine.topics.reload()
    groups = await engine.groups.list()
    retry_topics = recognise_retry_topics(engine.topics.all(), [group.name for group in groups])
    memory = _memories.setdefault(engine, _Memory())
    rows: list[DeadLetterRow] = []
    async with memory.lock:
        all_topics = {topic for topic in engine.topics.all().values() if topic.name not in retry_topics}
        now_s = time.monotonic()
        memory.scans = {topic: scans for topic, scans in memory.scans.items() if topic in all_topics}
        memory.ordinary = {topic: seen for topic, seen in memory.ordinary.items() if topic in all_topics}
        recently_ordinary = {topic for topic, seen in memory.ordinary.items() if seen.next_look_s > now_s}
        candidates = [
            topic
            for topic in all_topics - recently_ordinary
            if topic.name not in skipped_topics
            and request.allows(Permission.READ_TOPIC, topic.name)
            and not has_jobs(engine.topics, topic.name)
        ]
        for chunk in split_into_chunks(candidates, TOPICS_AT_ONCE):
            for result in await gather_results(_load_topic_rows(engine, topic, survey, memory) for topic in chunk):
                was_deleted = isinstance(result, KafkaError) and result.code in GONE
                if not was_deleted:
                    rows += value_or_raise(result)
    return select_visible_dead_letters(rows, request)


async def load_group_dead_letters(engine: Engine, request: ReportRequest) -> list[DeadLetterRow]:
    """Return the open dead letters of the requested group, in the topics that the reader may read."""
    rows = await load_open_dead_letters(engine, request)
    return [
        {"topic": row["topic"], "group": row["group"], "open": row["open"], "is_partial": row["is_partial"]}
        for row in rows
        if row["group"] == request.name
    ]


async def count_open_letters(engine: Engine, topic: Topic, ranges: Sequence[PartitionRange]) -> Counter[Failure | None]:
    """Count the open dead letters in ranges of offsets that a topic has. None is the key of those that are not read."""
    memory = _memories.setdefault(engine, _Memory())
    letters: list[_Letters] = []
    async with memory.lock:
        if not await _load_topic_rows(engine, topic, LogSurvey(engine.log, engine.status), memory):
            return Counter()
        for partition, start, end in ranges:
            scan = memory.scans.get(topic, {}).get(partition, _Scan())
            letters += [letter for offset, letter in scan.letters_by_offset.items() if start <= offset < end]
            unread_start = max(start, scan.next_offset)
            if unread_start < end:
                states = await load_partition_letter_states(engine.storage, engine.log.partitions.get(topic, partition))
                letters.append(await _count_open(engine, topic, (partition, unread_start, end), states.closed))
    counts = Counter[Failure | None]()
    for letter in await _follow_renames(engine, letters):
        counts[letter.failure] += letter.open
    return +counts  # without zeros


def select_visible_dead_letters(rows: Iterable[DeadLetterRow], request: ReportRequest) -> list[DeadLetterRow]:
    """Return the rows of the topics that the reader may read, sorted. Groups that it may not see become None."""
    visible_rows: dict[tuple[str, str], DeadLetterRow] = {}
    for row in rows:
        if not request.allows(Permission.READ_TOPIC, row["topic"]):
            continue
        group = row["group"] if row["group"] and request.sees_group(row["group"]) else None
        sources = {name: count for name, count in row.get("sources", {}).items() if group and request.sees_topic(name)}
        empty_row: DeadLetterRow = {**row, "group": group, "open": 0, "sources": sources, "causes": {}}
        visible_row = visible_rows.setdefault((row["topic"], group or ""), empty_row)
        visible_row["open"] += row["open"]
        visible_row["causes"] = dict(Counter(visible_row["causes"]) + Counter(row.get("causes", {})))
        visible_row["since_ms"] = find_earliest([visible_row.get("since_ms"), row.get("since_ms")])
    return [visible_rows[key] for key in sorted(visible_rows)]


def find_earliest(times_ms: Iterable[int | None]) -> int | None:
    """Return the earliest of the times that are known. A record without a timestamp has -1."""
    return min((time_ms for time_ms in times_ms if time_ms is not None and time_ms >= 0), default=None)


async def _load_topic_rows(engine: Engine, topic: Topic, survey: LogSurvey, memory: _Memory) -> list[DeadLetterRow]:
    """Return the open dead letters of one topic by group. A topic that is no dead-letter topic has no rows.

    `memory` keeps what was read, so that the next report reads only new records. Those beyond the limits of one report
    are counted without a group.
    """
    logs = await _load_logs(engine, topic, survey)
    filled_logs = [log for log in logs if log.end > log.start]
    if not filled_logs:
        memory.scans.get(topic, {}).clear()
        return []
    if has_dead_jobs(engine.topics, topic.name):
        queue = topic.name.removesuffix(".dlq")
        jobs = [await _count_dead_jobs(engine, queue, topic, log, memory) for log in filled_logs]
        return _build_rows(engine, topic, logs, jobs, is_partial=False)
    if topic not in memory.scans and not await _detect_dead_letter_topic(engine, topic, filled_logs, memory):
        return []
    scans = memory.scans.setdefault(topic, {})
    letters: list[_Letters] = []
    unread_count = 0
    for log in logs:
        # Begin at the start of a partition that is new to us, or whose log is shorter now: Redis has lost records.
        if log.partition not in scans or scans[log.partition].next_offset > log.end:
            scans[log.partition] = _Scan()
        if log.end > log.start:
            unread_count += await _update_scan(engine, topic, log, scans[log.partition])
            letters += scans[log.partition].letters_by_offset.values()
    letters = await _follow_renames(engine, letters)
    letters.append(_Letters(failure=None, time_ms=None, open=unread_count))
    return _build_rows(engine, topic, logs, letters, is_partial=unread_count > 0)


async def _load_logs(engine: Engine, topic: Topic, survey: LogSurvey) -> list[_Log]:
    """Return the offsets of each partition of a topic. Raises KafkaError."""
    statuses = await survey.load_statuses([(topic, partition) for partition in range(topic.partitions)])
    logs = []
    for partition, status in enumerate(statuses):
        if status is None:  # this opens a missing log, or says what is wrong
            bounds = await _load_bounds(engine, topic, partition)
            logs.append(_Log(partition, bounds.log_start_offset, bounds.log_end_offset, newest_ms=-1))
        else:
            logs.append(_Log(partition, status.log_start_offset, status.log_end_offset, status.newest_ms))
    return logs


async def _load_bounds(engine: Engine, topic: Topic, partition: int) -> Bounds:
    [result] = await engine.log.bounds([(topic, partition)], fail_fast=True)
    return value_or_raise(result)


def _build_rows(
    engine: Engine, topic: Topic, logs: Sequence[_Log], all_letters: Iterable[_Letters], *, is_partial: bool
) -> list[DeadLetterRow]:
    """Return a row for each group that has open dead letters."""
    letters_by_group = defaultdict[str | None, list[_Letters]](list)
    for letters in all_letters:
        if letters.open:
            letters_by_group[letters.failure.group if letters.failure else None].append(letters)
    rows = []
    for group, own_letters in letters_by_group.items():
        sources = Counter[str]()
        for letters in own_letters:
            if letters.failure:
                sources[letters.failure.source] += letters.open
        are_kept = has_default_letter_retention(engine.topics, topic) and all(
            keeps_letters_from(engine.topics, source) for source in sources
        )
        row = DeadLetterRow(
            topic=topic.name,
            group=group,
            open=sum(letters.open for letters in own_letters),
            is_partial=is_partial,
            sources=dict(sources),
            causes=dict(Counter(letters.cause for letters in own_letters if letters.cause)),
            since_ms=find_earliest(letters.time_ms for letters in own_letters),
            retention_ms=topic.retention_ms if topic.deleting and not are_kept else -1,
            written=sum(log.end for log in logs),
        )
        rows.append(row)
    return rows


async def _count_dead_jobs(engine: Engine, queue: str, topic: Topic, log: _Log, memory: _Memory) -> _Letters:
    """Count the open records in a partition of a queue's own dead-letter topic. The first one is read once."""
    letter_states = await load_partition_letter_states(engine.storage, engine.log.partitions.get(topic, log.partition))
    first_offset = letter_states.closed.skip(log.start)
    letters = await _count_open(engine, topic, (log.partition, first_offset, log.end), letter_states.closed)
    scan = memory.scans.setdefault(topic, {}).setdefault(log.partition, _Scan())
    if letters.open and first_offset not in scan.letters_by_offset:
        cause = await _load_cause(engine, topic, log.partition, first_offset)
        scan.letters_by_offset = {first_offset: letters._replace(cause=cause)}
    first = scan.letters_by_offset.get(first_offset, letters)
    return letters._replace(failure=Failure(group=queue, source=queue), cause=first.cause)


async def _load_cause(engine: Engine, topic: Topic, partition: int, offset: int) -> str:
    """Return the error of the dead letter at an offset, or "" if it cannot be read."""
    [result] = await engine.log.read([Read(topic, partition, offset, max_bytes=1, committed=True)], max_bytes=1)
    if isinstance(result, KafkaError):
        return ""
    return next((_parse_cause(record) for record in decode_committed(result) if record.offset == offset), "")


def _parse_cause(record: Record) -> str:
    """Return the type and line of a dead letter's error, or "". Its message could quote a record, and is left out."""
    headers = {name: bytes(value or b"") for name, value in record.headers}
    error_type = headers.get("redbroker-cause", b"").partition(b":")[0].decode(errors="replace")
    if not error_type.isidentifier():
        return ""
    location = parse_error_location(headers.get("redbroker-traceback", b"").decode(errors="replace"))
    return shorten(f"{error_type} ({location})" if location else error_type)


async def _count_open(engine: Engine, topic: Topic, offsets: PartitionRange, closed: OffsetRanges) -> _Letters:
    """Count the open records in a range of one partition, without reading them. It begins with an open one."""
    partition, start, end = offsets
    # Retention removes closed ones from between the open ones, so they cannot be subtracted from all stored records.
    open_ranges = subtract_ranges([(start, end)], closed.list_ranges())
    all_counted = await engine.status.count_records([(topic, partition, *open_range) for open_range in open_ranges])
    open_count = 0
    for open_range, counted in zip(open_ranges, all_counted, strict=True):
        open_count += count_offsets([open_range]) if counted is None else counted.records
    first_ms = find_earliest(counted.first_ms for counted in all_counted if counted)
    return _Letters(failure=None, time_ms=first_ms, open=open_count)


async def _follow_renames(engine: Engine, all_letters: Sequence[_Letters]) -> list[_Letters]:
    """Return the dead letters with the name that their group has got with `formerly=`, if any."""
    failures = {letters.failure for letters in all_letters if letters.failure}
    renames = [rename for rename in await engine.renames.load() if rename.get("in_code")] if failures else []
    if not renames:
        return list(all_letters)
    renamed: dict[Failure | None, Failure] = {}
    for failure in failures:
        group = find_new_name(renames, failure.group, failure.source) or failure.group
        renamed[failure] = failure._replace(group=group)
    return [letters._replace(failure=renamed.get(letters.failure)) for letters in all_letters]


async def _detect_dead_letter_topic(engine: Engine, topic: Topic, logs: Sequence[_Log], memory: _Memory) -> bool:
    """Return whether the newest of these logs ends with a dead letter. If not, note when to look again."""
    ends = [log.end for log in logs]
    seen = memory.ordinary.get(topic)
    if seen is None or seen.ends != ends:
        record = None
        for log in sorted(logs, key=lambda log: -log.newest_ms):
            partition = engine.log.partitions.get(topic, log.partition)
            record = await load_newest_record(engine.storage, engine.log, partition, range(log.start, log.end))
            if record is not None or not topic.erased_ms:  # an erasure can have emptied a partition
                break
        if record is None:  # without `ends`, the next look reads again: the bucket may respond then
            ends = []
        elif parse_failure(topic, record):
            return True
    # A topic that is named like a dead-letter topic is checked in each report, unless its record was unreadable.
    rest_s = 0.0 if ends and USUAL_DEAD_LETTER_TOPIC.search(topic.name) else ORDINARY_S
    memory.ordinary[topic] = _Ordinary(ends, time.monotonic() + rest_s)
    return False


async def _update_scan(engine: Engine, topic: Topic, log: _Log, scan: _Scan) -> int:
    """Remove the records that are no longer open from a scan, and add new ones. Return how many open ones it lacks.

    A scan has the open (neither resent nor dismissed) records before its `next_offset`. Reading has limits, so later
    ones may only be counted.
    """
    if scan.next_offset >= log.end and not scan.letters_by_offset:
        return 0
    partition = log.partition
    letter_states = await load_partition_letter_states(engine.storage, engine.log.partitions.get(topic, partition))
    closed = letter_states.closed
    scan.letters_by_offset = {
        offset: letters
        for offset, letters in scan.letters_by_offset.items()
        if offset >= log.start and offset not in closed
    }
    scan.next_offset = closed.skip(max(scan.next_offset, log.start))
    if scan.next_offset >= log.end:
        return 0
    end = (await _load_bounds(engine, topic, partition)).last_stable_offset
    for _ in range(READS_MAX):
        if scan.next_offset >= end or len(scan.letters_by_offset) * topic.partitions >= REMEMBERED_MAX:
            break
        read = Read(topic, partition, scan.next_offset, READ_BYTES, committed=True)
        [result] = await engine.log.read([read], max_bytes=READ_BYTES)
        if isinstance(result, KafkaError) or not result.batches:  # they are still counted, but without their groups
            break
        _add_to_scan(topic, result, closed, scan)
    if scan.next_offset >= end:
        return 0
    unread = await _count_open(engine, topic, (partition, scan.next_offset, end), closed)
    return unread.open


def _add_to_scan(topic: Topic, result: ReadResult, closed: OffsetRanges, scan: _Scan) -> None:
    """Add the open records of a read to a scan, and move it to the next open offset."""
    for record in decode_committed(result):
        if record.offset >= scan.next_offset and record.offset not in closed:
            if len(scan.letters_by_offset) >= REMEMBERED_MAX:  # a compressed read can have far more
                scan.next_offset = record.offset
                return
            letters = _Letters(parse_failure(topic, record), record.timestamp, cause=_parse_cause(record))
            scan.letters_by_offset[record.offset] = letters
    scan.next_offset = closed.skip(result.batches[-1].next_offset)
