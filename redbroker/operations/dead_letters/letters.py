"""Finds and reads dead letters: records with the headers of `app/retries.py`, or of Kafka's share groups."""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.counts import records_between
from redbroker.admin.positions import Position, resolve
from redbroker.app.retries import PREFIX, History, history_of
from redbroker.base.errors import KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.client.types import ConsumerRecord
from redbroker.engine.log.offset_ranges import OffsetRanges
from redbroker.engine.shares.dead_letters import PREFIX as KAFKA
from redbroker.operations.records.nearest import nearest_record
from redbroker.operations.records.reader import Reader
from redbroker.wire.records import Record

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.metadata.topic import Topic

TOPICS_AT_ONCE = 50
"""Number of topics whose newest batches are read at the same time, to find those with dead letters."""

FIRST_PORTION = 25
LAST_PORTION = 500
"""How many offsets of a partition are read at once, from the newest on. Each read doubles it."""
RECENT_BYTES = 16 << 20
VARIABLE = re.compile(r"(?<!\w)(?![45]\d\d(?![\w.:/@-]))[\w.:/@-]*\d[\w:/@-]*")
"""A word with a digit, but not a status code of HTTP."""
CAUSE_KIND_LENGTH = 200


class Letter(NamedTuple):
    """A dead letter, and the history that its headers describe."""

    partition: int
    record: Record
    history: History

    def header(self, name: str) -> str:
        """The text of a header that the failure added; empty if there is none."""
        found = (value for key, value in self.record.headers if key == PREFIX + name)
        return bytes(next(found, None) or b"").decode(errors="replace")

    @property
    def headers(self) -> list[tuple[str, bytes | None]]:
        """The record's own headers, without those that the failure added."""
        return [each for each in self.record.headers if not each[0].startswith(PREFIX)]


def letter_of(topic: Topic, partition: int, record: Record) -> Letter | None:
    """The record as a dead letter; None for other records.

    Those are records that wait in a retry topic, and letters that a client has sent to their own topic again, with all
    their headers.
    """
    record = _translated(record)
    history = history_of(ConsumerRecord(topic.name, partition, *record))
    is_dead = history.attempts and not history.due_ms and history.topic != topic.name
    return Letter(partition, record, history) if is_dead else None


def _translated(record: Record) -> Record:
    """The record. If it is a letter of a share group, with the headers of other letters."""
    kafka = {name.removeprefix(KAFKA): value or b"" for name, value in record.headers if name.startswith(KAFKA)}
    if not {"topic", "partition", "offset"} <= kafka.keys():
        return record
    origin = b"%b/%b/%b/%d" % (kafka["topic"], kafka["partition"], kafka["offset"], max(0, record.timestamp))
    found = {
        "attempt": kafka.get("delivery.count", b"1"),
        "group": kafka.get("group", b""),
        "origin": origin,
        "cause": kafka.get("message", b""),
    }
    own = [each for each in record.headers if not each[0].startswith((KAFKA, PREFIX))]
    return record._replace(headers=[*own, *((PREFIX + name, value) for name, value in found.items())])


async def dead_letter_topics(cluster: Cluster, topics: Sequence[Topic] | None = None) -> list[Topic]:
    """Those of the topics, or of all, whose newest record is a dead letter."""
    if topics is None:
        topics = sorted(cluster.topics().values(), key=lambda topic: topic.name)
    topics = [each for each in topics if cluster.is_readable(each.name)]
    found: list[Topic] = []
    for some in split_into_chunks(topics, TOPICS_AT_ONCE):
        dead = await asyncio.gather(*(_ends_dead(cluster, topic) for topic in some))
        found += [topic for topic, is_dead in zip(some, dead, strict=True) if is_dead]
    return found


async def _ends_dead(cluster: Cluster, topic: Topic) -> bool:
    bounds = await cluster.bounds(topic, range(topic.partitions), fail_fast=True)
    logs = {index: bound for index, bound in enumerate(bounds) if not isinstance(bound, KafkaError)}
    newest = max(logs, key=lambda index: logs[index].max_timestamp, default=None)
    if newest is None or logs[newest].high_watermark == logs[newest].log_start_offset:
        return False
    last = await nearest_record(cluster, topic, newest, logs[newest].high_watermark - 1, -1)
    return last is not None and letter_of(topic, newest, last) is not None


Span = tuple[dict[int, int], dict[int, int]]
"""First offset, and offset after the last, of each partition."""


async def newest(cluster: Cluster, topic: Topic, count: int) -> Span:
    """The last `count` records of each partition."""
    positions = Position("last", count), Position("end")
    starts, ends = [await resolve(cluster, topic, each, range(topic.partitions), committed=True) for each in positions]
    return starts, ends


async def span_of(cluster: Cluster, topic: Topic, chosen: Collection[tuple[int, int]]) -> Span:
    """From the first to the last record chosen as (partition, offset); the whole topic if none is chosen."""
    partitions = {partition for partition, _ in chosen} or range(topic.partitions)
    starts, ends = [await resolve(cluster, topic, Position(kind), partitions) for kind in ("start", "end")]
    for partition in partitions if chosen else ():
        offsets = [offset for index, offset in chosen if index == partition]
        starts[partition] = max(starts[partition], min(offsets))
        ends[partition] = min(ends[partition], max(offsets) + 1)
    return starts, ends


async def letters(cluster: Cluster, topic: Topic, span: Span) -> AsyncIterator[Letter]:
    """The dead letters in a part of the topic; those of one partition in their order."""
    reader = Reader(cluster, topic, *span)
    while not reader.done:
        for found in await reader.batches():
            for record in reader.records(found):  # decodes one batch at a time: callers may stop early
                if letter := letter_of(topic, found.partition, record):
                    yield letter


async def resent_of(cluster: Cluster, topic: Topic) -> list[OffsetRanges]:
    """For each partition, which letters were sent again."""
    return [OffsetRanges(each) for each in await cluster.report("topic.resent", topic.name)]


async def waiting_in(cluster: Cluster, topic: Topic) -> tuple[int, int]:
    """The number of records that were not resent, and of those that were."""
    starts, ends = await span_of(cluster, topic, ())
    resent = sum(each.count(starts[index], ends[index]) for index, each in enumerate(await resent_of(cluster, topic)))
    return sum((await records_between(cluster, topic, starts, ends)).values()) - resent, resent


# --- newest first ---------------------------------------------------------------------------------------------------


class Recent(NamedTuple):
    """The newest letters, the newest first. `ends` are the offsets before which nothing was read."""

    letters: list[Letter]
    ends: dict[int, int]
    starts: dict[int, int]
    """The log start offsets."""

    def ends_after(self, shown: int) -> dict[int, int] | None:
        """The offsets before which the letters after the first `shown` are. None if there are no more records."""
        ends = dict(self.ends)
        for letter in reversed(self.letters[shown:]):
            ends[letter.partition] = max(ends[letter.partition], letter.record.offset + 1)
        return ends if any(end > self.starts[partition] for partition, end in ends.items()) else None


async def recent(cluster: Cluster, topic: Topic, ends: Mapping[int, int], count: int, seconds_max: float) -> Recent:
    """Up to `count` letters before the offsets `ends`. Stops after `seconds_max` or RECENT_BYTES.

    The letters of one partition keep their order, even if their timestamps do not.
    """
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + seconds_max
    portion = FIRST_PORTION
    nbytes = 0
    starts = await resolve(cluster, topic, Position("start"), ends)
    lows = {partition: max(end, starts[partition]) for partition, end in ends.items()}
    waiting: dict[int, list[Letter]] = {partition: [] for partition in ends}  # those read, the oldest first
    found: list[Letter] = []
    read = False
    while len(found) < count:
        unknown = [each for each in ends if not waiting[each] and lows[each] > starts[each]]
        if unknown:
            if read and (now_s() > deadline_s or nbytes > RECENT_BYTES):
                break
            before = {each: lows[each] for each in unknown}
            after = {each: max(starts[each], lows[each] - portion) for each in unknown}
            more = await _at_most(
                letters(cluster, topic, (dict(after), before)), RECENT_BYTES if portion > 1 else math.inf
            )
            if more is None:
                portion = 1
                continue
            read = True
            lows |= after
            for letter in more:
                waiting[letter.partition].append(letter)
                nbytes += len(letter.record.value or b"")
            portion = min(2 * portion, LAST_PORTION)
            continue
        heads = [some[-1] for some in waiting.values() if some]
        if not heads:
            break
        newest_one = max(heads, key=lambda letter: letter.record.timestamp)
        found.append(waiting[newest_one.partition].pop())
    return Recent(found, lows | {each: some[-1].record.offset + 1 for each, some in waiting.items() if some}, starts)


async def _at_most(source: AsyncIterator[Letter], bytes_max: float) -> list[Letter] | None:
    """The letters, or None if their values have more bytes. A few can fill the memory."""
    found: list[Letter] = []
    async for letter in source:
        found.append(letter)
        bytes_max -= len(letter.record.value or b"")
        if bytes_max < 0:
            return None
    return found


def cause_kind(cause: str) -> str:
    """The cause without what differs from record to record: `ValueError: no order …`. HTTP errors keep their number."""
    return VARIABLE.sub("…", cause.partition("\n")[0])[:CAUSE_KIND_LENGTH]
