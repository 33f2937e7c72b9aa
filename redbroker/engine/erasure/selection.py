"""Which records an erasure removes, and what is left of a batch without them. It does no I/O."""

from dataclasses import dataclass, field
from typing import NamedTuple

from redbroker.wire.compression import decompress
from redbroker.wire.markers import build_filler_batch
from redbroker.wire.record_set import iter_decoded_records, to_varint
from redbroker.wire.records import HEADER_BYTES, RECORDS_BYTES_MAX, Buffer, read_header
from redbroker.wire.slices import Slice, build_batch_from_slices, iter_slices


@dataclass(frozen=True, slots=True)
class Selection:
    """The records with a key. The key is personal data, so the repr leaves it out."""

    key: bytes = field(repr=False)
    origins: tuple[tuple[str, bytes], ...] = ()
    """If not empty, a record also needs one of these headers. Its value is compared up to the first `/`.

    Retries and dead letters name their topic in this way, and several topics can share a topic of dead letters.
    """


class ErasedBatch(NamedTuple):
    """A batch without the selected records, and the offsets of these."""

    batch: bytes
    offsets: list[int]


def erase_from_batch(
    batch: Buffer, base_offset: int, selection: Selection, end_offset: int | None = None
) -> ErasedBatch | None:
    """Return the batch without the selected records before `end_offset`, or None if it has none.

    The result covers the same offsets, and keeps the producer and the codec. If no record stays, it is a filler, which
    consumers skip. Raises KafkaError if the batch cannot be decoded.
    """
    header = read_header(batch)
    if header.control:
        return None
    payload = decompress(header.codec, memoryview(batch)[HEADER_BYTES : header.nbytes], RECORDS_BYTES_MAX)
    if not _may_have_key(payload, selection.key):
        return None
    kept_records = []
    erased_offsets = []
    for record in iter_slices(payload, header.count):
        offset = base_offset + record.offset_delta
        is_later = end_offset is not None and offset >= end_offset
        if record.key == selection.key and not is_later and _has_origin(payload, record, selection):
            erased_offsets.append(offset)
        else:
            kept_records.append(record)
    if not erased_offsets:
        return None
    if kept_records:
        return ErasedBatch(build_batch_from_slices(header, payload, kept_records), erased_offsets)
    filler = build_filler_batch(
        header.max_timestamp,
        last_delta=header.last_offset_delta,
        base_offset=header.base_offset,
        leader_epoch=header.partition_leader_epoch,
    )
    return ErasedBatch(filler, erased_offsets)


def split_off_filler(batch: bytes, last_offset: int) -> list[tuple[int, bytes]]:
    """Return a batch that ends with its last record, and a filler for any offsets after it; each with its last offset.

    So the headers alone show that a group at these offsets has read all records, and its lag needs no decoding.
    """
    header = read_header(batch)
    payload = decompress(header.codec, memoryview(batch)[HEADER_BYTES : header.nbytes], RECORDS_BYTES_MAX)
    records = list(iter_slices(payload, header.count))
    last_delta = records[-1].offset_delta
    free_count = header.last_offset_delta - last_delta
    if not free_count:
        return [(last_offset, batch)]
    shorter_batch = build_batch_from_slices(header._replace(last_offset_delta=last_delta), payload, records)
    filler = build_filler_batch(header.max_timestamp, last_delta=free_count - 1)
    return [(last_offset - free_count, shorter_batch), (last_offset, filler)]


def _may_have_key(payload: bytes, key: bytes) -> bool:
    """Return False if no record has the key, without decoding any.

    A short key, such as `17`, is part of other keys and values in each batch. So its size must come before it. A size
    that is written with more bytes than it needs ends with zero.
    """
    return key in payload and (to_varint(len(key)) + key in payload or b"\0" + key in payload)


def _has_origin(payload: bytes, record: Slice, selection: Selection) -> bool:
    """Return whether a record has one of the headers in `selection.origins`, or the selection needs none."""
    if not selection.origins:
        return True
    [decoded] = iter_decoded_records(payload[record.start : record.stop], count=1, base_offset=0, first_ms=0)
    for name, value in decoded.headers:
        origin, _, _ = bytes(value or b"").partition(b"/")
        if (name, origin) in selection.origins:
            return True
    return False
