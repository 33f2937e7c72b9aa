"""Compresses and decompresses with each codec. Use `redbroker.wire.compression`, which imports this module if needed.

* snappy: written in the format of the Java library xerial, as Kafka's clients expect. Raw snappy can be read too.
* lz4: the frame format with independent blocks, because Kafka's Java client rejects linked ones.
* gzip: the package isal does what is needed most, level 1 and reading, in a third to half of zlib's time. It has no
  wheels for some platforms. There, zlib does the same.
* gzip data can have several members, and zstd and lz4 data several frames. They are read as one.

    xerial    magic 82 'SNAPPY' 00 | version i32 | lowest compatible version i32 | { size i32 | bare snappy } ...
"""

import struct
import zlib
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import cramjam

from redbroker.base.errors import ErrorCode, KafkaError

if TYPE_CHECKING:
    fast_zlib = zlib
else:
    try:
        from isal import isal_zlib as fast_zlib
    except ImportError:
        fast_zlib = zlib

LZ4_LEVEL = 1
"""As in Kafka's clients. Higher levels take five times as long and save a tenth of the size."""

Buffer = bytes | bytearray | memoryview

XERIAL_MAGIC = b"\x82SNAPPY\x00"
XERIAL_HEAD = XERIAL_MAGIC + struct.pack(">ii", 1, 1)
XERIAL_BLOCK_BYTES = 32 * 1024
SIZE = struct.Struct(">i")
GZIP_WINDOW = 16 + zlib.MAX_WBITS  # selects the gzip format
GZIP_MEMBERS_MAX = 100
"""Producers write one. Each costs a copy of all that follow, so 50,000 empty ones in 1 MB would take 5 seconds."""
FIRST_GUESS_BYTES = 64 * 1024
TOO_SMALL = "write whole buffer"  # in cramjam's error when the output does not fit


def _compress_gzip(data: bytes, level: int | None) -> bytes:
    """Compress with gzip, at zlib's default level if `level` is None.

    Level 1 uses the faster package isal if it is installed. The other levels use zlib, because isal's levels do not
    correspond to zlib's.
    """
    make_compressor = fast_zlib.compressobj if level == 1 else zlib.compressobj
    if level is None:
        level = zlib.Z_DEFAULT_COMPRESSION
    compressor = make_compressor(level, wbits=GZIP_WINDOW)
    return compressor.compress(data) + compressor.flush()


def _compress_lz4(data: bytes, level: int | None) -> bytes:
    frame = cramjam.lz4.Compressor(level or LZ4_LEVEL, content_checksum=False, block_linked=False)
    frame.compress(data)
    return bytes(frame.finish())


def _compress_zstd(data: bytes, level: int | None) -> bytes:
    return bytes(cramjam.zstd.compress(data, level))


def _make_corrupt_error(reason: object) -> KafkaError:
    return KafkaError(ErrorCode.CORRUPT_MESSAGE, f"The records cannot be decompressed: {reason}.")


def make_too_large_error(bytes_max: int) -> KafkaError:
    return KafkaError(ErrorCode.CORRUPT_MESSAGE, f"The records take more than {bytes_max} bytes when decompressed.")


def _decompress_gzip(data: Buffer, bytes_max: int) -> bytes:
    """Decompress gzip data, which can be several gzip streams (members) one after another.

    Raises CORRUPT_MESSAGE if they are malformed, if there are too many members, or if the result exceeds `bytes_max`.
    """
    parts: list[bytes] = []
    bytes_left = bytes_max
    rest = bytes(data)
    while rest or not parts:  # at least once, so that empty data are rejected
        member = fast_zlib.decompressobj(GZIP_WINDOW)
        try:
            part = member.decompress(rest, bytes_left + 1)  # one more byte shows that the limit is exceeded
        except fast_zlib.error as error:
            raise _make_corrupt_error(error) from error
        if len(part) > bytes_left:
            raise make_too_large_error(bytes_max)
        if not member.eof:
            raise _make_corrupt_error("the gzip stream ends early")
        parts.append(part)
        bytes_left -= len(part)
        rest = member.unused_data
        if rest and len(parts) == GZIP_MEMBERS_MAX:
            raise _make_corrupt_error(f"they have more than {GZIP_MEMBERS_MAX} gzip members")
    return b"".join(parts)


def _compress_snappy(data: bytes, _level: int | None) -> bytes:
    """Compress with snappy in the format of xerial: a header, and then blocks that each begin with their size."""
    parts = [XERIAL_HEAD]
    for start in range(0, max(1, len(data)), XERIAL_BLOCK_BYTES):  # some readers need at least one block
        block = bytes(cramjam.snappy.compress_raw(data[start : start + XERIAL_BLOCK_BYTES]))
        parts += [SIZE.pack(len(block)), block]
    return b"".join(parts)


def _decompress_snappy(data: Buffer, bytes_max: int) -> bytes:
    """Decompress snappy: one raw block, or the format of Java's xerial library, in which each block follows its size.

    Raises CORRUPT_MESSAGE if the data are malformed, or if the result exceeds `bytes_max`.
    """
    view = memoryview(data)
    if view[: len(XERIAL_MAGIC)] != XERIAL_MAGIC:
        return _decompress_raw_snappy(view, bytes_max)
    parts: list[bytes] = []
    bytes_left = bytes_max
    pos = len(XERIAL_HEAD)
    end = len(view)
    while pos < end:
        if pos + SIZE.size > end:
            raise _make_corrupt_error("a snappy block has no size")
        (size,) = SIZE.unpack_from(view, pos)
        pos += SIZE.size
        if not 0 <= size <= end - pos:
            raise _make_corrupt_error("a snappy block is longer than the data")
        part = _decompress_raw_snappy(view[pos : pos + size], bytes_left)
        parts.append(part)
        bytes_left -= len(part)
        pos += size
    return b"".join(parts)


def _decompress_raw_snappy(view: memoryview, bytes_max: int) -> bytes:
    """Decompress one snappy block. Raises CORRUPT_MESSAGE if it is malformed, or exceeds `bytes_max`."""
    try:
        if cramjam.snappy.decompress_raw_len(view) > bytes_max:  # the block begins with this size
            raise make_too_large_error(bytes_max)
        return bytes(cramjam.snappy.decompress_raw(view))
    except cramjam.DecompressionError as error:
        raise _make_corrupt_error(error) from error


def _decompress_unknown_size(decompress_into: Callable[[Any, Any], int], data: Buffer, bytes_max: int) -> bytes:
    """Decompress lz4 or zstd, which may not state their size: try again with a larger buffer until the output fits.

    Raises CORRUPT_MESSAGE if the data are malformed, or exceed `bytes_max`.
    """
    size = min(bytes_max, max(FIRST_GUESS_BYTES, 8 * len(data)))
    while True:
        buffer = bytearray(size)
        try:
            nbytes = decompress_into(data, buffer)
        except cramjam.DecompressionError as error:
            if TOO_SMALL not in str(error):
                raise _make_corrupt_error(error) from error
            if size == bytes_max:
                raise make_too_large_error(bytes_max) from error
            size = min(bytes_max, 8 * size)
            continue
        return bytes(memoryview(buffer)[:nbytes])


COMPRESS: Mapping[str, Callable[[bytes, int | None], bytes]] = {
    "gzip": _compress_gzip,
    "snappy": _compress_snappy,
    "lz4": _compress_lz4,
    "zstd": _compress_zstd,
}
"""Functions that compress data with a level. None: the default of the codec."""
DECOMPRESS: Mapping[str, Callable[[Buffer, int], bytes]] = {
    "gzip": _decompress_gzip,
    "snappy": _decompress_snappy,
    "lz4": partial(_decompress_unknown_size, cramjam.lz4.decompress_into),
    "zstd": partial(_decompress_unknown_size, cramjam.zstd.decompress_into),
}
"""Functions that decompress data to a limited number of bytes."""
