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

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.wire.compression import CODEC_NAMES, ZSTD, decompress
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
    build_batch_from_payload,
    crc32c,
    make_corrupt_error,
    new_tuple,
)

FRESH_MS = 60_000
"""Records are not from the future, so a maxTimestamp of the last minute is wrong by less than a minute."""
BYTES_MAX = (1 << 31) - 1
"""The largest value of max.message.bytes."""
TRUSTED_COUNT_MAX = 10_000
TRUSTED_RATIO_MAX = 50
"""A compressed batch is read if it states more records, or so many that its compression ratio would be higher. With a
false count, it would take offsets that share groups must acquire, although there are no records. `_repeated.c` has the
same two limits, as COUNT_READ and RATIO_READ."""
MAGIC_AT = 16


def format_too_large(what: str, nbytes: int, bytes_max: int, topic: str) -> str:
    """Format the message of MESSAGE_TOO_LARGE: the size, the limit of the topic, and the command that raises it."""
    next_power_of_two = 1 << (nbytes - 1).bit_length()
    suggested_limit = min(BYTES_MAX, next_power_of_two)
    return (
        f"{what} of {nbytes} bytes exceeds max.message.bytes of {topic}, {bytes_max}."
        f" Fix: redbroker topic config {topic} --set max.message.bytes={suggested_limit}"
    )


def check_produced(batch: Buffer, bytes_max: int, topic: str = "TOPIC") -> BatchHeader:
    """Check a batch from a producer as Kafka does, but without reading its records. Returns its header.

    Raises KafkaError if it is invalid. `topic` is for the message if the batch exceeds `bytes_max`.

    This runs for every batch, so it is only one unpack and one checksum.
    """
    nbytes = len(batch)
    if nbytes < HEADER_BYTES:
        raise _make_format_error(batch)
    fields = HEADER.unpack_from(batch)
    base_offset, length, _, magic, crc, attributes, last_delta, _, _, producer_id, epoch, sequence, count = fields
    if magic != 2:
        raise _make_format_error(batch)
    if length + LENGTH_END != nbytes:
        raise _make_length_error(length + LENGTH_END, nbytes)
    if nbytes > bytes_max:
        raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, format_too_large("A record batch", nbytes, bytes_max, topic))
    if crc32c(memoryview(batch)[CRC_END:]) != crc:
        raise make_corrupt_error("a record batch whose checksum does not match")
    if attributes & CONTROL or (attributes & CODEC_BITS) > ZSTD:
        raise _make_attributes_error(attributes)
    if base_offset != 0 or count < 1 or last_delta != count - 1:
        raise _make_invalid_error(f"base offset {base_offset}, {count} records, last offset delta {last_delta}")
    if producer_id >= 0:
        if sequence < 0 or epoch < 0:
            raise _make_invalid_error(f"producer id {producer_id} with epoch {epoch} and sequence {sequence}")
    elif producer_id != NO_PRODUCER:
        raise _make_invalid_error(f"producer id {producer_id}")
    elif attributes & TRANSACTIONAL:
        raise _make_invalid_error("a transactional batch without a producer id")
    if count * RECORD_BYTES_MIN > nbytes - HEADER_BYTES and not attributes & CODEC_BITS:
        raise _make_invalid_error(f"{count} records in {nbytes - HEADER_BYTES} bytes")
    return new_tuple(BatchHeader, fields)


def _make_invalid_error(what: str) -> KafkaError:
    return KafkaError(ErrorCode.INVALID_RECORD, f"A record batch is inconsistent: {what}.")


def _make_format_error(batch: Buffer) -> KafkaError:
    """Return the error for a batch that is empty, too short, or does not have magic 2.

    The old formats 0 and 1 have their magic at the same position.
    """
    if len(batch) == 0:
        return _make_invalid_error("it is empty")
    if len(batch) > MAGIC_AT and batch[MAGIC_AT] in (0, 1):
        return KafkaError(
            ErrorCode.UNSUPPORTED_FOR_MESSAGE_FORMAT,
            f"Record batches must have magic 2, not {batch[MAGIC_AT]}.",
        )
    if len(batch) < HEADER_BYTES:
        return make_corrupt_error(f"{len(batch)} bytes, which is too short for a record batch")
    return make_corrupt_error(f"a record batch of magic {batch[MAGIC_AT]}")


def _make_length_error(stated_bytes: int, nbytes: int) -> KafkaError:
    """Return the error for produced data of `nbytes` bytes whose batch header states a different size.

    If the header states a smaller size that is valid, the producer has sent further batches after the first one.
    """
    if HEADER_BYTES <= stated_bytes < nbytes:
        return _make_invalid_error("there is more than one for a partition")
    return make_corrupt_error(f"a record batch whose length field is {stated_bytes} instead of {nbytes}")


def _make_attributes_error(attributes: int) -> KafkaError:
    """Return the error for a produced batch that is a control batch, or has an unknown codec."""
    if attributes & CONTROL:
        return _make_invalid_error("only brokers write control batches")
    return KafkaError(
        ErrorCode.UNSUPPORTED_COMPRESSION_TYPE, f"Compression codec {attributes & CODEC_BITS} does not exist."
    )


def is_plausible(header: BatchHeader, now_ms: int) -> bool:
    """Return whether the count and maxTimestamp of a batch can be accepted without reading its records.

    A producer could state a false count in a compressed batch, so a count that is high, in itself or for the batch's
    size, is not accepted. Some clients send no maxTimestamp, or a wrong one.
    """
    payload_bytes = header.length + LENGTH_END - HEADER_BYTES
    if header.codec:
        trusted_count_max = min(TRUSTED_COUNT_MAX, payload_bytes * TRUSTED_RATIO_MAX // RECORD_BYTES_MIN)
        if header.count > trusted_count_max:
            return False
    first_ms = header.first_timestamp
    max_ms = header.max_timestamp
    if max_ms < max(0, first_ms):
        return False
    if header.count == 1:
        return max_ms == first_ms
    # If both are equal, the client may just have sent the first timestamp as the largest. That is still accepted if it
    # is recent: the true largest one is not in the future, so it cannot be much later.
    return max_ms > first_ms or max_ms >= now_ms - FRESH_MS


def find_max_timestamp(batch: Buffer, header: BatchHeader, now_ms: int) -> int:
    """Return the correct maxTimestamp of a batch. Raises INVALID_RECORD if its records are read and are malformed.

    Reading the records is slow if they are compressed, or if the C module is missing. In these cases the header's
    maxTimestamp is returned unchecked, if it looks plausible.
    """
    is_slow_to_read = header.codec or not is_compiled()
    if is_slow_to_read and is_plausible(header, now_ms):
        return header.max_timestamp
    payload = _decompress_records(batch, header)
    return _read_max_timestamp(payload, header)


def recompress(
    batch: Buffer, header: BatchHeader, codec: int, level: int | None, bytes_max: int, topic: str = "TOPIC"
) -> bytes:
    """Return the batch compressed with another codec. Raises INVALID_RECORD if its records are malformed.

    Raises MESSAGE_TOO_LARGE if it then exceeds `bytes_max` (`max.message.bytes` of the topic).
    """
    payload = _decompress_records(batch, header)
    max_ms = header.max_timestamp if header.log_append_time else _read_max_timestamp(payload, header)
    recompressed = build_batch_from_payload(
        payload,
        count=header.count,
        last_delta=header.last_offset_delta,
        first_ms=header.first_timestamp,
        max_ms=max_ms,
        codec=CODEC_NAMES[codec],
        level=level,
        producer_id=header.producer_id,
        producer_epoch=header.producer_epoch,
        base_sequence=header.base_sequence,
        flags=header.attributes & ~CODEC_BITS,
    )
    if len(recompressed) > bytes_max:
        what = f"With the topic's compression.type, {CODEC_NAMES[codec]}, a record batch"
        raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, format_too_large(what, len(recompressed), bytes_max, topic))
    return recompressed


def _decompress_records(batch: Buffer, header: BatchHeader) -> Buffer:
    """Return the records of a batch without compression. Raises INVALID_RECORD if they cannot be decompressed."""
    payload = memoryview(batch)[HEADER_BYTES:]
    if not header.codec:
        return payload
    try:
        return decompress(header.codec, payload, RECORDS_BYTES_MAX)
    except KafkaError as error:
        raise KafkaError(ErrorCode.INVALID_RECORD, error.message) from None


def _read_max_timestamp(payload: Buffer, header: BatchHeader) -> int:
    """Return the largest timestamp of the records, or Kafka's -1 for "none" if all are negative.

    Raises INVALID_RECORD if the records are malformed.
    """
    try:
        return max(NO_TIMESTAMP, newest_time(payload, header.count, header.first_timestamp))
    except KafkaError as error:
        raise KafkaError(ErrorCode.INVALID_RECORD, error.message) from None
