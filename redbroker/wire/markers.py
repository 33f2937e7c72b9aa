"""Transaction markers: the control batches that end a transaction in a partition (KIP-98).

The key of the only record is `version i16 = 0, type i16` (0 abort, 1 commit), and its value `version i16 = 0,
coordinator epoch i32`. Consumers read the type, and do not return the record.
"""

import struct

from redbroker.wire.record_set import Record, join_records
from redbroker.wire.records import CONTROL, TRANSACTIONAL, build_batch_from_payload

__all__ = ["build_filler_batch", "build_marker_batch"]

KEY = struct.Struct(">hh")
VALUE = struct.Struct(">hi")


def _encode_marker_record(marker_type: int, offset_delta: int = 0) -> bytes:
    """Encode the only record of a transaction marker. `marker_type` is 0 for an abort, and 1 for a commit."""
    version = 0
    coordinator_epoch = 0
    key = KEY.pack(version, marker_type)
    value = VALUE.pack(version, coordinator_epoch)
    record = Record(offset=offset_delta, timestamp=0, key=key, value=value)
    payload, *_ = join_records([record], base_offset=0)
    return bytes(payload)


ABORT = _encode_marker_record(marker_type=0)
COMMIT = _encode_marker_record(marker_type=1)


def build_marker_batch(producer_id: int, producer_epoch: int, *, commits: bool, now_ms: int) -> bytes:
    """Build the control batch that commits or aborts the open transaction of a producer."""
    return build_batch_from_payload(
        COMMIT if commits else ABORT,
        count=1,
        last_delta=0,
        first_ms=now_ms,
        max_ms=now_ms,
        producer_id=producer_id,
        producer_epoch=producer_epoch,
        flags=TRANSACTIONAL | CONTROL,
    )


def build_filler_batch(time_ms: int, *, last_delta: int = 0, base_offset: int = 0, leader_epoch: int = -1) -> bytes:
    """Build a batch that only uses up `last_delta` + 1 offsets, and that consumers skip.

    It is an abort marker without a producer id, so it ends no transaction. Its record has the last offset, because some
    clients continue after the record, and not after the batch.
    """
    return build_batch_from_payload(
        _encode_marker_record(marker_type=0, offset_delta=last_delta),
        count=1,
        last_delta=last_delta,
        first_ms=time_ms,
        max_ms=time_ms,
        base_offset=base_offset,
        leader_epoch=leader_epoch,
        flags=CONTROL,
    )
