"""Finds and reads dead letters: records with the headers of `client/failure_headers.py`, or of share groups."""

import asyncio
import math
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.dead_letters import causes
from redbroker.admin.positions import Position, resolve_position
from redbroker.admin.records.nearest import read_nearest_record
from redbroker.admin.records.reader import Reader
from redbroker.admin.reports import catalog
from redbroker.base.error_text import parse_error_location
from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import RESUME_HEADERS
from redbroker.base.types import split_into_chunks
from redbroker.client.failure_headers import HEADER_PREFIX, History, parse_history
from redbroker.client.types import ConsumerRecord
from redbroker.engine.groups.renames import Rename, find_new_name
from redbroker.engine.loads import limit_page_bytes
from redbroker.engine.log.dead_letter_states import DeadLetterState, DeadLetterStates
from redbroker.engine.log.offset_ranges import OffsetRanges
from redbroker.engine.rules.ranges import subtract_ranges
from redbroker.engine.shares.dead_letters import PREFIX as KAFKA_PREFIX
from redbroker.wire.records import Record

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.metadata.topic import Topic

TOPICS_AT_ONCE = 50
"""Number of topics whose newest batches are read at the same time, to find those with dead letters."""

FIRST_CHUNK_SIZE = 25
"""How many offsets of a partition `read_recent` reads first, from the newest on. Each read doubles it."""
CHUNK_SIZE_MAX = 500
RECENT_BYTES = 16 << 20
"""After so many bytes of values, `read_recent` stops."""

RANGES_AT_ONCE = 500


class DeadLetter(NamedTuple):
    """A dead letter, and the history that its headers describe."""

    partition: int
    record: Record
    history: History

    def get_failure_header(self, name: str) -> str:
        """Return a header that the failure has added, such as `cause`, as a string. It is empty if there is none."""
        for key, value in self.record.headers:
            if key == HEADER_PREFIX + name:
                return bytes(value or b"").decode(errors="replace")
        return ""

    def find_group(self, renames: Iterable[Rename]) -> str:
        """Return the group that has failed on it, under the name that it has got with `formerly=`, if any."""
        group = self.get_failure_header("group")
        renames_in_code = [rename for rename in renames if rename.get("in_code")]
        return find_new_name(renames_in_code, group, self.source) or group

    @property
    def error_location(self) -> str:
        """The user's line in its traceback, as `app.py:14 in total_of`. It is empty if that is not known."""
        return parse_error_location(self.get_failure_header("traceback"))

    @property
    def is_undecodable(self) -> bool:
        """Whether it has failed before a handler got it, so that it would fail again as it is."""
        return causes.is_undecodable(self.get_failure_header("cause"))

    @property
    def source(self) -> str:
        """The topic in which its group has read it: that of its origin, or for example another dead-letter topic."""
        return self.get_failure_header("source") or self.history.topic

    @property
    def target(self) -> str:
        """The topic that it is resent to: its origin, or the internal topic in which a part of it has failed."""
        resume_topic = dict(self.record.headers).get(RESUME_HEADERS[0])
        return bytes(resume_topic).decode(errors="replace") if resume_topic else self.history.topic

    @property
    def headers(self) -> list[tuple[str, bytes | None]]:
        """The record's own headers, without those that the failure added."""
        return [(key, value) for key, value in self.record.headers if not key.startswith(HEADER_PREFIX)]


def parse_dead_letter(topic: Topic, partition: int, record: Record) -> DeadLetter | None:
    """Return a record as a dead letter, or None if its headers do not describe a last failure.

    Two kinds of records have failure headers, but are no dead letters: those that wait in a retry topic, and those that
    a client has sent to their original topic again with all their headers.
    """
    record = _convert_share_group_headers(record)
    history = parse_history(ConsumerRecord(topic.name, partition, *record))
    has_failed = bool(history.attempts)
    waits_for_retry = bool(history.due_ms)
    is_in_original_topic = history.topic == topic.name
    is_dead = has_failed and not waits_for_retry and not is_in_original_topic
    return DeadLetter(partition, record, history) if is_dead else None


def _convert_share_group_headers(record: Record) -> Record:
    """Translate the headers that a Kafka share group adds to a dead letter into RedBroker's failure headers.

    Return the record with these headers replaced. A record without them is returned unchanged.
    """
    kafka_headers = {
        key.removeprefix(KAFKA_PREFIX): value or b"" for key, value in record.headers if key.startswith(KAFKA_PREFIX)
    }
    if not all(name in kafka_headers for name in ("topic", "partition", "offset")):
        return record
    timestamp_ms = max(0, record.timestamp)
    origin = b"%b/%b/%b/%d" % (
        kafka_headers["topic"],
        kafka_headers["partition"],
        kafka_headers["offset"],
        timestamp_ms,
    )
    failure_headers = [
        (HEADER_PREFIX + "attempt", kafka_headers.get("delivery.count", b"1")),
        (HEADER_PREFIX + "group", kafka_headers.get("group", b"")),
        (HEADER_PREFIX + "origin", origin),
        (HEADER_PREFIX + "cause", kafka_headers.get("message", b"")),
    ]
    own_headers = [(key, value) for key, value in record.headers if not key.startswith((KAFKA_PREFIX, HEADER_PREFIX))]
    return record._replace(headers=[*own_headers, *failure_headers])


async def find_dead_letter_topics(cluster: Cluster, topics: Sequence[Topic] | None = None) -> list[Topic]:
    """Return the topics that the caller may read, and whose newest record is a dead letter.

    Only `topics` are examined, or all topics of the cluster if that is None.
    """
    if topics is None:
        topics = sorted(cluster.get_topics().values(), key=lambda topic: topic.name)
    readable_topics = [topic for topic in topics if cluster.is_readable(topic.name)]
    dead_letter_topics: list[Topic] = []
    for chunk in split_into_chunks(readable_topics, TOPICS_AT_ONCE):
        results = await asyncio.gather(*(_ends_with_dead_letter(cluster, topic) for topic in chunk))
        dead_letter_topics += [topic for topic, is_match in zip(chunk, results, strict=True) if is_match]
    return dead_letter_topics


async def _ends_with_dead_letter(cluster: Cluster, topic: Topic) -> bool:
    """Return whether the last record of the partition with the latest timestamp is a dead letter."""
    results = await cluster.load_bounds(topic, range(topic.partitions), fail_fast=True)
    logs = {partition: result for partition, result in enumerate(results) if not isinstance(result, KafkaError)}
    for partition in sorted(logs, key=lambda partition: -logs[partition].max_timestamp):
        log = logs[partition]
        if log.high_watermark == log.log_start_offset:
            return False
        record = await read_nearest_record(cluster, topic, partition, log.high_watermark - 1, step=-1)
        if record is not None or not topic.erased_ms:  # an erasure can have emptied a partition
            return record is not None and parse_dead_letter(topic, partition, record) is not None
    return False


Span = tuple[dict[int, int], dict[int, int]]
"""A part of a topic: the first offset of each partition, and the offset after the last one of each partition."""


async def resolve_newest_span(cluster: Cluster, topic: Topic, count: int) -> Span:
    """Return the start and end offsets of the last `count` records of each partition."""
    partitions = range(topic.partitions)
    starts = await resolve_position(cluster, topic, Position("last", count), partitions, committed=True)
    ends = await resolve_position(cluster, topic, Position("end"), partitions, committed=True)
    return starts, ends


async def resolve_span(cluster: Cluster, topic: Topic, positions: Collection[tuple[int, int]]) -> Span:
    """Return the smallest offset range of each partition that includes these (partition, offset) pairs.

    The result is (start offsets, end offsets), limited to what the logs still have. Without any positions, it covers
    the whole topic.
    """
    selected_partitions = {partition for partition, _ in positions}
    partitions = selected_partitions or range(topic.partitions)
    starts = await resolve_position(cluster, topic, Position("start"), partitions)
    ends = await resolve_position(cluster, topic, Position("end"), partitions)
    for selected in selected_partitions:
        offsets = [offset for partition, offset in positions if partition == selected]
        starts[selected] = max(starts[selected], min(offsets))
        ends[selected] = min(ends[selected], max(offsets) + 1)
    return starts, ends


async def read_dead_letters(
    cluster: Cluster, topic: Topic, span: Span, *, includes_others: bool = False
) -> AsyncIterator[DeadLetter]:
    """Yield the dead letters between the start and end offsets in `span`. Those of one partition are in order.

    With `includes_others`, also yield the records without the headers of a last failure, which count as open, too.

    Reading changes the two dicts in `span`, so pass copies if you need them afterwards.
    """
    starts, ends = span
    reader = Reader(cluster, topic, starts, ends)
    while not reader.is_done:
        for batch in await reader.read_batches():
            for record in reader.decode_records(batch):  # decodes one batch at a time: callers may stop early
                if dead_letter := parse_dead_letter(topic, batch.partition, record):
                    yield dead_letter
                elif includes_others:
                    history = parse_history(ConsumerRecord(topic.name, batch.partition, *record))
                    yield DeadLetter(batch.partition, record, history)


async def load_letter_states(cluster: Cluster, topic: Topic) -> list[DeadLetterStates]:
    """Return for each partition which of its dead letters are open, resent or dismissed."""
    rows = await cluster.load_report(catalog.TOPIC_MARKS, topic.name)
    return [DeadLetterStates(OffsetRanges(closed), OffsetRanges(dismissed)) for closed, dismissed in rows]


async def load_closed_offsets(cluster: Cluster, topic: Topic) -> list[OffsetRanges]:
    """Return for each partition the offsets of the dead letters that were resent or dismissed."""
    formatted_ranges = await cluster.load_report(catalog.TOPIC_RESENT, topic.name)
    return [OffsetRanges(ranges) for ranges in formatted_ranges]


async def count_by_state(cluster: Cluster, topic: Topic) -> dict[DeadLetterState, int]:
    """Return how many records of a dead-letter topic are open, resent and dismissed."""
    starts, ends = await resolve_span(cluster, topic, positions=())
    closed_count = 0
    dismissed_count = 0
    # Retention removes closed ones from between the open ones, so they cannot be subtracted from all stored records.
    open_ranges = []
    for partition, letter_states in enumerate(await load_letter_states(cluster, topic)):
        closed_count += letter_states.closed.count(starts[partition], ends[partition])
        dismissed_count += letter_states.dismissed.count(starts[partition], ends[partition])
        for start, end in subtract_ranges([(starts[partition], ends[partition])], letter_states.closed.list_ranges()):
            open_ranges.append((partition, start, end))
    open_count = 0
    for ranges in split_into_chunks(open_ranges, RANGES_AT_ONCE):
        open_count += sum(await cluster.count_records(topic, ranges))
    return {"open": open_count, "resent": closed_count - dismissed_count, "dismissed": dismissed_count}


async def count_dead_letters(cluster: Cluster, topic: Topic) -> tuple[int, int]:
    """Return how many records of a dead-letter topic are open, and how many were resent."""
    counts = await count_by_state(cluster, topic)
    return counts["open"], counts["resent"]


# --- newest first ---------------------------------------------------------------------------------------------------


class RecentDeadLetters(NamedTuple):
    """The newest dead letters of a topic, and where the older ones are."""

    letters: list[DeadLetter]
    """The newest one is first."""
    ends: dict[int, int]
    """Where the next page ends in each partition: the dead letters that are not in `letters` are before this offset."""
    starts: dict[int, int]
    """The log start offsets."""

    def find_ends_after(self, shown_count: int) -> dict[int, int] | None:
        """Return the offset of each partition before which the next, older page of dead letters is to be read.

        The current page shows only the first `shown_count` of `letters`, so the others belong to the next page. Return
        None if there are no older records.
        """
        ends = dict(self.ends)
        for dead_letter in self.letters[shown_count:]:
            ends[dead_letter.partition] = max(ends[dead_letter.partition], dead_letter.record.offset + 1)
        has_older_records = any(end > self.starts[partition] for partition, end in ends.items())
        return ends if has_older_records else None


async def read_recent(
    cluster: Cluster, topic: Topic, ends: Mapping[int, int], count: int, seconds_max: float
) -> RecentDeadLetters:
    """Return up to `count` dead letters before the offsets `ends`, the newest first.

    Logs can only be read forward. So each partition is read in chunks that go further and further back, and the
    partitions are merged by timestamp. The dead letters of one partition keep their order, even if their timestamps do
    not. After the first chunk, this stops early when `seconds_max` or `RECENT_BYTES` are used up.
    """
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + seconds_max
    log_starts = await resolve_position(cluster, topic, Position("start"), ends)
    unread_ends = {partition: max(end, log_starts[partition]) for partition, end in ends.items()}
    buffers: dict[int, list[DeadLetter]] = {partition: [] for partition in ends}  # read, not merged; the oldest first
    merged: list[DeadLetter] = []
    chunk_size = min(count, FIRST_CHUNK_SIZE)
    page_bytes = limit_page_bytes(RECENT_BYTES)
    record_bytes = await _estimate_record_bytes(cluster, topic)
    bytes_read = 0
    has_read_chunk = False
    while len(merged) < count:
        # The newest dead letter is only known when each partition has one in its buffer, or is read to its start.
        to_refill = [
            partition for partition in ends if not buffers[partition] and unread_ends[partition] > log_starts[partition]
        ]
        if not to_refill:
            newest = _pop_newest(buffers)
            if newest is None:
                break
            merged.append(newest)
            continue
        if has_read_chunk and (now_s() > deadline_s or bytes_read > page_bytes):
            break
        fitting_count = (page_bytes - bytes_read) // (record_bytes * len(to_refill))
        chunk_size = max(1, min(chunk_size, fitting_count))
        chunk_ends = {partition: unread_ends[partition] for partition in to_refill}
        chunk_starts = {
            partition: max(log_starts[partition], end - chunk_size) for partition, end in chunk_ends.items()
        }
        # A chunk of one record per partition cannot be made smaller, so it has no size limit.
        bytes_max = RECENT_BYTES if chunk_size > 1 else math.inf
        chunk = await _collect_within(read_dead_letters(cluster, topic, (dict(chunk_starts), chunk_ends)), bytes_max)
        if chunk is None:  # its records are very large, so read one at a time
            chunk_size = 1
            continue
        has_read_chunk = True
        unread_ends |= chunk_starts
        for dead_letter in chunk:
            buffers[dead_letter.partition].append(dead_letter)
            bytes_read += len(dead_letter.record.value or b"")
        chunk_size = min(2 * chunk_size, CHUNK_SIZE_MAX)
    # Dead letters that were read, but not returned, must be read again for the next page.
    buffered_ends = {partition: buffer[-1].record.offset + 1 for partition, buffer in buffers.items() if buffer}
    return RecentDeadLetters(merged, ends=unread_ends | buffered_ends, starts=log_starts)


async def _estimate_record_bytes(cluster: Cluster, topic: Topic) -> int:
    """Return the average size of the records of a topic, and at least 1."""
    results = await cluster.load_bounds(topic, range(topic.partitions), fail_fast=True)
    logs = [result for result in results if not isinstance(result, KafkaError)]
    nbytes = sum(log.nbytes for log in logs)
    record_count = sum(log.log_end_offset - log.log_start_offset for log in logs)
    return max(1, nbytes // max(1, record_count))


def _pop_newest(buffers: Mapping[int, list[DeadLetter]]) -> DeadLetter | None:
    """Among the last dead letters of all partitions, remove and return the one with the latest timestamp, if any."""
    candidates = [buffer[-1] for buffer in buffers.values() if buffer]
    if not candidates:
        return None
    newest = max(candidates, key=lambda dead_letter: dead_letter.record.timestamp)
    return buffers[newest.partition].pop()


async def _collect_within(dead_letters: AsyncIterator[DeadLetter], bytes_max: float) -> list[DeadLetter] | None:
    """Return the dead letters as a list, or None as soon as their values exceed `bytes_max`.

    The limit keeps very large dead letters from filling the memory of this process.
    """
    collected: list[DeadLetter] = []
    total_bytes = 0
    async for dead_letter in dead_letters:
        collected.append(dead_letter)
        total_bytes += len(dead_letter.record.value or b"")
        if total_bytes > bytes_max:
            return None
    return collected
