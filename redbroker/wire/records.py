"""Kafka's record batch, version 2: reads, checks, changes and builds it.

    baseOffset i64           0     set by the log, not in the checksum
    batchLength i32          8     bytes after this field
    partitionLeaderEpoch i32 12    set by the log, not in the checksum
    magic i8 = 2             16
    crc u32                  17    CRC-32C of the bytes after this field
    attributes i16           21    bits 0-2 codec, 3 LogAppendTime, 4 transactional, 5 control
    lastOffsetDelta i32      23
    firstTimestamp i64       27    milliseconds
    maxTimestamp i64         35
    producerId i64           43
    producerEpoch i16        51
    baseSequence i32         53
    count i32                57
    records                  61    compressed together, see `record_set`

A broker usually calls only `check_produced` (`validation.py`) when it receives a batch, and `with_offset` when it sends
it.
"""

import struct
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from fastcrc import crc32

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.wire.compression import CODECS, compress, decompress
from redbroker.wire.record_set import (
    Record,
    RecordShape,
    count_headers,
    decode_records,
    iter_decoded_records,
    join_records,
)

__all__ = [
    "HEADER_BYTES",
    "BatchHeader",
    "Record",
    "build_batch",
    "build_batch_from_payload",
    "count_records",
    "decode_batch",
    "has_null_keys",
    "is_control",
    "iter_batch_headers",
    "iter_records",
    "make_corrupt_error",
    "read_header",
    "read_payload",
    "with_append_time",
    "with_max_timestamp",
    "with_offset",
    "with_producer",
]

Buffer = bytes | bytearray | memoryview

HEADER_BYTES = 61
crc32c = crc32.iscsi
new_tuple = tuple.__new__  # makes a named tuple from a tuple, twice as fast as `_make`

LENGTH_END = 12  # bytes not counted by batchLength
EPOCH_END = 16
CRC_AT = 17
CRC_END = 21
RECORDS_BYTES_MAX = 128 * 1024 * 1024
ITEM_BYTES = 128
"""About what a record or a header needs in memory. In a batch, a header can have two bytes."""

HEADER = struct.Struct(">qiibIhiqqqhii")
OFFSET_AND_EPOCH = struct.Struct(">qii")  # baseOffset, batchLength, partitionLeaderEpoch
BEFORE_CRC = struct.Struct(">qiibI")
AFTER_CRC = struct.Struct(">hiqqqhii")
ATTRIBUTES_AT = 21
MAX_TIMESTAMP_AT = 35
PRODUCER_AT = 43

CODEC_BITS = 0x07
LOG_APPEND_TIME = 0x08
TRANSACTIONAL = 0x10
CONTROL = 0x20
NO_TIMESTAMP = -1
NO_PRODUCER = -1

COUNT_AT = 57
unpack_count = struct.Struct(">i").unpack_from
COPY_BYTES_MAX = 4096
"""Up to this size, one segment with a copy is faster than two segments without."""


class BatchHeader(NamedTuple):
    """The fields of a batch before its records, with Kafka's names."""

    base_offset: int
    length: int
    partition_leader_epoch: int
    magic: int
    crc: int
    attributes: int
    last_offset_delta: int
    first_timestamp: int
    max_timestamp: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    count: int  # type: ignore[assignment]  # hides tuple.count, which is not needed here

    @property
    def codec(self) -> int:
        """The number of the codec, see `compression.CODECS`."""
        return self.attributes & CODEC_BITS

    @property
    def log_append_time(self) -> bool:
        """Whether all records have the timestamp `max_timestamp`, which the broker has set."""
        return bool(self.attributes & LOG_APPEND_TIME)

    @property
    def transactional(self) -> bool:
        return bool(self.attributes & TRANSACTIONAL)

    @property
    def control(self) -> bool:
        """Whether it contains a transaction marker, which consumers do not return."""
        return bool(self.attributes & CONTROL)

    @property
    def nbytes(self) -> int:
        """The size of the batch with its header."""
        return LENGTH_END + self.length


def read_header(buf: Buffer) -> BatchHeader:
    """Decode the header of the first batch in a buffer. Raises CORRUPT_MESSAGE if it is too short, or not magic 2."""
    try:
        header = new_tuple(BatchHeader, HEADER.unpack_from(buf))
    except struct.error as error:
        raise make_corrupt_error(f"{len(buf)} bytes are too short for a record batch") from error
    if header.magic != 2:
        raise make_corrupt_error(f"a record batch of magic {header.magic}")
    if header.length < HEADER_BYTES - LENGTH_END:
        raise make_corrupt_error(f"a record batch whose length field is {header.length}")
    return header


def is_control(batch: Buffer) -> bool:
    """Return whether a stored batch contains a transaction marker. This is faster than `read_header`."""
    return bool(batch[ATTRIBUTES_AT + 1] & CONTROL)  # the bit is in the second byte


def iter_batch_headers(buf: Buffer) -> Iterator[BatchHeader]:
    """Yield the header of each batch in a buffer, which has only whole batches."""
    position = 0
    while position < len(buf):
        header = read_header(memoryview(buf)[position:])
        yield header
        position += header.nbytes


def make_corrupt_error(what: str) -> KafkaError:
    """Return a CORRUPT_MESSAGE error that says `what` was received."""
    return KafkaError(ErrorCode.CORRUPT_MESSAGE, f"Received {what}.")


def count_records(batches: Iterable[Buffer]) -> int:
    """Return the number of records in all batches together, from their headers."""
    return sum([unpack_count(batch, COUNT_AT)[0] for batch in batches])


def with_offset(batch: Buffer, base_offset: int, leader_epoch: int) -> list[Buffer]:
    """Return a stored batch with its base offset and leader epoch filled in, as consumers must receive it.

    The result is a list of buffers to send one after another. A small batch is copied into one buffer. A large one
    gives two, to avoid the copy: the new first fields of the header, and a view of the rest.
    """
    head = OFFSET_AND_EPOCH.pack(base_offset, len(batch) - LENGTH_END, leader_epoch)
    if len(batch) <= COPY_BYTES_MAX:
        return [head + batch[EPOCH_END:]]
    return [head, memoryview(batch)[EPOCH_END:]]


def with_append_time(batch: Buffer, now_ms: int) -> bytes:
    """Return a copy of the batch for a topic with LogAppendTime: all its records have this time."""
    return with_max_timestamp(batch, now_ms, LOG_APPEND_TIME)


def with_max_timestamp(batch: Buffer, max_ms: int, timestamp_type: int = 0) -> bytes:
    """Return a copy of the batch with this maxTimestamp and timestamp type, and with a new checksum.

    `timestamp_type` is the bit in the attributes: `LOG_APPEND_TIME`, or 0 for CreateTime.
    """
    changed = bytearray(batch)
    (attributes,) = struct.unpack_from(">h", changed, ATTRIBUTES_AT)
    struct.pack_into(">h", changed, ATTRIBUTES_AT, (attributes & ~LOG_APPEND_TIME) | timestamp_type)
    struct.pack_into(">q", changed, MAX_TIMESTAMP_AT, max_ms)
    struct.pack_into(">I", changed, CRC_AT, crc32c(memoryview(changed)[CRC_END:]))
    return bytes(changed)


def with_producer(batch: Buffer, producer_id: int, epoch: int, base_sequence: int) -> bytes:
    """Return a copy of the batch with this producer, and without a transaction or a leader epoch."""
    changed = bytearray(batch)
    struct.pack_into(">i", changed, LENGTH_END, -1)  # a stored batch can be pinned to an epoch of its partition
    (attributes,) = struct.unpack_from(">h", changed, ATTRIBUTES_AT)
    struct.pack_into(">h", changed, ATTRIBUTES_AT, attributes & ~TRANSACTIONAL)
    struct.pack_into(">qhi", changed, PRODUCER_AT, producer_id, epoch, base_sequence)
    struct.pack_into(">I", changed, CRC_AT, crc32c(memoryview(changed)[CRC_END:]))
    return bytes(changed)


def without_records(batch: Buffer) -> bytes:
    """Return only the header of a batch, marked as a control batch: consumers move past it and return nothing."""
    header = bytearray(batch[:HEADER_BYTES])
    (attributes,) = struct.unpack_from(">h", header, ATTRIBUTES_AT)
    struct.pack_into(">h", header, ATTRIBUTES_AT, attributes | CONTROL)
    return bytes(header)


def iter_records(batch: Buffer, *, bytes_max: int = RECORDS_BYTES_MAX) -> Iterator[Record]:
    """Yield the records of a batch. Raises CORRUPT_MESSAGE if they are malformed, or decompress beyond `bytes_max`.

    The checksum was checked before the batch was stored, so it is not checked again.
    """
    header = read_header(batch)
    payload, append_time_ms = read_payload(batch, header, bytes_max)
    yield from iter_decoded_records(payload, header.count, header.base_offset, header.first_timestamp, append_time_ms)


def decode_batch(
    batch: Buffer, header: BatchHeader, base_offset: int, shape: RecordShape, *, bytes_max: int = RECORDS_BYTES_MAX
) -> list[Any]:
    """Decode all records of a batch that is stored at `base_offset`, to the named tuples that `shape` describes.

    Raises CORRUPT_MESSAGE if they are malformed, or decompress beyond `bytes_max`.
    """
    payload, append_time_ms = read_payload(batch, header, bytes_max)
    return decode_records(payload, header.count, base_offset, header.first_timestamp, append_time_ms, shape=shape)


def read_payload(batch: Buffer, header: BatchHeader, bytes_max: int) -> tuple[Buffer, int | None]:
    """Return the decompressed records of a batch, and its LogAppendTime, which is None for a batch with CreateTime.

    Raises CORRUPT_MESSAGE if the decompressed records exceed `bytes_max`. It also does so if there are so many records
    and headers that, at `ITEM_BYTES` each, decoding them would need more memory than both `bytes_max` and
    `RECORDS_BYTES_MAX`.
    """
    if header.nbytes > len(batch):
        raise make_corrupt_error(f"{len(batch)} bytes of a record batch of {header.nbytes}")
    payload: Buffer = memoryview(batch)[HEADER_BYTES : header.nbytes]
    if header.codec or len(payload) > bytes_max:  # if it is too large, `decompress` raises
        payload = decompress(header.codec, payload, bytes_max)
    # Each record or header takes at least two bytes, so a smaller payload cannot have too many and is not counted.
    if len(payload) > 2 * RECORDS_BYTES_MAX // ITEM_BYTES:
        items_max = max(bytes_max, RECORDS_BYTES_MAX) // ITEM_BYTES
        if header.count > items_max or header.count + count_headers(payload) > items_max:
            raise make_corrupt_error(
                f"a batch with more than {items_max:,} records and headers. Fix: raise batch_bytes_max of the app"
            )
    append_time_ms = header.max_timestamp if header.log_append_time else None
    return payload, append_time_ms


def has_null_keys(batch: Buffer) -> bool:
    """Return whether a record has no key, which compacted topics reject. Raises CORRUPT_MESSAGE if one is malformed."""
    return any(record.key is None for record in iter_records(batch))


def build_batch(
    records: Iterable[Record],
    codec: str = "none",
    *,
    base_offset: int = 0,
    leader_epoch: int = -1,
    last_offset_delta: int | None = None,
    producer_id: int = -1,
    producer_epoch: int = -1,
    base_sequence: int = -1,
    transactional: bool = False,
    control: bool = False,
) -> bytes:
    """Build a batch of records, or of tuples with the same five fields.

    The records' offsets must ascend, from `base_offset` on. Producers number their records from zero.
    `last_offset_delta` overrides that field of the header: compaction passes the old batch's, because it may have
    removed the last records. `codec` is a name in `compression.CODECS`. For leader epoch, producer and sequence, -1 is
    Kafka's "none".
    """
    payload, count, last_delta, first_ms, max_ms = join_records(records, base_offset)
    if last_offset_delta is not None:
        last_delta = last_offset_delta
    flags = 0
    if transactional:
        flags |= TRANSACTIONAL
    if control:
        flags |= CONTROL
    return build_batch_from_payload(
        payload,
        count=count,
        last_delta=last_delta,
        first_ms=first_ms,
        max_ms=max_ms,
        codec=codec,
        base_offset=base_offset,
        leader_epoch=leader_epoch,
        producer_id=producer_id,
        producer_epoch=producer_epoch,
        base_sequence=base_sequence,
        flags=flags,
    )


def build_batch_from_payload(
    payload: Buffer,
    count: int,
    last_delta: int,
    first_ms: int,
    max_ms: int,
    codec: str = "none",
    *,
    base_offset: int = 0,
    leader_epoch: int = -1,
    producer_id: int = -1,
    producer_epoch: int = -1,
    base_sequence: int = -1,
    flags: int = 0,
    level: int | None = None,
) -> bytes:
    """Compress `count` encoded records (`record_set.append_record`) with `codec`, and put a batch header before them.

    `last_delta` is the offset of the last record minus `base_offset`. `flags` are further bits of the attributes, and
    `level` is that of the compression. For leader epoch and producer, -1 is Kafka's "none".
    """
    codec_number = CODECS[codec]
    if codec_number:
        payload = compress(codec_number, bytes(payload), level)
    after_crc = AFTER_CRC.pack(
        codec_number | flags, last_delta, first_ms, max_ms, producer_id, producer_epoch, base_sequence, count
    )
    crc = crc32c(payload, crc32c(after_crc))  # the checksum of `after_crc + payload`, without joining them
    length = HEADER_BYTES - LENGTH_END + len(payload)
    magic = 2
    up_to_crc = BEFORE_CRC.pack(base_offset, length, leader_epoch, magic, crc)
    return b"".join((up_to_crc, after_crc, payload))
