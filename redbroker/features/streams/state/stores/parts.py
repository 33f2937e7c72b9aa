"""Divides the records of a busy key, so that the next one reads and writes only a few of them: a B-tree in a hash.

    u1 → 12:00 a, 12:01 b                       most keys: one field with all entries
    u2 → 12:00 ─► part → 12:00 a, 12:01 b       a busy key: an index, with the first time and the field of each part
         12:02 ─► part → 12:02 c, 12:02 d       a large index is divided in the same way

A part has the times from its own to that of the next one; the first part also has all earlier ones. The fields of parts
are random, so no key can be one of them.
"""

import os
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING

from redbroker.base.types import split_into_chunks
from redbroker.features.streams.state.stores.store import TIME

if TYPE_CHECKING:
    from redbroker.features.streams.state.stores.store import Store


ENTRY_HEADER = struct.Struct(">qBI")
"""Before each value: its time, a flag, and its size. The flag is 0 or 1, except in an index."""
FLAG_OFFSET = 8
TO_VALUES = 2
TO_INDEX = 3
FIELD_BYTES = 16
POINTER = struct.Struct(f">qBI{FIELD_BYTES}s")
"""An entry of an index."""
INDEX_END = b"\0"
"""The last byte of an index. It belongs to no entry."""
WHOLE_BYTES = 32 << 10
PART_BYTES = 4 << 10
UNDIVIDED_ENTRIES_MAX = 16
"""A key, or a part of it, is divided if it has more bytes, and more than `UNDIVIDED_ENTRIES_MAX` entries."""


def is_index(data: bytes | None) -> bool:
    """Return whether the value of a field is an index, which points to parts, and not a list of entries."""
    return data is not None and data[FLAG_OFFSET] >= TO_VALUES


@lru_cache(maxsize=256)
def _decode_index(index: bytes) -> tuple[Sequence[int], Sequence[int], Sequence[bytes]]:
    """Decode an index into three columns: the first time, the flag and the field of each part."""
    times_ms, flags, _, fields = zip(*POINTER.iter_unpack(index[: -len(INDEX_END)]), strict=True)
    return times_ms, flags, fields


def find_parts(store: Store, field: bytes, first_ms: float, last_ms: float) -> list[bytes]:
    """Return the hash fields that have the entries of a key from `first_ms` to `last_ms`, earliest first.

    Most keys have all entries in their own `field`. The field of a busy key is an index, which points to parts: fields
    with the entries of a time range, or further indexes. Call `load_parts` first: a field that is not loaded is
    returned as it is, even if it is an index.

    The reversed range from `time_ms + 1` to `time_ms` gives exactly one field: that in which a new entry of this time
    belongs.
    """
    data = store.get(field) if store.is_loaded(field) else None
    if data is None or not is_index(data):
        return [field]
    times_ms, _, fields = _decode_index(data)
    # `times_ms` has the first time of each part. `lo=1`, because the first part also has all earlier times.
    start = bisect_left(times_ms, first_ms, lo=1) - 1
    end = bisect_right(times_ms, last_ms, lo=1)
    part_fields = []
    for child in fields[start:end]:
        part_fields += find_parts(store, child, first_ms, last_ms)
    return part_fields


async def load_parts(store: Store, ranges: Sequence[tuple[bytes, float, float]]) -> None:
    """Read the parts for each (field, first time, last time) from Redis, with one request per level of indexes."""
    while True:
        missing: set[bytes] = set()
        for field, first_ms, last_ms in ranges:
            part_fields = find_parts(store, field, first_ms, last_ms)
            missing.update(part for part in part_fields if not store.is_loaded(part))
        if not missing:
            return
        await store.load(missing)


def split_if_large(store: Store, field: bytes, time_ms: int) -> bool:
    """Split the fields of a key that have become too large after it has got an entry with the time `time_ms`.

    Return whether the key is split now. If the key's own field is too large, its entries move to new fields with random
    names (parts), and it becomes an index of pointers to these. That is repeated while this index is itself too large.
    """
    max_bytes = PART_BYTES if is_index(store.get(field)) else WHOLE_BYTES
    while pointers := _split_field(store, field, time_ms, max_bytes, first_part_field=os.urandom(FIELD_BYTES)):
        store.put(field, pointers + INDEX_END)
        max_bytes = PART_BYTES
    return is_index(store.get(field))


def _split_field(store: Store, field: bytes, time_ms: int, max_bytes: int, first_part_field: bytes) -> bytes:
    """Store the entries of a field in several smaller fields (parts) if it is too large.

    Return the index entries that point to these parts, or b"" if the field was not split.

    The first part is stored in `first_part_field`, the others in random fields. If the field is an index, its part for
    `time_ms` is split first, which can make the index itself too large.
    """
    data = store.get(field) or b""
    flag = TO_VALUES
    suffix = b""
    if is_index(data):
        flag = TO_INDEX
        suffix = INDEX_END
        times_ms, _, children = _decode_index(data)
        position = bisect_right(times_ms, time_ms, lo=1) - 1  # of the part that has `time_ms`
        child = children[position]
        if child_pointers := _split_field(store, child, time_ms, PART_BYTES, first_part_field=child):
            data = data[: position * POINTER.size] + child_pointers + data[(position + 1) * POINTER.size :]
            store.put(field, data)
    if len(data) <= max_bytes:
        return b""
    entries = _split_into_entries(data, end=len(data) - len(suffix))
    if len(entries) <= UNDIVIDED_ENTRIES_MAX:
        return b""
    entries.sort(key=TIME.unpack_from)  # by time; entries with equal times keep their order
    entries_per_full_part = max(UNDIVIDED_ENTRIES_MAX, len(entries) * PART_BYTES // len(data))
    pointers = []
    part_field = first_part_field
    for chunk in split_into_chunks(entries, entries_per_full_part // 2 + 1):  # half full, so that parts can grow
        store.put(part_field, b"".join(chunk) + suffix)
        [first_ms] = TIME.unpack_from(chunk[0])
        pointers.append(POINTER.pack(first_ms, flag, FIELD_BYTES, part_field))
        part_field = os.urandom(FIELD_BYTES)
    return b"".join(pointers)


def _split_into_entries(data: bytes, end: int) -> list[bytes]:
    """Return the entries in `data[:end]`, each with its header."""
    entries = []
    position = 0
    while position < end:
        _, _, value_size = ENTRY_HEADER.unpack_from(data, position)
        entry_end = position + ENTRY_HEADER.size + value_size
        entries.append(data[position:entry_end])
        position = entry_end
    return entries


async def delete_parts_before(store: Store, field: bytes, time_ms: float) -> None:
    """Delete the parts of a key before the one that has `time_ms`.

    If only one part is left, the key's own field gets its entries, and is no index any more.
    """
    await store.load([field])
    data = store.get(field)
    if data is None or not is_index(data):
        return
    times_ms, flags, fields = _decode_index(data)
    deleted_count = bisect_right(times_ms, time_ms, lo=1) - 1  # the first part also has all earlier times
    for flag, part in zip(flags[:deleted_count], fields[:deleted_count], strict=True):
        if flag == TO_INDEX:
            await delete_parts_before(store, part, time_ms)
        store.put(part, None)
    first_kept_part = fields[deleted_count]
    await delete_parts_before(store, first_kept_part, time_ms)  # it can be an index, too
    kept_count = len(fields) - deleted_count
    if kept_count == 1:
        store.put(field, store.get(first_kept_part))
        store.put(first_kept_part, None)
    elif deleted_count > 0:
        remaining_index = data[deleted_count * POINTER.size :]
        store.put(field, remaining_index)
