"""Finds the records in a batch for compaction, and builds a batch of those that it keeps.

Records are copied byte for byte. Their deltas stay valid, because the new batch has the same base offset, first
timestamp and lastOffsetDelta. Only maxTimestamp, the count and the checksum change.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from redbroker.wire.compression import NAMES
from redbroker.wire.record_set import malformed, read_varint
from redbroker.wire.records import BatchHeader, batch_of_payload

new_tuple = tuple.__new__


class Slice(NamedTuple):
    """A record in a decompressed batch: its position, offset delta, time delta and key. A tombstone has no value."""

    start: int
    stop: int
    delta: int
    delta_ms: int
    key: bytes | None
    tombstone: bool


def slices(payload: bytes, count: int) -> Iterator[Slice]:
    """The `count` records of a payload. Raises CORRUPT_MESSAGE if they do not fill it."""
    pos = 0
    end = len(payload)
    try:
        for _ in range(count):
            start = pos
            size, pos = read_varint(payload, pos)
            stop = pos + size
            if not pos < stop <= end:
                raise malformed("a record reaches past the end")
            delta_ms, pos = read_varint(payload, pos + 1)
            delta, pos = read_varint(payload, pos)
            size, pos = read_varint(payload, pos)
            key = None if size < 0 else payload[pos : (pos := pos + size)]
            size, pos = read_varint(payload, pos)
            if pos + max(0, size) >= stop:
                raise malformed("a record has not the size it states")
            yield new_tuple(Slice, (start, stop, delta, delta_ms, key, size < 0))
            pos = stop
    except IndexError as error:
        raise malformed(str(error)) from error
    if pos != end:
        raise malformed("there are more than it states")


def keep_slices(header: BatchHeader, payload: bytes, kept: Iterable[Slice]) -> bytes:
    """The batch with only these records, in the same compression."""
    parts: list[bytes] = []
    youngest = -1
    for start, stop, _, delta_ms, _, _ in kept:
        parts.append(payload[start:stop])
        youngest = max(youngest, header.first_timestamp + delta_ms)
    return batch_of_payload(
        b"".join(parts),
        len(parts),
        header.last_offset_delta,
        header.first_timestamp,
        header.max_timestamp if header.log_append_time else youngest,
        NAMES[header.codec],
        base_offset=header.base_offset,
        leader_epoch=header.partition_leader_epoch,
        producer_id=header.producer_id,
        producer_epoch=header.producer_epoch,
        base_sequence=header.base_sequence,
        flags=header.attributes,
    )
