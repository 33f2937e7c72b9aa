"""Record batches are checked and changed as in Kafka, and compatible with aiokafka and kafka-python."""

import os
import random
import struct
from typing import Any

import pytest
from aiokafka.record.default_records import DefaultRecordBatch as AioBatch
from aiokafka.record.default_records import DefaultRecordBatchBuilder as AioBuilder
from kafka.record.default_records import DefaultRecordBatch as KafkaPythonBatch
from kafka.record.default_records import DefaultRecordBatchBuilder as KafkaPythonBuilder

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.wire.compression import CODECS
from redbroker.wire.records import (
    COPY_BYTES_MAX,
    HEADER_BYTES,
    Record,
    build_batch,
    has_null_keys,
    iter_records,
    read_header,
    with_append_time,
    with_offset,
    with_producer,
)
from redbroker.wire.validation import check_produced
from tests.support.errors import raises_code

ROOM = 1 << 20
NOW_MS = 1_700_000_000_000
RECORDS = [
    Record(0, NOW_MS, b"key", b"value"),
    Record(1, NOW_MS + 5, None, b"no key"),
    Record(2, NOW_MS - 7, b"no value", None),
    Record(3, NOW_MS + 900_000, None, None, [("trace", b"1"), ("null", None), ("naïve ☃", b"")]),
    Record(4, NOW_MS, b"", b"", [("trace", b"1"), ("trace", b"2")]),
    Record(5, NOW_MS, b"k" * 200, os.urandom(5000)),
]
every_codec = pytest.mark.parametrize("codec", CODECS)
BUILDERS = pytest.mark.parametrize("builder", [AioBuilder, KafkaPythonBuilder], ids=["aiokafka", "kafka-python"])


def theirs(builder: Any, codec: str = "none", records: list[Record] = RECORDS, **options: Any) -> bytes:
    producer = {"producer_id": -1, "producer_epoch": -1, "base_sequence": -1, **options}
    batch = builder(
        magic=2,
        compression_type=CODECS[codec],
        is_transactional=producer.pop("is_transactional", False),
        batch_size=ROOM,
        **producer,
    )
    for r in records:
        batch.append(r.offset, timestamp=r.timestamp, key=r.key, value=r.value, headers=list(r.headers))
    return bytes(batch.build())


GOOD = build_batch(RECORDS)

# --- other clients --------------------------------------------------------------------------------------------


@every_codec
@BUILDERS
def test_batches_of_other_clients_are_accepted_and_decoded(builder: Any, codec: str) -> None:
    batch = memoryview(bytearray(theirs(builder, codec, producer_id=7, producer_epoch=3, base_sequence=9)))
    header = check_produced(batch, ROOM)
    assert (header.codec, header.count, header.last_offset_delta) == (CODECS[codec], 6, 5)
    assert (header.producer_id, header.producer_epoch, header.base_sequence) == (7, 3, 9)
    assert (header.first_timestamp, header.max_timestamp) == (NOW_MS, NOW_MS + 900_000)
    assert (header.nbytes, header.transactional, header.control, header.log_append_time) == (
        len(batch),
        False,
        False,
        False,
    )
    assert list(iter_records(batch)) == RECORDS


@every_codec
@pytest.mark.parametrize("reader", [AioBatch, KafkaPythonBatch], ids=["aiokafka", "kafka-python"])
def test_other_clients_can_decode_our_batches(reader: Any, codec: str) -> None:
    ours = build_batch(RECORDS, codec, producer_id=5, producer_epoch=1, base_sequence=0, transactional=True)
    batch = reader(b"".join(with_offset(ours, 1000, 4)))
    assert batch.validate_crc()
    assert (batch.base_offset, batch.is_transactional, batch.is_control_batch, batch.producer_id) == (
        1000,
        True,
        False,
        5,
    )
    assert [Record(r.offset, r.timestamp, r.key, r.value, list(r.headers) or ()) for r in batch] == [
        r._replace(offset=1000 + r.offset) for r in RECORDS
    ]


@BUILDERS
def test_uncompressed_batches_are_the_same_bytes(builder: Any) -> None:
    expected = bytearray(theirs(builder, producer_id=5, producer_epoch=1, base_sequence=2))
    mine = bytearray(build_batch(RECORDS, producer_id=5, producer_epoch=1, base_sequence=2))
    expected[12:16] = mine[12:16]  # the leader epoch, which aiokafka writes as 0; brokers ignore it
    assert mine == expected


def test_a_batch_with_gaps_keeps_its_last_offset() -> None:
    kept = [RECORDS[1], RECORDS[4]]
    batch = build_batch([r._replace(offset=500 + r.offset) for r in kept], base_offset=500, last_offset_delta=5)
    assert read_header(batch).last_offset_delta == 5
    assert [r.offset for r in iter_records(batch)] == [501, 504]


def test_a_batch_without_records_keeps_its_offsets() -> None:
    batch = build_batch([], base_offset=500, last_offset_delta=5)
    assert (read_header(batch).count, read_header(batch).last_offset_delta, list(iter_records(batch))) == (0, 5, [])


def test_a_control_batch_is_recognized() -> None:
    marker = build_batch(
        [Record(0, NOW_MS, b"\0\0\0\1", b"\0\0\0\0\0\0")], control=True, transactional=True, producer_id=1
    )
    assert read_header(marker).control and read_header(marker).transactional


# --- changes --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [10, COPY_BYTES_MAX, 100_000])
@pytest.mark.parametrize("kind", [bytes, bytearray, memoryview])
def test_with_offset_changes_only_offset_and_epoch(size: int, kind: Any) -> None:
    batch = kind(build_batch([Record(0, NOW_MS, None, os.urandom(size))]))
    stamped = b"".join(with_offset(batch, 2**40, 77))
    header = read_header(stamped)
    assert (header.base_offset, header.partition_leader_epoch, header.last_offset_delta) == (2**40, 77, 0)
    assert stamped[8:12] == batch[8:12] and stamped[16:] == batch[16:]


def test_with_offset_does_not_copy_a_large_batch() -> None:
    batch = build_batch([Record(0, NOW_MS, None, bytes(100_000))])
    payload = with_offset(batch, 1, 1)[1]
    assert isinstance(payload, memoryview) and payload.obj is batch


def test_with_append_time_all_records_have_this_time() -> None:
    stamped = with_append_time(GOOD, NOW_MS + 5)
    assert AioBatch(stamped).validate_crc()
    assert read_header(stamped).log_append_time
    assert {r.timestamp for r in iter_records(stamped)} == {NOW_MS + 5}
    assert {r.timestamp for r in AioBatch(stamped)} == {NOW_MS + 5}
    assert build_batch(RECORDS) == GOOD


def test_another_producer_can_send_a_batch_again() -> None:
    ours = build_batch(RECORDS, "zstd", producer_id=7, producer_epoch=2, base_sequence=40)
    theirs = build_batch(RECORDS, "zstd", producer_id=1, producer_epoch=1, base_sequence=3, transactional=True)
    assert with_producer(theirs, 7, 2, 40) == ours


# --- decoding -------------------------------------------------------------------------------------------------


def test_records_without_keys_are_found() -> None:
    assert has_null_keys(GOOD)
    assert not has_null_keys(build_batch([RECORDS[0], RECORDS[2]._replace(offset=1)], "lz4"))


@every_codec
def test_records_above_the_size_limit_are_corrupt(codec: str) -> None:
    batch = build_batch([Record(0, NOW_MS, None, bytes(100_000))], codec)
    with raises_code(ErrorCode.CORRUPT_MESSAGE):
        list(iter_records(batch, bytes_max=99_999))


@pytest.mark.parametrize(
    "batch",
    [b"", GOOD[:60], GOOD[:-1], GOOD[:16] + b"\1" + GOOD[17:], GOOD[:8] + bytes(4) + GOOD[12:]],
    ids=["empty", "half a header", "cut short", "old magic", "no length"],
)
def test_a_malformed_batch_cannot_be_decoded(batch: bytes) -> None:
    with raises_code(ErrorCode.CORRUPT_MESSAGE):
        list(iter_records(batch))


def test_random_bytes_after_a_header_raise_only_corrupt_message() -> None:
    dice = random.Random(2)
    for _ in range(2000):
        malformed = bytearray(GOOD[:400])
        struct.pack_into(">i", malformed, 8, len(malformed) - 12)
        malformed[22] = dice.randrange(8)
        for _ in range(5):
            malformed[dice.randrange(HEADER_BYTES, len(malformed))] = dice.getrandbits(8)
        with pytest.raises(KafkaError):
            list(iter_records(malformed, bytes_max=100_000))


@pytest.mark.parametrize("is_compiled", [True, False])
def test_records_and_headers_are_counted_before_they_are_created(
    is_compiled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbroker.wire.records.RECORDS_BYTES_MAX", 100 * 128)
    if not is_compiled:
        monkeypatch.setattr("redbroker.wire.record_set.compiled", None)
    for count, headers in ((1, 100), (10, 10), (101, 0)):
        batch = build_batch([Record(at, 0, b"k", None, [("", None)] * headers) for at in range(count)], "zstd")
        with pytest.raises(KafkaError, match=r"more than 100 records and headers\. Fix: raise batch_bytes_max"):
            next(iter_records(batch, bytes_max=5_000))
        assert len(list(iter_records(batch, bytes_max=110 * 128))) == count
