"""Decoding of fetched batches, and which polled records count as finished."""

import json
from collections import Counter
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.consumer.decoding import decode_batch
from redbroker.client.consumer.fetch_buffer import DECODED_RECORDS_MAX, FetchBuffer
from redbroker.client.consumer.partition_state import PartitionState
from redbroker.client.types import ConsumerRecord
from redbroker.engine.log.log import StoredBatch
from redbroker.wire.records import Record, build_batch, read_header

P0 = TopicPartition("orders", 0)


def partition(*counts: int, number: int = 0) -> PartitionState:
    """A partition at offset 0 with one buffered batch per count, of so many records."""
    state = PartitionState(TopicPartition("orders", number), None)
    state.seek(0)
    end = 0
    for epoch, count in enumerate(counts, 1):
        batch = build_batch([Record(delta, 1_000, None, b"") for delta in range(count)])
        state.append([StoredBatch(batch, end, end + count, epoch)], len(batch))
        end += count
    return state


def buffer_of(*states: PartitionState, **settings: Any) -> FetchBuffer:
    return FetchBuffer(ConsumerConfig(**settings), {each.partition: each for each in states})


def fill(buffer: FetchBuffer, *, raising: bool = True) -> bool:
    return buffer.fill(lambda state, before: None, raising=raising)


def iterate(buffer: FetchBuffer) -> int:
    """Return the offset of the next record, as `async for` does."""
    buffer.index += 1
    return buffer.records[buffer.index - 1].offset


@pytest.mark.parametrize("record", [Record(0, 0, None, bytes(60_000)), Record(0, 0, None, b"", [("", None)] * 500)])
def test_few_batches_are_decoded_together_if_they_are_large(record: Record, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redbroker.client.consumer.fetch_buffer.DECODED_BYTES_MAX", 100_000)
    state = partition()
    batch = build_batch([record], "zstd")
    state.append([StoredBatch(batch, at, at + 1, 1) for at in range(9)], 9 * len(batch))
    buffer = buffer_of(state)
    for first in (0, 2):
        assert fill(buffer)
        assert [each.offset for each in buffer.take(9)] == [first, first + 1]


# --- polled records ------------------------------------------------------------------------------------------------


def test_an_iterated_record_is_in_progress_until_the_next_poll() -> None:
    state = partition(3)
    buffer = buffer_of(state)
    assert fill(buffer)
    assert (state.position, state.finished_offset, state.in_progress) == (0, 0, False)
    assert iterate(buffer) == 0
    buffer.sync_position()
    assert (state.position, state.finished_offset, state.in_progress) == (1, 0, True)
    assert iterate(buffer) == 1
    buffer.sync_position()
    assert (state.position, state.finished_offset) == (2, 1)
    assert not buffer.finished.is_set()
    buffer.finish_polled()
    assert (state.position, state.finished_offset, state.in_progress) == (2, 2, False)
    assert buffer.finished.is_set()
    assert iterate(buffer) == 2
    buffer.finish_polled()
    assert (state.position, state.finished_offset, len(buffer.records)) == (3, 3, 0)


def test_records_taken_together_are_finished_together() -> None:
    state = partition(2, 3)
    buffer = buffer_of(state)
    assert fill(buffer)
    assert [each.offset for each in buffer.take(3)] == [0, 1, 2]
    assert (state.position, state.finished_offset, state.record_epoch) == (3, 0, 2)
    buffer.finish_polled()
    assert state.finished_offset == 3
    assert iterate(buffer) == 3  # `async for` continues after `getmany`
    buffer.sync_position()
    assert (state.position, state.finished_offset) == (4, 3)
    assert [each.offset for each in buffer.take(10)] == [4]
    assert (state.position, state.finished_offset) == (5, 3)


def test_discard_keeps_polled_records_in_progress() -> None:
    state = partition(3)
    other = partition(3, number=1)
    buffer = buffer_of(state, other)
    assert fill(buffer)
    assert iterate(buffer) == 0
    buffer.discard(other)
    assert len(buffer.records) == 3
    buffer.discard(state)
    assert (state.position, state.finished_offset, state.in_progress, len(buffer.records)) == (1, 0, True, 0)
    buffer.finish_polled()
    assert (state.position, state.finished_offset) == (1, 1)


def test_polled_records_of_a_forgotten_partition_are_never_finished() -> None:
    state = partition(3)
    buffer = buffer_of(state)
    assert fill(buffer)
    buffer.take(2)
    buffer.forget(state)
    buffer.finish_polled()
    assert (state.position, state.finished_offset) == (2, 0)


# --- filling -------------------------------------------------------------------------------------------------------


def test_partitions_are_decoded_in_turn_and_batches_as_a_whole() -> None:
    buffer = buffer_of(partition(DECODED_RECORDS_MAX - 1, 7, 7), partition(1, number=1))
    calls: list[tuple[int, bool]] = []

    def on_taken(state: PartitionState, before: int) -> None:
        calls.append((state.partition.partition, before > state.buffered_bytes))

    sizes = []
    while buffer.fill(on_taken):
        sizes.append((buffer.records[0].partition, len(buffer.take(10_000))))
    assert sizes == [(0, DECODED_RECORDS_MAX + 6), (1, 1), (0, 7)]
    assert calls == [(0, True), (1, True), (0, True)]


@pytest.mark.parametrize("field", ["paused", "rebalancing"])
def test_a_paused_or_rebalancing_partition_is_skipped(field: str) -> None:
    state = partition(1)
    setattr(state, field, True)
    assert not fill(buffer_of(state))
    setattr(state, field, False)
    assert fill(buffer_of(state))


def test_an_error_is_raised_after_the_records_before_it() -> None:
    def fail(data: bytes) -> Any:
        raise ValueError(data)

    state = partition(2)
    with pytest.raises(KafkaError, match="orders:0:0"):
        fill(buffer_of(state, value_deserializer=fail))
    assert (state.position, len(state.batches), state.buffered_bytes) == (0, 0, 0)
    buffer = buffer_of(state, partition(1, number=1))
    assert fill(buffer, raising=False)  # it does not delay other partitions
    buffer.take(1)
    with pytest.raises(KafkaError, match="orders:0:0"):
        fill(buffer)


def test_batches_without_records_advance_the_position() -> None:
    state = partition()
    marker = build_batch([Record(0, 1_000, b"\0\0\0\1", b"\0\0\0\0\0\0")], control=True, transactional=True)
    state.append([StoredBatch(marker, 0, 1, 1)], len(marker))
    assert not fill(buffer_of(state))
    assert (state.position, state.finished_offset) == (1, 1)


# --- decoding ------------------------------------------------------------------------------------------------------

HEADERS = [("a", b"x"), ("b", None)]
RECORDS = [Record(0, 1_000, b"k", b"1", HEADERS), Record(1, 1_001, None, None), Record(2, 7, b"", b"3")]


def stored(*records: Record, base_offset: int = 40, **fields: object) -> StoredBatch:
    batch = build_batch(records or RECORDS, **fields)  # type: ignore[arg-type]
    return StoredBatch(batch, base_offset, base_offset + read_header(batch).last_offset_delta + 1, 5)


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_decoded_records_equal_the_stored_ones(codec: str) -> None:
    records, end, error = decode_batch(stored(codec=codec), P0, 40, ConsumerConfig(), Counter())
    assert (end, error) == (43, None)
    assert records[0] == ConsumerRecord("orders", 0, 40, 1_000, b"k", b"1", HEADERS, 5)
    assert [(each.offset, each.timestamp_ms, each.key, each.value) for each in records[1:]] == [
        (41, 1_001, None, None),
        (42, 7, b"", b"3"),
    ]


def test_a_batch_whose_last_records_were_compacted_keeps_its_end_offset() -> None:
    records, end, _ = decode_batch(stored(RECORDS[0], last_offset_delta=9), P0, 40, ConsumerConfig(), Counter())
    assert ([each.offset for each in records], end) == ([40], 50)


def test_a_corrupt_batch_is_an_error_or_skipped(caplog: pytest.LogCaptureFixture) -> None:
    whole = stored()
    corrupt = whole._replace(batch=whole.batch[:70] + b"\xff" * (len(whole.batch) - 70))
    records, end, error = decode_batch(corrupt, P0, 41, ConsumerConfig(), Counter())
    assert (records, end) == ([], 41)
    assert error is not None
    assert error.code is ErrorCode.CORRUPT_MESSAGE
    assert "orders:0, offsets 40 to 42: " in str(error)
    skipped: Counter[str] = Counter()
    assert decode_batch(corrupt, P0, 41, ConsumerConfig(undecodable="skip"), skipped) == ([], 43, None)
    assert skipped == {"orders": 2}
    assert "A batch cannot be decoded and is skipped: CORRUPT_MESSAGE: orders:0, offsets 40 to 42" in caplog.text


def test_a_batch_larger_than_batch_bytes_max_is_rejected() -> None:
    bomb = stored(Record(0, 0, None, bytes(1_000_000)), codec="gzip")
    assert len(bomb.batch) < 10_000
    records, end, error = decode_batch(bomb, P0, 40, ConsumerConfig(batch_bytes_max=100_000), Counter())
    assert (records, end) == ([], 40)
    assert isinstance(error, KafkaError)


def test_deserializers_are_not_called_for_null() -> None:
    config = ConsumerConfig(key_deserializer=bytes.decode, value_deserializer=json.loads)
    records, _, error = decode_batch(stored(), P0, 40, config, Counter())
    assert error is None
    assert [(each.key, each.value) for each in records] == [("k", 1), (None, None), ("", 3)]


def test_records_that_were_set_aside_come_before_the_error_behind_them() -> None:
    state = partition(10)
    state.append([StoredBatch(b"broken", 10, 20, 1)], 6)
    buffer = buffer_of(state)
    assert fill(buffer)
    assert len(buffer.take(4)) == 4
    buffer.set_aside(state)
    assert fill(buffer)
    assert [record.offset for record in buffer.take(10)] == [4, 5, 6, 7, 8, 9]
    with pytest.raises(KafkaError):
        fill(buffer)
