"""Encodes and decodes the records inside a batch, without compression.

    length varint | attributes i8 = 0 | timestampDelta varlong | offsetDelta varint
    keyLength varint, -1 null | key | valueLength varint, -1 null | value
    headerCount varint | { keyLength varint | key | valueLength varint, -1 null | value } * headerCount

Varints are zig-zag coded (0, -1, 1, -2 … become 0, 1, 2, 3 …), with seven bits per byte, the lowest first. Most have
one byte, so this case needs no function call.

`split_records` and `add_record` define the format. `decode_records` and `join_columns` do the same faster: they run
`_record_set.c` if that could be compiled.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError

try:  # optional: needs a C compiler and Python's headers at installation
    from redbroker.wire import _record_set as compiled
except ImportError:
    compiled = None  # type: ignore[assignment]
if not hasattr(compiled, "newest_time"):  # built from an older source
    compiled = None  # type: ignore[assignment]

RECORD_BYTES_MIN = 7  # one each: length, attributes, two deltas, no key, no value, no headers
VARLONG_BYTES_MAX = 10
VARINTS_MAX = 1 << 12
INT64_MIN = -(1 << 63)
INT64_MAX = (1 << 63) - 1
UINT64_MAX = (1 << 64) - 1
new_tuple = tuple.__new__  # faster than the constructor of a named tuple
Buffer = bytes | bytearray | memoryview
Shape = tuple[type[Any], tuple[Any, ...], tuple[Any, ...]]


class Record(NamedTuple):
    """A record. `timestamp` is in ms, and `headers` are pairs of name and value."""

    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: Sequence[tuple[str, bytes | None]] = ()


def _long_varint(value: int) -> bytes:
    rest = value << 1 if value >= 0 else (~value << 1) | 1
    out = bytearray()
    while rest >= 0x80:
        out.append(rest & 0x7F | 0x80)
        rest >>= 7
    out.append(rest)
    return bytes(out)


VARINTS = tuple(_long_varint(value) for value in range(VARINTS_MAX))
NULL = _long_varint(-1)


def to_varint(value: int) -> bytes:
    """The zig-zag varint of a 64-bit integer."""
    return VARINTS[value] if 0 <= value < VARINTS_MAX else _long_varint(value)


def read_varint(data: bytes, pos: int) -> tuple[int, int]:
    """(value, next position). Raises IndexError at the end of the data, and CORRUPT_MESSAGE above 64 bits."""
    low = data[pos]
    if low < 0x80:
        return low >> 1 ^ -(low & 1), pos + 1
    high = data[pos + 1]
    if high < 0x80:
        low += (high - 1) << 7
        return low >> 1 ^ -(low & 1), pos + 2
    rest = 0
    for shift in range(0, 7 * VARLONG_BYTES_MAX, 7):
        byte = data[pos]
        pos += 1
        rest |= (byte & 0x7F) << shift
        if byte < 0x80 and rest <= UINT64_MAX:
            return rest >> 1 ^ -(rest & 1), pos
    raise malformed("a varint exceeds 64 bits")


def malformed(why: str) -> KafkaError:
    """CORRUPT_MESSAGE for the records of a batch."""
    return KafkaError(ErrorCode.CORRUPT_MESSAGE, f"The records of a batch are malformed: {why}.")


def join_records(records: Iterable[Record], base_offset: int) -> tuple[bytearray, int, int, int, int]:
    """Encode records. Returns their bytes and count, and for the batch: last offset delta, first and max timestamp."""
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
        add_record(joined, timestamp - first_ms, last_delta, key, value, headers)
    return joined, count, last_delta, first_ms, max_ms


def add_record(
    records: bytearray,
    delta_ms: int,
    delta: int,
    key: bytes | None,
    value: bytes | None,
    headers: Sequence[tuple[str, bytes | None]],
) -> None:
    """Append a record to `records`. `delta_ms` and `delta` are relative to the first record of the batch."""
    head = b"\0" + (VARINTS[delta_ms] if 0 <= delta_ms < VARINTS_MAX else _long_varint(delta_ms))
    head += VARINTS[delta] if delta < VARINTS_MAX else _long_varint(delta)
    head += NULL if key is None else to_varint(len(key)) + key
    if value is None:
        head += NULL
        value = b""
        nbytes = 0
    else:
        nbytes = len(value)
        head += VARINTS[nbytes] if nbytes < VARINTS_MAX else _long_varint(nbytes)
    tail = _join_headers(headers) if headers else b"\0"
    nbytes += len(head) + len(tail)
    records += (VARINTS[nbytes] if nbytes < VARINTS_MAX else _long_varint(nbytes)) + head
    records += value
    records += tail


def join_columns(
    values: Sequence[bytes | None],
    keys: Sequence[bytes | None] | None,
    headers: Mapping[int, Sequence[tuple[str, bytes | None]]],
    since: Sequence[int],
    times_ms: Sequence[int],
) -> bytes | bytearray:
    """Encode records from columns. `times_ms[i]` is the time of all records from position `since[i]` on.

    `keys` None means that no record has a key. The speed of a producer depends on this function.
    """
    if hasattr(compiled, "encode_records"):
        encoded = {place: _join_headers(each) for place, each in headers.items() if each}
        return compiled.encode_records(values, keys, encoded, since, times_ms)
    joined = bytearray()
    for first, end, time_ms in zip(since, (*since[1:], len(values)), times_ms, strict=True):
        for place in range(first, end):
            key = None if keys is None else keys[place]
            add_record(joined, time_ms - times_ms[0], place, key, values[place], headers.get(place, ()))
    return joined


def _join_headers(headers: Sequence[tuple[str, bytes | None]]) -> bytes:
    parts = [to_varint(len(headers))]
    for name, value in headers:
        key = name.encode()
        parts += to_varint(len(key)), key
        parts += (NULL,) if value is None else (to_varint(len(value)), value)
    return b"".join(parts)


def split_records(
    data: Buffer,
    count: int,
    base_offset: int,
    first_ms: int,
    append_time_ms: int | None = None,
    shape: Shape = (Record, (), ()),
) -> Iterator[Any]:
    """Decode `count` records. Raises CORRUPT_MESSAGE if they do not fill `data`.

    `append_time_ms` replaces the timestamp of each record. `shape` is (type of named tuple, values for its fields
    before the offset, values for its fields after the headers). Records are decoded one at a time, because all together
    may not fit into memory.
    """
    kind, before, behind = shape
    data = bytes(data)
    pos = 0
    end = len(data)
    if count > end // RECORD_BYTES_MIN:  # before anything is allocated for them
        raise malformed("there are fewer bytes than records take")
    try:
        for _ in range(count):
            size, pos = read_varint(data, pos)
            stop = pos + size
            if not pos < stop <= end:
                raise malformed("a record reaches past the end")
            delta_ms, pos = read_varint(data, pos + 1)  # the attributes of a record are not used
            delta, pos = read_varint(data, pos)
            size, pos = read_varint(data, pos)
            key = None if size < 0 else data[pos : (pos := pos + size)]
            size, pos = read_varint(data, pos)
            value = None if size < 0 else data[pos : (pos := pos + size)]
            headers: Sequence[tuple[str, bytes | None]] = ()
            if data[pos]:
                headers, pos = _read_headers(data, pos)
            else:
                pos += 1
            if pos != stop:  # also finds each length that was too large
                raise malformed("a record has not the size it states")
            offset = base_offset + delta
            timestamp = first_ms + delta_ms if append_time_ms is None else append_time_ms
            if not (INT64_MIN <= offset <= INT64_MAX and INT64_MIN <= timestamp <= INT64_MAX):
                raise malformed("an offset or a time exceeds 64 bits")
            yield new_tuple(kind, (*before, offset, timestamp, key, value, headers, *behind))
    except IndexError as error:
        raise malformed("they end early") from error
    if pos != end:
        raise malformed("there are more than it states")


def is_compiled() -> bool:
    """Whether `decode_records` runs in C."""
    return compiled is not None


def decode_records(
    data: Buffer, count: int, base_offset: int, first_ms: int, append_time_ms: int | None, shape: Shape
) -> list[Any]:
    """As `split_records`, but returns all records at once. The speed of a consumer depends on it."""
    if compiled is None:
        return list(split_records(data, count, base_offset, first_ms, append_time_ms, shape))
    try:
        return compiled.decode_records(data, count, base_offset, first_ms, append_time_ms, shape)
    except ValueError as error:
        raise malformed(str(error)) from None


def newest_time(data: Buffer, count: int, first_ms: int) -> int:
    """The largest timestamp of the records (at least one). Raises CORRUPT_MESSAGE as `split_records`.

    The C version creates no objects, and does not check whether header names are UTF-8.
    """
    if compiled is None:
        return max(record.timestamp for record in split_records(data, count, 0, first_ms))
    try:
        return compiled.newest_time(data, count, first_ms)
    except ValueError as error:
        raise malformed(str(error)) from None


def count_headers(data: Buffer) -> int:
    """How many headers the records state, up to the first malformed one. It creates no objects."""
    if hasattr(compiled, "count_headers"):
        return compiled.count_headers(data)
    data = bytes(data)
    total = 0
    stop = 0
    with contextlib.suppress(IndexError, KafkaError):
        while True:
            size, pos = read_varint(data, stop)
            if not pos < (stop := pos + size) <= len(data):
                break
            pos = read_varint(data, read_varint(data, pos + 1)[1])[1]
            for _ in ("key", "value"):
                size, pos = read_varint(data, pos)
                pos += max(0, size)
            count, pos = read_varint(data, pos)
            if not 0 <= count <= len(data) - pos:
                break
            total += count
            if pos > stop:
                break
    return total


def _read_headers(data: bytes, pos: int) -> tuple[Sequence[tuple[str, bytes | None]], int]:
    count, pos = read_varint(data, pos)
    if not 0 <= count <= len(data) - pos:
        raise malformed("there are more headers than bytes")
    headers = []
    for _ in range(count):
        name, pos = _read_nullable(data, pos)
        if name is None:
            raise malformed("a header has no key")
        try:
            key = name.decode()
        except UnicodeDecodeError as error:
            raise malformed("the key of a header is not UTF-8") from error
        value, pos = _read_nullable(data, pos)
        headers.append((key, value))
    return headers, pos


def _read_nullable(data: bytes, pos: int) -> tuple[bytes | None, int]:
    size, pos = read_varint(data, pos)
    if size > len(data) - pos:
        raise IndexError
    return (None, pos) if size < 0 else (data[pos : pos + size], pos + size)
