"""Encodes and decodes the records inside a batch, without compression.

    length varint | attributes i8 = 0 | timestampDelta varlong | offsetDelta varint
    keyLength varint, -1 null | key | valueLength varint, -1 null | value
    headerCount varint | { keyLength varint | key | valueLength varint, -1 null | value } * headerCount

Varints are zig-zag coded (0, -1, 1, -2 … become 0, 1, 2, 3 …), with seven bits per byte, the lowest first. Most have
one byte, so this case needs no function call.

`iter_decoded_records` and `append_record` define the format. `decode_records` and `encode_columns` do the same
faster: they run `_record_set.c` if that could be compiled.
"""

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError

try:  # optional: needs a C compiler and Python's headers at installation
    from redbroker.wire import _record_set as compiled
except ImportError:
    compiled = None  # type: ignore[assignment]

RECORD_BYTES_MIN = 7  # one each: length, attributes, two deltas, no key, no value, no headers
VARLONG_BYTES_MAX = 10
VARINTS_MAX = 1 << 12
INT64_MIN = -(1 << 63)
INT64_MAX = (1 << 63) - 1
UINT64_MAX = (1 << 64) - 1
new_tuple = tuple.__new__  # faster than the constructor of a named tuple
Buffer = bytes | bytearray | memoryview
RecordShape = tuple[type[Any], tuple[Any, ...], tuple[Any, ...]]
"""How to build a decoded record: the class of a named tuple, the values of its fields before the offset, and the values
of its fields after the headers."""


class Record(NamedTuple):
    """A record. `timestamp` is in ms, and `headers` are pairs of name and value."""

    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: Sequence[tuple[str, bytes | None]] = ()


def _encode_varint(value: int) -> bytes:
    """Encode a signed integer as a zig-zag varint."""
    zigzag = value << 1 if value >= 0 else (~value << 1) | 1
    encoded = bytearray()
    while zigzag >= 0x80:
        encoded.append(zigzag & 0x7F | 0x80)
        zigzag >>= 7
    encoded.append(zigzag)
    return bytes(encoded)


VARINTS = tuple(_encode_varint(value) for value in range(VARINTS_MAX))
NULL = _encode_varint(-1)


def to_varint(value: int) -> bytes:
    """Encode a 64-bit integer as a zig-zag varint. Small values come from a table."""
    return VARINTS[value] if 0 <= value < VARINTS_MAX else _encode_varint(value)


def read_varint(data: bytes, pos: int) -> tuple[int, int]:
    """Read the zig-zag varint at `pos`, and return it with the position after it.

    Raises IndexError at the end of the data, and CORRUPT_MESSAGE above 64 bits.
    """
    # This runs several times per record, so one and two bytes avoid the loop. (n >> 1) ^ -(n & 1) undoes the zig-zag.
    low = data[pos]
    if low < 0x80:
        return (low >> 1) ^ -(low & 1), pos + 1
    high = data[pos + 1]
    if high < 0x80:
        low += (high - 1) << 7  # (low - 0x80) + (high << 7), in one step less
        return (low >> 1) ^ -(low & 1), pos + 2
    zigzag = 0
    for shift in range(0, 7 * VARLONG_BYTES_MAX, 7):
        byte = data[pos]
        pos += 1
        zigzag |= (byte & 0x7F) << shift
        if byte < 0x80 and zigzag <= UINT64_MAX:
            return (zigzag >> 1) ^ -(zigzag & 1), pos
    raise make_malformed_error("a varint exceeds 64 bits")


def make_malformed_error(reason: str) -> KafkaError:
    """Return the CORRUPT_MESSAGE error for malformed records in a batch."""
    return KafkaError(ErrorCode.CORRUPT_MESSAGE, f"The records of a batch are malformed: {reason}.")


def join_records(records: Iterable[Record], base_offset: int) -> tuple[bytearray, int, int, int, int]:
    """Encode records, and return (bytes, count, last offset delta, first timestamp, largest timestamp).

    The last three are for the header of the batch, and are -1 without records.
    """
    joined = bytearray()
    first_ms = -1
    max_ms = -1
    last_delta = -1
    count = 0
    for offset, timestamp, key, value, headers in records:
        if count == 0:
            first_ms = timestamp
            max_ms = timestamp
        elif timestamp > max_ms:
            max_ms = timestamp
        count += 1
        last_delta = offset - base_offset
        append_record(joined, timestamp - first_ms, last_delta, key, value, headers)
    return joined, count, last_delta, first_ms, max_ms


def append_record(
    records: bytearray,
    delta_ms: int,
    offset_delta: int,
    key: bytes | None,
    value: bytes | None,
    headers: Sequence[tuple[str, bytes | None]],
) -> None:
    """Encode a record, and append it to `records`. The deltas are relative to the first record of the batch."""
    # This runs for each record, so `to_varint` is inlined: VARINTS is a table of the encoded small numbers.
    # A record is its size, `head`, the value's bytes and `tail`. `head` has the attributes (a zero byte), both deltas,
    # the key and the value's length. `tail` has the headers. NULL is the length -1.
    head = b"\0" + (VARINTS[delta_ms] if 0 <= delta_ms < VARINTS_MAX else _encode_varint(delta_ms))
    head += VARINTS[offset_delta] if offset_delta < VARINTS_MAX else _encode_varint(offset_delta)
    head += NULL if key is None else to_varint(len(key)) + key
    if value is None:
        head += NULL
        value = b""
        nbytes = 0
    else:
        nbytes = len(value)
        head += VARINTS[nbytes] if nbytes < VARINTS_MAX else _encode_varint(nbytes)
    tail = _encode_headers(headers) if headers else b"\0"  # a header count of 0
    nbytes += len(head) + len(tail)
    records += (VARINTS[nbytes] if nbytes < VARINTS_MAX else _encode_varint(nbytes)) + head
    records += value
    records += tail


def encode_columns(
    values: Sequence[bytes | None],
    keys: Sequence[bytes | None] | None,
    headers: Mapping[int, Sequence[tuple[str, bytes | None]]],
    since: Sequence[int],
    times_ms: Sequence[int],
) -> bytes | bytearray:
    """Encode records whose fields are given as separate lists. The speed of a producer depends on this function.

    values           the value of each record
    keys             the key of each record, or None if no record has one
    headers          the headers of those records that have any, by the index of the record
    since, times_ms  the timestamps, as runs of records with the same one: run `i` begins with the record at index
                     `since[i]`, and has the timestamp `times_ms[i]`
    """
    if compiled is not None:
        encoded_headers = {index: _encode_headers(pairs) for index, pairs in headers.items() if pairs}
        return compiled.encode_records(values, keys, encoded_headers, since, times_ms)
    joined = bytearray()
    ends = (*since[1:], len(values))
    for start, end, time_ms in zip(since, ends, times_ms, strict=True):
        delta_ms = time_ms - times_ms[0]
        for index in range(start, end):
            key = None if keys is None else keys[index]
            append_record(joined, delta_ms, index, key, values[index], headers.get(index, ()))
    return joined


def _encode_headers(headers: Sequence[tuple[str, bytes | None]]) -> bytes:
    """Encode the headers of a record: their number, and then each name and value after its length."""
    parts = [to_varint(len(headers))]
    for name, value in headers:
        encoded_name = name.encode()
        if value is None:
            parts += (to_varint(len(encoded_name)), encoded_name, NULL)  # NULL is the length -1
            continue
        try:  # this runs for each header, and nearly all lengths are in the table
            parts += (VARINTS[len(encoded_name)], encoded_name, VARINTS[len(value)], value)
        except IndexError:
            parts += (to_varint(len(encoded_name)), encoded_name, to_varint(len(value)), value)
    return b"".join(parts)


def iter_decoded_records(
    data: Buffer,
    count: int,
    base_offset: int,
    first_ms: int,
    append_time_ms: int | None = None,
    shape: RecordShape = (Record, (), ()),
) -> Iterator[Any]:
    """Decode `count` records. Raises CORRUPT_MESSAGE if they do not fill `data`.

    `append_time_ms` replaces the timestamp of each record. `shape` is (type of named tuple, values for its fields
    before the offset, values for its fields after the headers). Records are decoded one at a time, because all together
    may not fit into memory.
    """
    record_class, leading_fields, trailing_fields = shape
    data = bytes(data)
    pos = 0
    end = len(data)
    if count > end // RECORD_BYTES_MIN:  # reject a false count before any record is built
        raise make_malformed_error("there are fewer bytes than records take")
    try:
        for _ in range(count):
            size, pos = read_varint(data, pos)
            record_end = pos + size
            if not pos < record_end <= end:
                raise make_malformed_error("a record reaches past the end")
            delta_ms, pos = read_varint(data, pos + 1)  # the attributes of a record are not used
            offset_delta, pos = read_varint(data, pos)
            key_size, pos = read_varint(data, pos)
            key = None
            if key_size >= 0:
                key = data[pos : pos + key_size]
                pos += key_size
            value_size, pos = read_varint(data, pos)
            value = None
            if value_size >= 0:
                value = data[pos : pos + value_size]
                pos += value_size
            headers: Sequence[tuple[str, bytes | None]] = ()
            if data[pos]:  # the number of headers is not 0
                headers, pos = _read_headers(data, pos)
            else:
                pos += 1
            if pos != record_end:  # this also catches a key or value whose length reaches past the record
                raise make_malformed_error("a record has not the size it states")
            offset = base_offset + offset_delta
            timestamp = first_ms + delta_ms if append_time_ms is None else append_time_ms
            if not (INT64_MIN <= offset <= INT64_MAX and INT64_MIN <= timestamp <= INT64_MAX):
                raise make_malformed_error("an offset or a time exceeds 64 bits")
            yield new_tuple(record_class, (*leading_fields, offset, timestamp, key, value, headers, *trailing_fields))
    except IndexError as error:
        raise make_malformed_error("they end early") from error
    if pos != end:
        raise make_malformed_error("there are more than it states")


def is_compiled() -> bool:
    """Return whether `decode_records` runs in C."""
    return compiled is not None


def decode_records(
    data: Buffer, count: int, base_offset: int, first_ms: int, append_time_ms: int | None, shape: RecordShape
) -> list[Any]:
    """Decode `count` records to a list of the named tuples that `shape` describes, in C if possible.

    `append_time_ms` replaces the timestamp of each record. Raises CORRUPT_MESSAGE if the records do not fill `data`.
    The speed of a consumer depends on this function.
    """
    if compiled is None:
        return list(iter_decoded_records(data, count, base_offset, first_ms, append_time_ms, shape))
    try:
        return compiled.decode_records(data, count, base_offset, first_ms, append_time_ms, shape)
    except ValueError as error:
        raise make_malformed_error(str(error)) from None


def newest_time(data: Buffer, count: int, first_ms: int) -> int:
    """Return the largest timestamp of `count` records (at least one). Raises CORRUPT_MESSAGE if they are malformed.

    The C version creates no objects, and does not check whether header names are UTF-8.
    """
    if compiled is None:
        records = iter_decoded_records(data, count, base_offset=0, first_ms=first_ms)
        return max(record.timestamp for record in records)
    try:
        return compiled.newest_time(data, count, first_ms)
    except ValueError as error:
        raise make_malformed_error(str(error)) from None


def count_headers(data: Buffer) -> int:
    """Return how many headers the records state in total, up to the first malformed record. Creates no objects."""
    if compiled is not None:
        return compiled.count_headers(data)
    data = bytes(data)
    total = 0
    record_end = 0
    with contextlib.suppress(IndexError, KafkaError):
        while True:  # at the end of the data, `read_varint` raises IndexError
            size, pos = read_varint(data, record_end)
            record_end = pos + size
            if not pos < record_end <= len(data):
                break
            _, pos = read_varint(data, pos + 1)  # the timestamp delta, after the attributes
            _, pos = read_varint(data, pos)  # the offset delta
            for _field in ("key", "value"):
                size, pos = read_varint(data, pos)
                pos += max(0, size)  # -1 is null
            count, pos = read_varint(data, pos)
            if not 0 <= count <= len(data) - pos:
                break
            total += count
            if pos > record_end:
                break
    return total


def _read_headers(data: bytes, pos: int) -> tuple[Sequence[tuple[str, bytes | None]], int]:
    """Decode the headers at `pos`, and return them with the position after them. Raises CORRUPT_MESSAGE, IndexError."""
    count, pos = read_varint(data, pos)
    if not 0 <= count <= len(data) - pos:
        raise make_malformed_error("there are more headers than bytes")
    headers = []
    for _ in range(count):
        name, pos = _read_nullable(data, pos)
        if name is None:
            raise make_malformed_error("a header has no key")
        try:
            key = name.decode()
        except UnicodeDecodeError as error:
            raise make_malformed_error("the key of a header is not UTF-8") from error
        value, pos = _read_nullable(data, pos)
        headers.append((key, value))
    return headers, pos


def _read_nullable(data: bytes, pos: int) -> tuple[bytes | None, int]:
    """Read bytes that follow their length, or None for a negative length, and return them with the next position.

    Raises IndexError if they reach past the end of the data.
    """
    size, pos = read_varint(data, pos)
    if size > len(data) - pos:
        raise IndexError
    if size < 0:
        return None, pos
    return data[pos : pos + size], pos + size
