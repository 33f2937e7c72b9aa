"""Decodes stored jobs for lists and changes. A worker decodes only so much that its other clients hardly wait."""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import ConsumerRecord
from redbroker.engine.loads import count_load
from redbroker.wire.record_set import count_headers, decode_records, read_varint
from redbroker.wire.records import HEADER_BYTES, ITEM_BYTES, read_header, read_payload

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.log.log import Read, StoredBatch

HEADERS_MAX = 1_000
"""The most headers of a job that a worker stores beside the log."""
ITEMS_MAX = 250_000
"""The most records and headers, together, of a batch that a worker decodes."""
BYTES_MAX = 2 << 20
"""Twice as much as the largest batch of Kafka's clients, with their defaults."""


def parse_job_start(start: bytes, value_bytes: int) -> tuple[bytes | None, bytes | None] | None:
    """Return the key and the first `value_bytes` of the value of a job, from the first bytes of its batch.

    Return None if these bytes do not have them, or if the batch is compressed.
    """
    try:
        if read_header(start).codec:
            return None
        _, position = read_varint(start, HEADER_BYTES)  # the length of the record
        _, position = read_varint(start, position + 1)  # its timestamp, after one byte of attributes
        _, position = read_varint(start, position)  # its offset
        key_length, key_at = read_varint(start, position)
        value_length, value_at = read_varint(start, key_at + max(0, key_length))
    except IndexError, KafkaError:
        return None
    value_end = value_at + min(value_length, value_bytes)
    if value_end > len(start):
        return None
    key = None if key_length < 0 else start[key_at : key_at + key_length]
    value = None if value_length < 0 else start[value_at:value_end]
    return key, value


def has_key(batch: bytes) -> bool:
    """Return whether the job in an uncompressed batch of its own has a key. That is much faster than decoding."""
    _, position = read_varint(batch, HEADER_BYTES)  # the length of the record
    key_length, _ = read_varint(batch, position + 3)  # its attributes and its two deltas are 0
    return key_length >= 0


def decode_job_batches(
    engine: Engine, read: Read, batches: Iterable[StoredBatch]
) -> Iterator[tuple[StoredBatch, list[ConsumerRecord] | KafkaError]]:
    """Yield batches, each with its decoded jobs, and stop once `BYTES_MAX` of uncompressed data have been decoded.

    A batch that is broken or too large is yielded with a KafkaError instead of jobs, and ends the iteration. The
    decoded size is added to the bytes that the current request has loaded (`count_load`), because a small batch can
    expand to very many headers.
    """
    is_worker = engine.workers.node_id >= 0
    batch_bytes_max = BYTES_MAX if is_worker else engine.settings.frame_bytes_max
    remaining_bytes = BYTES_MAX
    for stored in batches:
        # For `decode_records`: the class of the records, and the fields that are the same in all of them.
        shape = ConsumerRecord, (read.topic.name, read.partition), (stored.leader_epoch,)
        try:
            header = read_header(stored.batch)
            payload, append_ms = read_payload(stored.batch, header, batch_bytes_max)
            item_count = header.count + count_headers(payload)
            if is_worker and item_count > ITEMS_MAX:
                raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, f"The batch has {item_count:,} records and headers.")
            decompressed_bytes = len(payload) if header.codec else 0
            count_load(decompressed_bytes + ITEM_BYTES * item_count)
            jobs = decode_records(payload, header.count, stored.base_offset, header.first_timestamp, append_ms, shape)
        except KafkaError as error:
            count_load(BYTES_MAX)
            hint = " If it is too large for a worker, use --storage." if is_worker else ""
            yield stored, KafkaError(error.code, f"{error.message.rstrip('.')}.{hint}")
            return
        yield stored, [] if header.control else jobs  # the marker of a transaction is no job
        remaining_bytes -= len(payload)
        if remaining_bytes <= 0:
            return
