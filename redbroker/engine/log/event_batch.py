"""Builds the batch in which a delayed event waits: one record, no producer id, and its due time as the timestamp."""

from typing import TYPE_CHECKING

from redbroker.engine.log.compression import AutoCompression, build_compressed_batch
from redbroker.wire.record_set import join_records
from redbroker.wire.records import Record

if TYPE_CHECKING:
    from redbroker.base.durations import StartTime
    from redbroker.engine.metadata.topic import Topic


def compute_timestamp_ms(start: StartTime, now_ms: int) -> int:
    """Return the timestamp of an event that is sent at `now_ms`. A time in the past means now."""
    return max(now_ms, start.compute_due_ms(now_ms))


def build_event_batch(topic: Topic, record: Record, compression: AutoCompression, codec: str = "auto") -> bytes:
    """Return a batch with only this record, compressed as the configs of the topic say."""
    payload, *_ = join_records([record], base_offset=record.offset)
    return build_compressed_batch(
        payload,
        count=1,
        first_ms=record.timestamp,
        max_ms=record.timestamp,
        topic=topic,
        compression=compression,
        codec=codec,
    )
