"""Finds the records in a batch for compaction, and builds a batch of those that it keeps.

Records are copied byte for byte. Their deltas stay valid, because the new batch has the same base offset, first
timestamp and lastOffsetDelta. Only maxTimestamp, the count and the checksum change.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from redbroker.wire.compression import CODEC_NAMES
from redbroker.wire.record_set import make_malformed_error, read_varint
from redbroker.wire.records import NO_TIMESTAMP, BatchHeader, build_batch_from_payload

new_tuple = tuple.__new__


class Slice(NamedTuple):
    """A record in a decompressed batch: its position, offset delta, time delta and key. A tombstone has no value."""

    start: int
    stop: int
    offset_delta: int
    delta_ms: int
    key: bytes | None
    is_tombstone: bool


def iter_slices(payload: bytes, count: int) -> Iterator[Slice]:
    """Yield the position, deltas and key of each of the `count` records in a decompressed batch.

    Raises CORRUPT_MESSAGE if they do not fill the payload exactly.
    """
    pos = 0
    end = len(payload)
    try:
        for _ in range(count):
            start = pos
            size, pos = read_varint(payload, pos)
            stop = pos + size
            if not pos < stop <= end:
                raise make_malformed_error("a record reaches past the end")
            delta_ms, pos = read_varint(payload, pos + 1)  # after the attributes
            offset_delta, pos = read_varint(payload, pos)
            key_size, pos = read_varint(payload, pos)
            key = None
            if key_size >= 0:
                key = payload[pos : pos + key_size]
                pos += key_size
            value_size, pos = read_varint(payload, pos)
            value_end = pos + max(0, value_size)  # a size of -1 is null
            if value_end >= stop:  # there must be room for the number of headers
                raise make_malformed_error("a record has not the size it states")
            is_tombstone = value_size < 0
            yield new_tuple(Slice, (start, stop, offset_delta, delta_ms, key, is_tombstone))
            pos = stop
    except IndexError as error:
        raise make_malformed_error(str(error)) from error
    if pos != end:
        raise make_malformed_error("there are more than it states")


def build_batch_from_slices(header: BatchHeader, payload: bytes, kept: Iterable[Slice]) -> bytes:
    """Build a batch of only the `kept` records of a payload, with the offsets, producer and codec in `header`."""
    parts: list[bytes] = []
    max_timestamp = NO_TIMESTAMP
    for record in kept:
        parts.append(payload[record.start : record.stop])
        max_timestamp = max(max_timestamp, header.first_timestamp + record.delta_ms)
    return build_batch_from_payload(
        b"".join(parts),
        count=len(parts),
        last_delta=header.last_offset_delta,
        first_ms=header.first_timestamp,
        max_ms=header.max_timestamp if header.log_append_time else max_timestamp,
        codec=CODEC_NAMES[header.codec],
        base_offset=header.base_offset,
        leader_epoch=header.partition_leader_epoch,
        producer_id=header.producer_id,
        producer_epoch=header.producer_epoch,
        base_sequence=header.base_sequence,
        flags=header.attributes,
    )
