"""Transaction markers: the control batches that end a transaction in a partition (KIP-98).

The key of the only record is `version i16 = 0, type i16` (0 abort, 1 commit), and its value `version i16 = 0,
coordinator epoch i32`. Consumers read the type, and do not return the record.
"""

from __future__ import annotations

import struct

from redbroker.wire.record_set import Record, join_records
from redbroker.wire.records import CONTROL, TRANSACTIONAL, batch_of_payload

__all__ = ["filler_batch", "marker_batch"]

KEY = struct.Struct(">hh")
VALUE = struct.Struct(">hi")
ABORT, COMMIT = (bytes(join_records([Record(0, 0, KEY.pack(0, kind), VALUE.pack(0, 0))], 0)[0]) for kind in (0, 1))


def marker_batch(producer_id: int, producer_epoch: int, *, commits: bool, now_ms: int) -> bytes:
    """The control batch that commits or aborts the open transaction of a producer."""
    return batch_of_payload(
        COMMIT if commits else ABORT,
        1,
        0,
        now_ms,
        now_ms,
        producer_id=producer_id,
        producer_epoch=producer_epoch,
        flags=TRANSACTIONAL | CONTROL,
    )


def filler_batch(time_ms: int) -> bytes:
    """A control batch of no producer: it ends no transaction, and consumers move past it."""
    return batch_of_payload(ABORT, 1, 0, time_ms, time_ms, flags=CONTROL)
