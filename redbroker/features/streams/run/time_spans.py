"""Reads a few records of topics, to learn which times they cover."""

import asyncio
import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.types import ConsumerRecord
from redbroker.client.values.any_value import decode_value
from redbroker.client.values.serdes import SchemaSerde
from redbroker.engine.log.reading import Read
from redbroker.features.streams.state.reference_data import HOUR_MS, TimeSpan
from redbroker.features.streams.state.timestamps import convert_to_epoch_ms
from redbroker.wire.records import iter_records, read_header

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.streams.plan.nodes import Source

SAMPLE_COUNT = 10
"""So many offsets at each end of a partition are looked at: markers and tombstones have no event time."""
READ_BYTES = 16 << 10
LOAD_PAUSE_MS = 1_000


class Edges(NamedTuple):
    """The first and the last records of one partition."""

    first: list[ConsumerRecord]
    last: list[ConsumerRecord]


def read_time_ms(source: Source, record: ConsumerRecord) -> int:
    """Return the timestamp of a record, or what `timestamp=` finds in its value; -1 if that fails."""
    if source.timestamp is None:
        return record.timestamp_ms
    try:
        value = decode_value(source.value, record.value, record.headers)
        return convert_to_epoch_ms([source.timestamp(value)])[0]
    except Exception:
        return -1


async def load_time_span(engine: Engine, sources: Iterable[Source]) -> TimeSpan | None:
    """Return the times that all partitions of some topics cover together; None if no record has a time.

    Raises KafkaError if a partition cannot be read.
    """
    beginnings = []  # the time and the record timestamp of the first record of each partition
    last_ms = -1
    for source in sources:
        for edges in await load_edges(engine, source.topic):
            times = await _read_times(source, [*edges.first, *edges.last])
            if times:
                beginnings.append(times[0])
                last_ms = max(last_ms, *(time_ms for time_ms, _ in times))
    if not beginnings:
        return None
    first_ms, written_ms = min(beginnings)
    return TimeSpan(first_ms, last_ms, written_ms)


async def find_load_end_ms(engine: Engine, sources: Sequence[Source], first_ms: int) -> int:
    """Return a time by which the rows that begin at `first_ms` have paused, at most an hour later.

    The steps double, so the load can seem twice as long as it was. Raises KafkaError if a partition cannot be read.
    """
    length_ms = 0
    while length_ms < HOUR_MS:
        end_ms = first_ms + length_ms
        next_ms = await find_next_ms(engine, sources, end_ms + 1)
        if next_ms >= end_ms + LOAD_PAUSE_MS:
            return end_ms
        length_ms = max(2 * length_ms, int(next_ms) - first_ms)
    return first_ms + HOUR_MS


async def find_next_ms(engine: Engine, sources: Sequence[Source], from_ms: int) -> float:
    """Return the first time of a record of some topics from `from_ms` on; infinite if there is none.

    Raises KafkaError if a partition cannot be read.
    """
    searches = []
    for source in sources:
        if topic := engine.topics.get(source.topic):
            searches += [_search_partition(engine, source, topic, index, from_ms) for index in range(topic.partitions)]
    return min(await asyncio.gather(*searches), default=math.inf)


async def _search_partition(engine: Engine, source: Source, topic: Topic, partition: int, from_ms: int) -> float:
    """Return the first time in a partition from `from_ms` on. The times of `timestamp=` are taken to be in order."""
    if source.timestamp is None:
        [match] = await engine.log.find_time([(topic, partition, from_ms)])
        if isinstance(match, KafkaError):
            raise match
        return math.inf if match is None else match[1]
    [bounds] = await engine.log.bounds([(topic, partition)])
    if isinstance(bounds, KafkaError):
        raise bounds
    start = bounds.log_start_offset
    end = bounds.last_stable_offset
    next_ms = math.inf
    middle = max(start, end - SAMPLE_COUNT)  # while there are only old events, this ends the search early
    while start < end:
        records = await _read_sample(engine, topic, partition, middle)
        times_ms = [time_ms for time_ms, _ in await _read_times(source, records)]
        next_ms = min([next_ms, *(time_ms for time_ms in times_ms if time_ms >= from_ms)])
        if times_ms and times_ms[0] < from_ms:
            start = records[-1].offset + 1
        else:
            end = middle
        middle = (start + end) // 2
    return next_ms


async def _read_times(source: Source, records: Sequence[ConsumerRecord]) -> list[tuple[int, int]]:
    """Return the time and the record timestamp of each record that has a time."""
    if source.timestamp is not None and isinstance(source.value, SchemaSerde):
        await source.value.schema.load(records)
    times = [(read_time_ms(source, record), record.timestamp_ms) for record in records]
    return [(time_ms, written_ms) for time_ms, written_ms in times if time_ms >= 0]


async def load_edges(engine: Engine, name: str) -> list[Edges]:
    """Return the edges of each partition of a topic that has records. Raises KafkaError if one cannot be read."""
    topic = engine.topics.get(name)
    if topic is None:
        return []
    all_bounds = await engine.log.bounds([(topic, partition) for partition in range(topic.partitions)])
    all_edges = []
    for partition, bounds in enumerate(all_bounds):
        if isinstance(bounds, KafkaError):
            raise bounds
        start = bounds.log_start_offset
        end = bounds.last_stable_offset
        if start < end:
            first, last = await asyncio.gather(
                _read_sample(engine, topic, partition, start),
                _read_sample(engine, topic, partition, max(start, end - SAMPLE_COUNT)),
            )
            all_edges.append(Edges(first, last))
    return all_edges


async def _read_sample(engine: Engine, topic: Topic, partition: int, offset: int) -> list[ConsumerRecord]:
    """Return up to `SAMPLE_COUNT` records from an offset on, without markers and batches that cannot be decoded."""
    read = Read(topic, partition, offset, READ_BYTES, committed=True)
    [result] = await engine.log.read([read], max_bytes=READ_BYTES)
    if isinstance(result, KafkaError):
        raise result
    records: list[ConsumerRecord] = []
    for stored in result.batches:
        with suppress(KafkaError):
            header = read_header(stored.batch)
            if header.control:
                continue
            for record in iter_records(stored.batch):
                log_offset = record.offset + stored.base_offset - header.base_offset
                if log_offset >= offset:
                    records.append(ConsumerRecord(topic.name, partition, log_offset, *record[1:]))
                if len(records) == SAMPLE_COUNT:
                    return records
    return records
