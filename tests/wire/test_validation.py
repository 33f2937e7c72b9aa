"""Wrong batches from producers are rejected or corrected, with the same errors as in Kafka."""

import os
import random
import struct
from typing import Any

import pytest
from fastcrc import crc32

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.wire import validation
from redbroker.wire.compression import CODECS
from redbroker.wire.record_set import is_compiled
from redbroker.wire.records import (
    HEADER_BYTES,
    Record,
    build_batch,
    build_batch_from_payload,
    iter_records,
    read_header,
)
from redbroker.wire.validation import FRESH_MS, check_produced, find_max_timestamp, recompress
from tests.support.errors import raises_code
from tests.support.tools import need_compiled

pytestmark = pytest.mark.slow

ROOM = 1 << 20
NOW_MS = 1_800_000_000_000
OLD_MS = NOW_MS - 3_600_000
every_codec = pytest.mark.parametrize("codec", list(CODECS))


def with_field(batch: bytes, form: str, at: int, *values: int) -> bytes:
    """The batch with a changed header field and a matching checksum."""
    out = bytearray(batch)
    struct.pack_into(form, out, at, *values)
    struct.pack_into(">I", out, 17, crc32.iscsi(bytes(out[21:])))
    return bytes(out)


def error_of(batch: Any, bytes_max: int = ROOM) -> ErrorCode:
    with pytest.raises(KafkaError) as caught:
        check_produced(batch, bytes_max)
    return caught.value.code


RECORDS = [Record(at, NOW_MS + at, b"key", os.urandom(1_000), [("trace", b"1")]) for at in range(6)]
GOOD = build_batch(RECORDS)


# --- checks ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("codec", ["none", "zstd"])
def test_every_changed_byte_of_a_header_is_rejected_with_the_right_code(codec: str) -> None:
    batch = build_batch(RECORDS, codec)
    for at in range(HEADER_BYTES):
        for bit in range(8):
            malformed = bytearray(batch)
            malformed[at] ^= 1 << bit
            if at < 8:  # the offsets of a producer begin at zero
                expected = ErrorCode.INVALID_RECORD
            elif at < 12:  # a smaller length means that there are more batches
                (length,) = struct.unpack_from(">i", malformed, 8)
                shorter = 49 <= length < len(batch) - 12
                expected = ErrorCode.INVALID_RECORD if shorter else ErrorCode.CORRUPT_MESSAGE
            elif at < 16:  # the broker sets the leader epoch
                assert check_produced(malformed, ROOM).count == len(RECORDS)
                continue
            elif at == 16 and malformed[at] == 0:
                expected = ErrorCode.UNSUPPORTED_FOR_MESSAGE_FORMAT
            else:
                expected = ErrorCode.CORRUPT_MESSAGE
            assert error_of(malformed) == expected, (at, bit)


def test_a_changed_byte_of_the_records_is_corrupt() -> None:
    for at in random.Random(1).sample(range(HEADER_BYTES, len(GOOD)), 200):
        malformed = bytearray(GOOD)
        malformed[at] ^= 0x10
        assert error_of(malformed) == ErrorCode.CORRUPT_MESSAGE


def test_a_truncated_batch_is_rejected() -> None:
    assert error_of(b"") == ErrorCode.INVALID_RECORD
    for stop in range(1, len(GOOD), 7):
        assert error_of(GOOD[:stop]) == ErrorCode.CORRUPT_MESSAGE


def test_too_many_records_for_the_size_are_rejected() -> None:
    smallest = build_batch([Record(i, 0, None, None) for i in range(9)])
    assert check_produced(smallest, ROOM).count == 9
    for count in (10, 2**31 - 1):
        claiming = with_field(with_field(smallest, ">i", 57, count), ">i", 23, count - 1)
        assert error_of(claiming) == ErrorCode.INVALID_RECORD


def test_two_batches_are_rejected() -> None:
    assert error_of(GOOD + GOOD) == ErrorCode.INVALID_RECORD


@pytest.mark.parametrize("magic", [0, 1])
def test_old_formats_are_rejected(magic: int) -> None:
    assert error_of(bytes(16) + bytes([magic]) + bytes(20)) == ErrorCode.UNSUPPORTED_FOR_MESSAGE_FORMAT


def test_a_batch_above_the_limit_is_too_large() -> None:
    assert check_produced(GOOD, len(GOOD)).nbytes == len(GOOD)
    assert error_of(GOOD, len(GOOD) - 1) == ErrorCode.MESSAGE_TOO_LARGE


@pytest.mark.parametrize(
    ("form", "at", "value", "code"),
    [
        (">h", 21, 5, ErrorCode.UNSUPPORTED_COMPRESSION_TYPE),
        (">h", 21, 7, ErrorCode.UNSUPPORTED_COMPRESSION_TYPE),
        (">h", 21, 0x20, ErrorCode.INVALID_RECORD),
        (">h", 21, 0x10, ErrorCode.INVALID_RECORD),
        (">i", 23, 6, ErrorCode.INVALID_RECORD),
        (">i", 23, -1, ErrorCode.INVALID_RECORD),
        (">q", 43, 1, ErrorCode.INVALID_RECORD),
        (">q", 43, -2, ErrorCode.INVALID_RECORD),
        (">q", 43, -(2**40), ErrorCode.INVALID_RECORD),
        (">i", 57, 0, ErrorCode.INVALID_RECORD),
        (">i", 57, -6, ErrorCode.INVALID_RECORD),
        (">i", 57, 5, ErrorCode.INVALID_RECORD),
    ],
)
def test_an_inconsistent_header_is_rejected(form: str, at: int, value: int, code: ErrorCode) -> None:
    assert error_of(with_field(GOOD, form, at, value)) == code


def test_a_batch_without_records_is_rejected() -> None:
    assert error_of(build_batch([], last_offset_delta=-1)) == ErrorCode.INVALID_RECORD


def test_a_transactional_batch_with_a_producer_id_is_accepted() -> None:
    batch = build_batch(RECORDS, producer_id=1, producer_epoch=0, base_sequence=0, transactional=True)
    assert check_produced(batch, ROOM).transactional


# --- corrections ----------------------------------------------------------------------------------------------


def batch_with(max_ms: int, codec: str, *times_ms: int, count: int | None = None) -> bytes:
    """A batch with records at these times, and with `max_ms` and possibly another count in its header."""
    out = bytearray(build_batch([Record(at, ms, b"k", b"v", [("h", b"x")]) for at, ms in enumerate(times_ms)], codec))
    count = len(times_ms) if count is None else count
    struct.pack_into(">i", out, 23, count - 1)
    struct.pack_into(">q", out, 35, max_ms)
    struct.pack_into(">i", out, 57, count)
    struct.pack_into(">I", out, 17, crc32.iscsi(bytes(out[21:])))
    return bytes(out)


def largest(batch: bytes) -> int:
    return find_max_timestamp(batch, read_header(batch), NOW_MS)


@every_codec
@pytest.mark.parametrize(
    ("stated_ms", "times_ms"),
    [
        (-1, (OLD_MS, OLD_MS + 5, OLD_MS + 3)),
        (0, (OLD_MS, OLD_MS + 5)),
        (OLD_MS, (OLD_MS, OLD_MS + 5)),
        (OLD_MS + 1, (OLD_MS,)),
        (-1, (NOW_MS,)),
        (OLD_MS + 3, (OLD_MS + 4, OLD_MS)),
    ],
)
def test_a_missing_or_too_low_max_timestamp_is_corrected(codec: str, stated_ms: int, times_ms: tuple[int, ...]) -> None:
    assert largest(batch_with(stated_ms, codec, *times_ms)) == max(times_ms)


@every_codec
def test_times_before_1970_mean_no_timestamp(codec: str) -> None:
    assert largest(batch_with(-5_000, codec, -5_000)) == -1
    assert largest(batch_with(-5_000, codec, -5_000, -9_000)) == -1
    assert largest(batch_with(-1, codec, -5_000, 7)) == 7
    assert largest(batch_with(-1, codec, -1)) == -1


@every_codec
def test_correct_batches_are_not_decompressed(codec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def forbidden(*_: Any) -> Any:
        raise AssertionError("it was opened")

    monkeypatch.setattr(validation, "decompress", forbidden)
    for times_ms in ((OLD_MS,), (OLD_MS, OLD_MS + 1), (NOW_MS, NOW_MS), (NOW_MS - FRESH_MS, NOW_MS - FRESH_MS)):
        assert largest(batch_with(max(times_ms), codec, *times_ms)) == max(times_ms)


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("codec", ["none", "zstd"])
def test_a_wrong_record_count_is_rejected(codec: str, count: int) -> None:
    with raises_code(ErrorCode.INVALID_RECORD):
        largest(batch_with(-1, codec, NOW_MS, NOW_MS + 1, count=count))


@pytest.mark.parametrize("count", [1_000, 2**31 - 1])
def test_a_compressed_batch_cannot_claim_many_records(count: int) -> None:
    batch = build_batch_from_payload(b"garbage", count, count - 1, NOW_MS - 1, NOW_MS, "gzip")
    with raises_code(ErrorCode.INVALID_RECORD):
        largest(batch)


def test_malformed_records_are_rejected_if_their_header_is_plausible() -> None:
    need_compiled(is_compiled())  # only that code reads every batch
    batch = bytearray(batch_with(NOW_MS, "none", NOW_MS, NOW_MS))
    batch[61] += 2  # the first record's length
    with raises_code(ErrorCode.INVALID_RECORD):
        largest(bytes(batch))


@every_codec
@pytest.mark.parametrize("wanted", list(CODECS))
def test_recompressing_changes_only_the_codec(codec: str, wanted: str) -> None:
    records = [Record(at, NOW_MS - at, b"k", b"v" * 300, [("h", None)]) for at in range(5)]
    batch = build_batch(records, codec, producer_id=2**40, producer_epoch=3, base_sequence=9)
    made = recompress(batch, read_header(batch), CODECS[wanted], None, 1 << 20)
    assert made == build_batch(records, wanted, producer_id=2**40, producer_epoch=3, base_sequence=9)
    assert read_header(made).crc == crc32.iscsi(made[21:])
    assert list(iter_records(made)) == records


def test_a_recompressed_batch_respects_the_size_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    batch = build_batch([Record(0, NOW_MS, None, bytes(1_000_000))], "zstd")
    with raises_code(ErrorCode.MESSAGE_TOO_LARGE, match=r"max\.message\.bytes"):
        recompress(batch, read_header(batch), CODECS["none"], None, 900_000)
    monkeypatch.setattr(validation, "RECORDS_BYTES_MAX", 100_000)
    with raises_code(ErrorCode.INVALID_RECORD, match="more than 100000 bytes"):
        recompress(batch, read_header(batch), CODECS["gzip"], None, 900_000)
