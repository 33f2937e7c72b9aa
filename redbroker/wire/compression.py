"""Compresses and decompresses record batches. Their attributes contain the number of the codec.

    0 none   1 gzip   2 snappy   3 lz4   4 zstd

A small batch can decompress to gigabytes, so the caller sets a limit. Memory use is at most a few times this limit.
Data that are malformed or too large raise CORRUPT_MESSAGE, unknown codecs UNSUPPORTED_COMPRESSION_TYPE.

Most workers only pass on what clients have compressed. So the libraries are imported when they are first used.
"""

from redbroker.base.errors import ErrorCode, KafkaError

NONE, GZIP, SNAPPY, LZ4, ZSTD = range(5)
CODECS = {"none": NONE, "gzip": GZIP, "snappy": SNAPPY, "lz4": LZ4, "zstd": ZSTD}
"""The codecs by their names in Kafka's `compression.type`."""
CODEC_NAMES = tuple(CODECS)
"""The names by number."""

Buffer = bytes | bytearray | memoryview


def compress(codec: int, data: bytes, level: int | None = None) -> bytes:
    """Compress data. `codec` is a number of `CODECS`. With `level` None, the codec uses its default."""
    if codec == NONE:
        return data
    from redbroker.wire.codecs import COMPRESS

    return COMPRESS[_get_codec_name(codec)](data, level)


def decompress(codec: int, data: Buffer, bytes_max: int) -> bytes:
    """Decompress data. Raises KafkaError if they are malformed or exceed `bytes_max`, or if the codec is unknown."""
    if codec == NONE and len(data) <= bytes_max:
        return bytes(data)
    from redbroker.wire.codecs import DECOMPRESS, make_too_large_error

    if codec == NONE:
        raise make_too_large_error(bytes_max)
    return DECOMPRESS[_get_codec_name(codec)](data, bytes_max)


def _get_codec_name(codec: int) -> str:
    """Return the name of the codec with this number. Raises UNSUPPORTED_COMPRESSION_TYPE if there is none."""
    if not 0 <= codec < len(CODEC_NAMES):
        raise KafkaError(ErrorCode.UNSUPPORTED_COMPRESSION_TYPE, f"Compression codec {codec} does not exist.")
    return CODEC_NAMES[codec]
