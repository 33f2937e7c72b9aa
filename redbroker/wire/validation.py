"""Checks and corrects batches from producers before they are stored, as Kafka's LogValidator does.

`check_produced` rejects wrong batches with the same errors as Kafka. The other functions correct these fields:

    maxTimestamp    the largest timestamp of the records. Retention and lookups by time need it, but some clients do not
                    send it, or send that of the first record
    timestamp type  from the topic config
    codec           from `compression.type` of the topic, unless that is `producer`

Kafka reads every record for this. RedBroker reads the records of uncompressed batches in C, and so also finds malformed
ones. It decompresses a batch only if maxTimestamp is wrong or may be that of the first record. Correct batches are
stored without changes.
"""

from __future__ import annotations

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.wire.compression import NAMES, ZSTD, decompress
from redbroker.wire.record_set import RECORD_BYTES_MIN, is_compiled, newest_time
from redbroker.wire.records import (
    CODEC_BITS,
    CONTROL,
    CRC_END,
    HEADER,
    HEADER_BYTES,
    LENGTH_END,
    NO_PRODUCER,
    NO_TIMESTAMP,
    RECORDS_BYTES_MAX,
    TRANSACTIONAL,
    BatchHeader,
    Buffer,
    batch_of_payload,
    corrupt,
    crc32c,
    new_tuple,
)

FRESH_MS = 60_000
"""Records are not from the future, so a maxTimestamp of the last minute is wrong by less than a minute."""
BYTES_MAX = (1 << 31) - 1
"""The largest value of max.message.bytes."""
COUNT_READ = 10_000
RATIO_READ = 50
"""A batch with more records, or with smaller ones after compression, is read. With a false count, it would take offsets
that share groups must acquire, although there are no records."""


def too_large(what: str, nbytes: int, bytes_max: int, topic: str) -> str:
    """The message of MESSAGE_TOO_LARGE: the size, the limit of the topic, and the command that raises it."""
    enough = min(BYTES_MAX, 1 << (nbytes - 1).bit_length())
    return (
        f"{what} of {nbytes} bytes exceeds max.message.bytes of {topic}, {bytes_max}."
        f" Fix: redbroker topic config {topic} --set max.message.bytes={enough}"
    )


def check_produced(batch: Buffer, bytes_max: int, topic: str = "TOPIC") -> BatchHeader:
    """Check a batch from a producer as Kafka does, but without reading its records. Returns its header.

    `topic`: its name, for the error if the batch exceeds `bytes_max`.

    This runs for every batch, so it is only one unpack and one checksum.
    """
    nbytes = len(batch)
    if nbytes < HEADER_BYTES:
        raise _wrong_format(batch)
    fields = HEADER.unpack_from(batch)
    base, length, _, magic, crc, attributes, last_delta, _, _, producer_id, epoch, sequence, count = fields
    if magic != 2:
        raise _wrong_format(batch)
    if length + LENGTH_END != nbytes:
        raise _wrong_length(length + LENGTH_END, nbytes)
    if nbytes > bytes_max:
        raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, too_large("A record batch", nbytes, bytes_max, topic))
    if crc32c(memoryview(batch)[CRC_END:]) != crc:
        raise corrupt("a record batch whose checksum does not match")
    if attributes & CONTROL or attributes & CODEC_BITS > ZSTD:
        raise _wrong_attributes(attributes)
    if base != 0 or count < 1 or last_delta != count - 1:
        raise _invalid(f"base offset {base}, {count} records, last offset delta {last_delta}")
    if producer_id >= 0:
        if sequence < 0 or epoch < 0:
            raise _invalid(f"producer id {producer_id} with epoch {epoch} and sequence {sequence}")
    elif producer_id != NO_PRODUCER:
        raise _invalid(f"producer id {producer_id}")
    elif attributes & TRANSACTIONAL:
        raise _invalid("a transactional batch without a producer id")
    if count * RECORD_BYTES_MIN > nbytes - HEADER_BYTES and not attributes & CODEC_BITS:
        raise _invalid(f"{count} records in {nbytes - HEADER_BYTES} bytes")
    return new_tuple(BatchHeader, fields)


def _invalid(what: str) -> KafkaError:
    return KafkaError(ErrorCode.INVALID_RECORD, f"A record batch is inconsistent: {what}.")


def _wrong_format(batch: Buffer) -> KafkaError:
    """The batch is empty, too short, or in an old format. Magic 0 and 1 have the magic at the same position."""
    if len(batch) == 0:
        return _invalid("it is empty")
    if len(batch) > 16 and batch[16] in (0, 1):
        return KafkaError(
            ErrorCode.UNSUPPORTED_FOR_MESSAGE_FORMAT,
            f"Record batches must have magic 2, not {batch[16]}.",
        )
    if len(batch) < HEADER_BYTES:
        return corrupt(f"{len(batch)} bytes, which is too short for a record batch")
    return corrupt(f"a record batch of magic {batch[16]}")


def _wrong_length(stated: int, nbytes: int) -> KafkaError:
    if HEADER_BYTES <= stated < nbytes:
        return _invalid("there is more than one for a partition")
    return corrupt(f"a record batch whose length field is {stated} instead of {nbytes}")


def _wrong_attributes(attributes: int) -> KafkaError:
    if attributes & CONTROL:
        return _invalid("only brokers write control batches")
    return KafkaError(
        ErrorCode.UNSUPPORTED_COMPRESSION_TYPE, f"Compression codec {attributes & CODEC_BITS} does not exist."
    )


def is_plausible(header: BatchHeader, now_ms: int) -> bool:
    """Whether to accept the maxTimestamp and the count of a batch without reading its records."""
    payload_bytes = header.length + LENGTH_END - HEADER_BYTES
    if header.codec and header.count > min(COUNT_READ, payload_bytes * RATIO_READ // RECORD_BYTES_MIN):
        return False
    first_ms = header.first_timestamp
    stated_ms = header.max_timestamp
    if stated_ms < max(0, first_ms):
        return False
    if header.count == 1:
        return stated_ms == first_ms
    return stated_ms > first_ms or stated_ms >= now_ms - FRESH_MS


def largest_timestamp(batch: Buffer, header: BatchHeader, now_ms: int) -> int:
    """The correct maxTimestamp of a batch. Raises INVALID_RECORD if its records are read and are malformed."""
    if (header.codec or not is_compiled()) and is_plausible(header, now_ms):
        return header.max_timestamp
    return _newest_time(_payload(batch, header), header)


def recompress(
    batch: Buffer, header: BatchHeader, codec: int, level: int | None, bytes_max: int, topic: str = "TOPIC"
) -> bytes:
    """The batch in another codec. Raises INVALID_RECORD if its records are malformed.

    Raises MESSAGE_TOO_LARGE if it then exceeds `bytes_max` (`max.message.bytes` of the topic).
    """
    payload = _payload(batch, header)
    max_ms = header.max_timestamp if header.log_append_time else _newest_time(payload, header)
    recompressed = batch_of_payload(
        payload,
        header.count,
        header.last_offset_delta,
        header.first_timestamp,
        max_ms,
        NAMES[codec],
        level=level,
        producer_id=header.producer_id,
        producer_epoch=header.producer_epoch,
        base_sequence=header.base_sequence,
        flags=header.attributes & ~CODEC_BITS,
    )
    if len(recompressed) > bytes_max:
        what = f"With the topic's compression.type, {NAMES[codec]}, a record batch"
        raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, too_large(what, len(recompressed), bytes_max, topic))
    return recompressed


def _payload(batch: Buffer, header: BatchHeader) -> Buffer:
    payload = memoryview(batch)[HEADER_BYTES:]
    if not header.codec:
        return payload
    try:
        return decompress(header.codec, payload, RECORDS_BYTES_MAX)
    except KafkaError as error:
        raise KafkaError(ErrorCode.INVALID_RECORD, error.message) from None


def _newest_time(payload: Buffer, header: BatchHeader) -> int:
    try:
        return max(NO_TIMESTAMP, newest_time(payload, header.count, header.first_timestamp))
    except KafkaError as error:
        raise KafkaError(ErrorCode.INVALID_RECORD, error.message) from None
