"""Finds records by timestamp inside batches. ListOffsets returns the record, not the end of its batch."""

from collections.abc import Iterable

from redbroker.engine.log.partitions import StoredBatch, TimedOffset
from redbroker.wire.records import iter_records, read_header


def find_first_at_or_after(stored: StoredBatch, timestamp: int, log_start_offset: int) -> TimedOffset | None:
    """Return the first record of a batch with this timestamp (ms) or a later one, or None.

    Records before the log start offset are ignored.
    """
    header = read_header(stored.batch)
    if header.max_timestamp < timestamp:
        return None
    offset_shift = stored.base_offset - header.base_offset  # the header is as the producer sent it
    for record in iter_records(stored.batch):
        offset = record.offset + offset_shift
        if record.timestamp >= timestamp and offset >= log_start_offset:
            return TimedOffset(offset, record.timestamp, stored.leader_epoch)
    return None


def find_latest_record(batches: Iterable[StoredBatch], log_start_offset: int) -> TimedOffset | None:
    """Return the record with the largest timestamp, or the first one if several have it. None without a record.

    Records before the log start offset are ignored.
    """
    # The loop runs for each record, so it uses a plain tuple, which is cheaper to create.
    latest: tuple[int, int, int] | None = None
    latest_ms = 0
    for stored in batches:
        header = read_header(stored.batch)
        if latest is not None and header.max_timestamp <= latest_ms:
            continue
        offset_shift = stored.base_offset - header.base_offset  # the header is as the producer sent it
        for record in iter_records(stored.batch):
            offset = record.offset + offset_shift
            if offset >= log_start_offset and (latest is None or record.timestamp > latest_ms):
                latest_ms = record.timestamp
                latest = (offset, latest_ms, stored.leader_epoch)
    return None if latest is None else TimedOffset(*latest)
