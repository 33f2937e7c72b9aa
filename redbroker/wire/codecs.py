"""Compresses and decompresses with each codec. Use `redbroker.wire.compression`, which imports this module if needed.

* snappy: written in the format of the Java library xerial, as Kafka's clients expect. Raw snappy can be read too.
* lz4: the frame format with independent blocks, because Kafka's Java client rejects linked ones.
* gzip: the package isal does what is needed most, level 1 and reading, in a third to half of zlib's time. It has no
  wheels for some platforms. There, zlib does the same.
* gzip data can have several members, and zstd and lz4 data several frames. They are read as one.

    xerial    magic 82 'SNAPPY' 00 | version i32 | lowest compatible version i32 | { size i32 | bare snappy } ...
"""

from __future__ import annotations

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


def _to_gzip(data: bytes, level: int | None) -> bytes:
    new = fast_zlib.compressobj if level == 1 else zlib.compressobj  # isal's other levels are not those of zlib
    deflate = new(-1 if level is None else level, wbits=GZIP_WINDOW)
    return deflate.compress(data) + deflate.flush()


def _to_lz4(data: bytes, level: int | None) -> bytes:
    frame = cramjam.lz4.Compressor(level or LZ4_LEVEL, content_checksum=False, block_linked=False)
    frame.compress(data)
    return bytes(frame.finish())


def _to_zstd(data: bytes, level: int | None) -> bytes:
    return bytes(cramjam.zstd.compress(data, level))


def _corrupt(why: object) -> KafkaError:
    return KafkaError(ErrorCode.CORRUPT_MESSAGE, f"The records cannot be decompressed: {why}.")


def too_large(bytes_max: int) -> KafkaError:
    return KafkaError(ErrorCode.CORRUPT_MESSAGE, f"The records take more than {bytes_max} bytes when decompressed.")


def _from_gzip(data: Buffer, bytes_max: int) -> bytes:
    parts: list[bytes] = []
    left = bytes_max
    rest = bytes(data)
    while rest or not parts:
        member = fast_zlib.decompressobj(GZIP_WINDOW)
        try:
            part = member.decompress(rest, left + 1)
        except fast_zlib.error as error:
            raise _corrupt(error) from error
        if len(part) > left:
            raise too_large(bytes_max)
        if not member.eof:
            raise _corrupt("the gzip stream ends early")
        parts.append(part)
        left -= len(part)
        rest = member.unused_data
        if rest and len(parts) == GZIP_MEMBERS_MAX:
            raise _corrupt(f"they have more than {GZIP_MEMBERS_MAX} gzip members")
    return b"".join(parts)


def _to_xerial(data: bytes, _level: int | None) -> bytes:
    parts = [XERIAL_HEAD]
    for start in range(0, max(1, len(data)), XERIAL_BLOCK_BYTES):  # some readers need at least one block
        block = bytes(cramjam.snappy.compress_raw(data[start : start + XERIAL_BLOCK_BYTES]))
        parts += SIZE.pack(len(block)), block
    return b"".join(parts)


def _from_snappy(data: Buffer, bytes_max: int) -> bytes:
    view = memoryview(data)
    if view[: len(XERIAL_MAGIC)] != XERIAL_MAGIC:
        return _from_bare_snappy(view, bytes_max)
    parts: list[bytes] = []
    left = bytes_max
    pos = len(XERIAL_HEAD)
    end = len(view)
    while pos < end:
        if pos + SIZE.size > end:
            raise _corrupt("a snappy block has no size")
        (size,) = SIZE.unpack_from(view, pos)
        pos += SIZE.size
        if not 0 <= size <= end - pos:
            raise _corrupt("a snappy block is longer than the data")
        parts.append(_from_bare_snappy(view[pos : pos + size], left))
        left -= len(parts[-1])
        pos += size
    return b"".join(parts)


def _from_bare_snappy(view: memoryview, bytes_max: int) -> bytes:
    try:
        if cramjam.snappy.decompress_raw_len(view) > bytes_max:  # the block begins with this size
            raise too_large(bytes_max)
        return bytes(cramjam.snappy.decompress_raw(view))
    except cramjam.DecompressionError as error:
        raise _corrupt(error) from error


def _into_buffer(decompress_into: Callable[[Any, Any], int], data: Buffer, bytes_max: int) -> bytes:
    """Decompress into a buffer that grows until the output fits, because lz4 and zstd may not contain their size."""
    size = min(bytes_max, max(FIRST_GUESS_BYTES, 8 * len(data)))
    while True:
        buffer = bytearray(size)
        try:
            nbytes = decompress_into(data, buffer)
        except cramjam.DecompressionError as error:
            if TOO_SMALL not in str(error):
                raise _corrupt(error) from error
            if size == bytes_max:
                raise too_large(bytes_max) from error
            size = min(bytes_max, 8 * size)
            continue
        return bytes(memoryview(buffer)[:nbytes])


COMPRESS: Mapping[str, Callable[[bytes, int | None], bytes]] = {
    "gzip": _to_gzip,
    "snappy": _to_xerial,
    "lz4": _to_lz4,
    "zstd": _to_zstd,
}
"""Functions that compress data with a level. None: the default of the codec."""
DECOMPRESS: Mapping[str, Callable[[Buffer, int], bytes]] = {
    "gzip": _from_gzip,
    "snappy": _from_snappy,
    "lz4": partial(_into_buffer, cramjam.lz4.decompress_into),
    "zstd": partial(_into_buffer, cramjam.zstd.decompress_into),
}
"""Functions that decompress data to a limited number of bytes."""
