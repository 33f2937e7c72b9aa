"""The codecs are compatible with aiokafka's, and reject malformed and too large data."""

import gzip
import os
import random
import tracemalloc
import zlib
from types import ModuleType

import aiokafka.codec as aio
import cramjam
import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.wire import codecs
from redbroker.wire.compression import CODECS, GZIP, LZ4, NONE, SNAPPY, ZSTD, compress, decompress
from tests.support.errors import raises_code

ROOM = 8 * 1024 * 1024
SAMPLES = [b"", b"a", b"abc" * 50_000, os.urandom(100_000), bytes(3_000_000)]
THEIRS = {
    GZIP: (aio.gzip_encode, aio.gzip_decode),
    SNAPPY: (aio.snappy_encode, aio.snappy_decode),
    LZ4: (aio.lz4_encode, aio.lz4_decode),
    ZSTD: (aio.zstd_encode, aio.zstd_decode),
}
every_codec = pytest.mark.parametrize("codec", [GZIP, SNAPPY, LZ4, ZSTD], ids=["gzip", "snappy", "lz4", "zstd"])
every_sample = pytest.mark.parametrize("data", SAMPLES, ids=["empty", "byte", "text", "noise", "zeros"])


@every_codec
@every_sample
def test_compressed_data_can_be_decompressed(codec: int, data: bytes) -> None:
    assert decompress(codec, compress(codec, data), ROOM) == data


@every_codec
@every_sample
def test_aiokafka_and_redbroker_can_decompress_each_others_data(codec: int, data: bytes) -> None:
    encode, decode = THEIRS[codec]
    assert bytes(decode(compress(codec, data))) == data
    for kind in (bytes, bytearray, memoryview):
        assert decompress(codec, kind(encode(data)), ROOM) == data


def test_without_a_codec_data_do_not_change() -> None:
    assert compress(NONE, b"as it is") == b"as it is" == decompress(NONE, memoryview(b"as it is"), 8)


def test_codecs_have_kafkas_names_and_numbers() -> None:
    assert CODECS == {"none": 0, "gzip": 1, "snappy": 2, "lz4": 3, "zstd": 4}


def test_raw_snappy_can_be_decompressed() -> None:
    assert decompress(SNAPPY, bytes(cramjam.snappy.compress_raw(b"abc" * 100)), ROOM) == b"abc" * 100


def test_lz4_blocks_are_independent() -> None:
    frame = compress(LZ4, b"abc" * 100_000)
    assert frame[:4] == bytes.fromhex("04224d18")
    assert frame[4] >> 6 == 1 and frame[4] & 0x20


@every_sample
@pytest.mark.parametrize("library", [zlib, codecs.fast_zlib], ids=["zlib", "fast"])
def test_gzip_is_the_same_with_and_without_the_fast_library(
    monkeypatch: pytest.MonkeyPatch, library: ModuleType, data: bytes
) -> None:
    packed = compress(GZIP, data, 1)
    monkeypatch.setattr(codecs, "fast_zlib", library)
    assert gzip.decompress(compress(GZIP, data, 1)) == data == decompress(GZIP, packed, ROOM)
    with pytest.raises(KafkaError, match="cannot be decompressed"):
        decompress(GZIP, packed[:-1], ROOM)


def test_many_gzip_members_are_rejected() -> None:
    """The time to read them grows with the square of their number."""
    with pytest.raises(KafkaError, match="gzip members"):
        decompress(GZIP, gzip.compress(b"") * 1_000, ROOM)


def test_several_gzip_members_are_read_as_one() -> None:
    assert decompress(GZIP, gzip.compress(b"first") + gzip.compress(b"second"), ROOM) == b"firstsecond"


@pytest.mark.parametrize("codec", [-1, 5, 7])
def test_an_unknown_codec_is_rejected(codec: int) -> None:
    for attempt in (lambda: compress(codec, b""), lambda: decompress(codec, b"", 9)):
        with raises_code(ErrorCode.UNSUPPORTED_COMPRESSION_TYPE):
            attempt()


@pytest.mark.parametrize("codec", [NONE, GZIP, SNAPPY, LZ4, ZSTD])
def test_the_size_limit_is_exact(codec: int) -> None:
    data = bytes(range(256)) * 1000
    packed = compress(codec, data)
    assert decompress(codec, packed, len(data)) == data
    with raises_code(ErrorCode.CORRUPT_MESSAGE, match="more than"):
        decompress(codec, packed, len(data) - 1)


@pytest.mark.slow
@every_codec
def test_a_small_batch_cannot_use_much_memory(codec: int) -> None:
    bomb = compress(codec, bytes(50_000_000))
    tracemalloc.start()
    try:
        with raises_code(ErrorCode.CORRUPT_MESSAGE):
            decompress(codec, bomb, 1_000_000)
        assert tracemalloc.get_traced_memory()[1] < 6_000_000 + 2 * len(bomb)
    finally:
        tracemalloc.stop()


@every_codec
def test_malformed_data_raise_only_corrupt_message(codec: int) -> None:
    dice = random.Random(codec)
    valid = compress(codec, b"some text, some more text" * 200 + dice.randbytes(100))
    for _ in range(300):
        data = bytearray(valid)
        data[dice.randrange(len(data))] ^= 1 << dice.randrange(8)
        del data[dice.randrange(1, 3 * len(data)) :]
        try:
            decompress(codec, data, 100_000)
        except KafkaError as error:
            assert error.code == ErrorCode.CORRUPT_MESSAGE
    for junk in (b"junk", dice.randbytes(200)):
        with pytest.raises(KafkaError):
            decompress(codec, junk, 100_000)


@pytest.mark.parametrize("tail", ["00", "00000004", "00000001", "ffffffff"])
def test_a_snappy_block_beyond_the_end_is_corrupt(tail: str) -> None:
    with pytest.raises(KafkaError):
        decompress(SNAPPY, compress(SNAPPY, b"good") + bytes.fromhex(tail), 1000)
