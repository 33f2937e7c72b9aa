"""Decodes a fetched batch into records, and applies the deserializers of the consumer."""

import logging
from collections import Counter
from collections.abc import Callable
from operator import itemgetter
from typing import TYPE_CHECKING

from redbroker.base.error_text import LoggedTracebacks
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.troubles import SKIPPED_S, Line, Owner, TroubleKey, Troubles
from redbroker.base.types import TopicPartition, format_record_position
from redbroker.client.errors import BrokenBatchError
from redbroker.client.types import ConsumerRecord
from redbroker.wire.record_set import decode_records
from redbroker.wire.records import ITEM_BYTES, read_header, read_payload

if TYPE_CHECKING:
    from redbroker.client.consumer.config import ConsumerConfig
    from redbroker.engine.log.log import StoredBatch


log = logging.getLogger(__name__)

TRACEBACKS = LoggedTracebacks()
GET_HEADERS = itemgetter(ConsumerRecord._fields.index("headers"))


def decode_batch(
    stored: StoredBatch,
    partition: TopicPartition,
    position: int,
    config: ConsumerConfig,
    skipped: Counter[str],
    on_size: Callable[[int], object] = lambda _nbytes: None,
    troubles: Troubles | None = None,
) -> tuple[list[ConsumerRecord], int, KafkaError | None]:
    """Decode one batch.

    Return its records from `position` on, the offset after them, and the error that ended decoding. With
    `undecodable="skip"`, errors are logged and their records counted in `skipped`, by topic. `on_size` is called with
    the memory that the records need.
    """
    try:
        header = read_header(stored.batch)
        end_offset = stored.base_offset + header.last_offset_delta + 1
        if header.control:  # the marker of a transaction
            return [], end_offset, None
        # `decode_records` makes each record as ConsumerRecord(topic, partition, <stored fields>, leader_epoch).
        shape = (ConsumerRecord, tuple(partition), (stored.leader_epoch,))
        payload, append_ms = read_payload(stored.batch, header, config.batch_bytes_max)
        records = decode_records(payload, header.count, stored.base_offset, header.first_timestamp, append_ms, shape)
        nbytes = len(payload)
        # Each decoded header needs memory, too. Small records cannot have many headers, so theirs are not counted.
        if nbytes > 2 * ITEM_BYTES * header.count:
            header_count = sum(map(len, map(GET_HEADERS, records)))  # without a Python call for each record
            nbytes += ITEM_BYTES * header_count
        on_size(nbytes)
    except KafkaError as error:
        end_offset = stored.next_offset
        broken = BrokenBatchError(error, partition, stored.batch, stored.base_offset, end_offset)
        if config.undecodable == "raise":
            return [], position, broken
        skipped[partition.topic] += end_offset - max(stored.base_offset, position)
        (troubles or Troubles()).note(  # logs the line, and puts it on the service's list of problems
            TroubleKey(Owner(config.group_id or "", partition.topic), "broken batches"),
            "skipped",
            Line(log, logging.ERROR, "A batch cannot be decoded and is skipped: %s", broken, exc_info=broken),
            reason=f"a batch cannot be decoded: {broken}",
            remedy="Find its producer, and send its records again.",
            count=skipped[partition.topic],
            remind_s=0,
            ends_in_s=SKIPPED_S,
        )
        return [], end_offset, None
    if records and records[0].offset < position:
        records = [record for record in records if record.offset >= position]
    if config.key_deserializer or config.value_deserializer:
        return _deserialize(records, end_offset, partition, config, skipped)
    return records, end_offset, None


def _deserialize(
    records: list[ConsumerRecord],
    end_offset: int,
    partition: TopicPartition,
    config: ConsumerConfig,
    skipped: Counter[str],
) -> tuple[list[ConsumerRecord], int, KafkaError | None]:
    """Apply the caller's deserializers to keys and values that are not None.

    Returns the new records, the offset after them, and the error that ended the work. With `undecodable="skip"`, a
    record that fails is logged and counted instead.
    """
    decode_key = config.key_deserializer
    decode_value = config.value_deserializer
    deserialized: list[ConsumerRecord] = []
    for record in records:
        try:
            key = record.key if record.key is None or decode_key is None else decode_key(record.key)
            value = record.value if record.value is None or decode_value is None else decode_value(record.value)
        except Exception as cause:
            name = format_record_position(*partition, record.offset)
            error = KafkaError(
                ErrorCode.CORRUPT_MESSAGE, f"{name}: the deserializer failed with {type(cause).__name__}: {cause}."
            )
            error.__cause__ = cause
            if config.undecodable == "raise":
                return deserialized, record.offset, error
            log.error("A record cannot be decoded and is skipped: %s", error, exc_info=TRACEBACKS.share(error, name))
            skipped[partition.topic] += 1
            continue
        deserialized.append(record._replace(key=key, value=value))
    return deserialized, end_offset, None
