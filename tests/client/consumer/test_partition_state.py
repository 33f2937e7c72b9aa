"""The offsets and the buffer of an assigned partition."""

from redbroker.base.errors import ErrorCode
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.partition_state import (
    EARLIEST,
    LogTruncatedError,
    PartitionState,
    make_not_assigned_error,
)
from redbroker.engine.log.log import Bounds, StoredBatch

P0 = TopicPartition("orders", 0)


def test_a_new_partition_has_no_position_and_no_lag() -> None:
    state = PartitionState(P0, None)
    state.end_offset = 10
    assert (state.has_position, state.lag, state.in_progress, state.fetchable) == (False, 0, False, True)


def test_lag_is_the_distance_from_the_position_to_the_end() -> None:
    state = PartitionState(P0, None)
    state.seek(4)
    assert state.lag == 0  # the high watermark is unknown
    state.end_offset = 10
    assert state.lag == 6
    state.position = 12  # the high watermark is older than the last records
    assert state.lag == 0


def test_the_end_is_unknown_from_a_seek_to_the_next_read() -> None:
    """Another consumer may have appended and read more since."""
    state = PartitionState(P0, None)
    state.seek(4)
    state.update_log(Bounds(0, 4, 1, 0, -1, 4, 4), committed=True)
    assert state.at_end
    state.seek(5)
    assert not state.at_end
    state.update_log(Bounds(0, 9, 1, 0, -1, 9, 9), committed=True)
    assert not state.at_end


def test_a_seek_discards_buffer_error_and_earlier_resets() -> None:
    state = PartitionState(P0, None)
    state.seek(0)
    state.append([StoredBatch(bytes(100), 0, 5, 3)], 100)
    state.position, state.record_epoch, state.error, state.retry_s = 2, 3, make_not_assigned_error(P0), 1e9
    before = state.version
    state.reset(EARLIEST)
    assert (state.has_position, state.in_progress, state.reset_to) == (False, False, EARLIEST)
    assert (state.buffered_bytes, state.error) == (0, None)
    state.seek(7)
    assert (state.position, state.fetch_offset, state.finished_offset) == (7, 7, 7)
    assert (state.record_epoch, state.leader_epoch) == (-1, -1)
    assert (state.reset_to, state.retry_s) == (None, 0.0)
    assert state.version > before


def test_a_cleared_buffer_is_fetched_again_from_the_position() -> None:
    state = PartitionState(P0, None)
    state.seek(0, 1)
    state.append([StoredBatch(bytes(60), 0, 5, 2), StoredBatch(bytes(40), 5, 9, 2)], 100)
    assert (state.fetch_offset, state.buffered_bytes) == (9, 100)
    assert state.pop_batch().base_offset == 0
    assert state.buffered_bytes == 40
    state.position = 3
    before = state.version
    state.clear_buffer()
    assert (state.fetch_offset, state.buffered_bytes, state.finished_offset) == (3, 0, 0)
    assert state.version > before


def test_the_error_for_a_truncated_log_contains_its_offsets() -> None:
    error = LogTruncatedError(P0, 9, 4)
    assert (error.code, error.partition, error.end_offset) == (ErrorCode.OFFSET_OUT_OF_RANGE, P0, 4)
    assert (
        "orders:0: a restart or failover truncated the log to offset 4, but records before offset 9 were read"
        in str(error)
    )
