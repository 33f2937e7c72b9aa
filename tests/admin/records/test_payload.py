"""Batches that are too large or damaged."""

from dataclasses import replace

import pytest

from redbroker.admin.records.payload import Payload
from redbroker.base.errors import ErrorCode
from redbroker.engine.log.log import StoredBatch
from redbroker.wire.records import Record, build_batch
from tests.support.errors import raises_code

BATCH = build_batch([Record(offset, 1_000, None, b"value", []) for offset in range(3)])
STORED = StoredBatch(base_offset=10, next_offset=13, leader_epoch=1, batch=BATCH)


def test_a_batch_with_too_many_records_is_refused() -> None:
    assert Payload.decompress(STORED, bytes_max=1_000, records_max=3).decode_at(-1).offset == 12
    with raises_code(ErrorCode.CORRUPT_MESSAGE):
        Payload.decompress(STORED, bytes_max=1_000, records_max=2)


@pytest.mark.parametrize("extra_bytes", [1, -1, -20])
def test_records_with_another_size_than_they_state_are_refused(extra_bytes: int) -> None:
    payload = Payload.decompress(STORED, bytes_max=1_000)
    size = len(payload.data) + extra_bytes
    damaged = replace(payload, data=payload.data.ljust(size, b"x")[:size])
    with raises_code(ErrorCode.CORRUPT_MESSAGE):
        damaged.decode_at(0)
