"""The waiting records of an internal topic for which a task has no room. It notes where they are, and reads them again.

A task must read all that its senders have written before it knows which record is the earliest. That can be millions:

    in the order of time   ■■■■■■■■ ···· ···· ····
                           in memory, then chunks of which only the offsets are kept, as one bit for each record
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import ConsumerRecord
from redbroker.client.work_topics import READABLE_BYTES
from redbroker.engine.log.reading import Read
from redbroker.features.streams.run.tasks.log_ends import get_topic
from redbroker.features.streams.state.stream_time import STREAM_TIME_HEADER, read_sender_time
from redbroker.wire.record_set import decode_records
from redbroker.wire.records import read_header, read_payload

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.log.log import StoredBatch

CHUNK_WEIGHT = 2_000
CHUNK_OFFSETS = 4_000
"""A chunk has records of up to this weight, from a range of so many offsets."""
READ_BYTES = 256 << 10
Entry = tuple[int, int, ConsumerRecord]
"""A record after what it is sorted by: its time, then its offset.

A late record comes at once: it has the time that the task has reached.
"""


def get_sort_ms(record: ConsumerRecord) -> int:
    """Return the time by which a record is sorted: that of its last `STREAM_TIME_HEADER`, or else its timestamp."""
    if not record.headers:
        return record.timestamp_ms
    return int(dict(record.headers).get(STREAM_TIME_HEADER) or record.timestamp_ms)


def list_postponed(entries: Iterable[Entry]) -> list[tuple[int, tuple[int, int]]]:
    """Return the own time and the sort key of each record that must not pass an earlier one of its sender.

    The last two headers of such a record are both stream times: its own, and the later one by which it is sorted.
    """
    return [
        (read_sender_time(record.timestamp_ms, record.headers), (sort_ms, offset))
        for sort_ms, offset, record in entries
        if len(record.headers) > 1 and record.headers[-2][0] == STREAM_TIME_HEADER
    ]


def weigh(record: ConsumerRecord) -> int:
    """Return how many records one counts as: each KiB of its value is another one."""
    return 1 + (len(record.value or b"") >> 10)


class Summary(NamedTuple):
    """What a task must know of some records without reading them. The default is that of no records.

    first         the smallest sort key: a time and an offset
    held_ms       the earliest own time of those that are sorted behind a later record
    late_offset   the smallest offset of those that have arrived after later records were taken
    """

    size: int = 0
    first: tuple[float, float] = (math.inf, math.inf)
    latest_ms: int = -1
    first_offset: float = math.inf
    held_ms: float = math.inf
    late_offset: float = math.inf

    def combine(self, other: Summary) -> Summary:
        """Return the summary of the records of both."""
        return Summary(
            size=self.size + other.size,
            first=min(self.first, other.first),
            latest_ms=max(self.latest_ms, other.latest_ms),
            first_offset=min(self.first_offset, other.first_offset),
            held_ms=min(self.held_ms, other.held_ms),
            late_offset=min(self.late_offset, other.late_offset),
        )


class Chunk(NamedTuple):
    """Where some parked records are in the log. Bit `n` of `mask` stands for the offset `start + n`."""

    summary: Summary
    weight: int
    start: int
    mask: int
    checksum: int

    def contains(self, record: ConsumerRecord) -> bool:
        """Return whether the offset of a record is one of this chunk."""
        return record.offset >= self.start and bool(self.mask >> (record.offset - self.start) & 1)


class ParkedRecords:
    """The parked records of one partition."""

    def __init__(self) -> None:
        self.summary = Summary()
        self._chunks: list[Chunk] = []
        self._loose: list[Entry] = []  # too few for a chunk yet
        self._loose_weight = 0

    def add(self, entries: Sequence[Entry]) -> None:
        """Park records."""
        if not entries:
            return
        self.summary = self.summary.combine(_summarize(entries))
        self._loose += entries
        self._loose_weight += sum(weigh(record) for _, _, record in entries)
        if self._loose_weight >= CHUNK_WEIGHT:
            self._chunks += map(_make_chunk, _split_by_offset(self._loose))
            self._loose = []
            self._loose_weight = 0

    def list_first_chunks(self, min_weight: int) -> list[Chunk]:
        """Return the chunks with the earliest records, until they have this weight together."""
        self._chunks.sort()
        chunks = []
        weight = 0
        for chunk in self._chunks:
            chunks.append(chunk)
            weight += chunk.weight
            if weight >= min_weight:
                break
        return chunks

    def remove(self, chunks: Iterable[Chunk]) -> list[Entry]:
        """Remove chunks that were read again. Also remove the records that are in no chunk yet, and return these."""
        removed = set(chunks)
        self._chunks = [chunk for chunk in self._chunks if chunk not in removed]
        self.summary = Summary()
        for chunk in self._chunks:
            self.summary = self.summary.combine(chunk.summary)
        loose = self._loose
        self._loose = []
        self._loose_weight = 0
        return loose


def _summarize(entries: Sequence[Entry]) -> Summary:
    late_offsets = [offset for sort_ms, offset, record in entries if get_sort_ms(record) < sort_ms]
    return Summary(
        size=len(entries),
        first=min(entries)[:2],
        latest_ms=max(map(itemgetter(0), entries)),
        first_offset=min(map(itemgetter(1), entries)),
        held_ms=min((own_ms for own_ms, _ in list_postponed(entries)), default=math.inf),
        late_offset=min(late_offsets, default=math.inf),
    )


def _split_by_offset(entries: Iterable[Entry]) -> Iterator[list[Entry]]:
    """Yield the entries of each chunk, in the order of the log."""
    group: list[Entry] = []
    start = 0
    weight = 0
    for entry in sorted(entries, key=itemgetter(1)):
        _, offset, record = entry
        if group and (weight >= CHUNK_WEIGHT or offset - start >= CHUNK_OFFSETS):
            yield group
            group = []
        if not group:
            start = offset
            weight = 0
        group.append(entry)
        weight += weigh(record)
    yield group


def _make_chunk(entries: Sequence[Entry]) -> Chunk:
    records = [record for _, _, record in entries]
    start = records[0].offset
    mask = 0
    for record in records:
        mask |= 1 << (record.offset - start)
    return Chunk(
        summary=_summarize(entries),
        weight=sum(map(weigh, records)),
        start=start,
        mask=mask,
        checksum=_compute_checksum(records),
    )


def _compute_checksum(records: Iterable[ConsumerRecord]) -> int:
    """Return a number that changes if a failover has removed one of these records, or has reused its offset."""
    return hash(tuple((record.offset, record.leader_epoch) for record in records))


async def read_chunk(engine: Engine, topic: str, partition: int, chunk: Chunk) -> list[ConsumerRecord]:
    """Read the records of a chunk again.

    Raises a retriable KafkaError if the log does not have them any more, so that the task begins again.
    """
    records: list[ConsumerRecord] = []
    offset = chunk.start
    while offset < chunk.start + chunk.mask.bit_length():
        read = Read(get_topic(engine, topic), partition, offset, READ_BYTES)
        [result] = await engine.log.read([read], max_bytes=READ_BYTES)
        if isinstance(result, KafkaError) or not result.batches:
            break
        for stored in result.batches:
            records += filter(chunk.contains, decode_stored_batch(stored, topic, partition))
        offset = result.batches[-1].next_offset
    if _compute_checksum(records) != chunk.checksum:
        raise KafkaError(ErrorCode.OFFSET_NOT_AVAILABLE, f"{topic}:{partition} cannot be read again at {chunk.start}.")
    return records


def decode_stored_batch(stored: StoredBatch, topic: str, partition: int) -> list[ConsumerRecord]:
    """Return the records of a batch as a consumer makes them; none if it is broken."""
    with suppress(KafkaError):
        header = read_header(stored.batch)
        payload, append_ms = read_payload(stored.batch, header, READABLE_BYTES)
        shape = (ConsumerRecord, (topic, partition), (stored.leader_epoch,))
        return decode_records(payload, header.count, stored.base_offset, header.first_timestamp, append_ms, shape)
    return []
