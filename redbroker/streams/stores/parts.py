"""Divides the records of a busy key, so that the next one reads and writes only a few of them: a B-tree in a hash.

    u1 → 12:00 a, 12:01 b                       most keys: one field with all entries, as in version 0.7
    u2 → 12:00 ─► part → 12:00 a, 12:01 b       a busy key: an index, with the first time and the field of each part
         12:02 ─► part → 12:02 c, 12:02 d       a large index is divided in the same way

A part has the times from its own to that of the next one; the first part also has all earlier ones. The fields of parts
are random, so no key can be one of them. Version 0.7 cannot read an index: its last byte belongs to no entry.
"""

from __future__ import annotations

import os
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING

from redbroker.base.types import split_into_chunks
from redbroker.streams.stores.store import TIME

if TYPE_CHECKING:
    from redbroker.streams.stores.store import Store


ENTRY = struct.Struct(">qBI")
"""Before each value: its time, a flag, and its size. The flag is 0 or 1, except in an index."""
FLAG_AT = 8
TO_VALUES = 2
TO_INDEX = 3
FIELD_BYTES = 16
POINTER = struct.Struct(f">qBI{FIELD_BYTES}s")
"""An entry of an index."""
WHOLE_BYTES = 32 << 10
PART_BYTES = 4 << 10
FEW = 16
"""A key, or a part of it, is divided if it has more bytes, and more than `FEW` entries."""


def is_index(data: bytes | None) -> bool:
    """Whether a field names parts."""
    return data is not None and data[FLAG_AT] >= TO_VALUES


@lru_cache(maxsize=256)
def _read(index: bytes) -> tuple[Sequence[int], Sequence[int], Sequence[bytes]]:
    """The times, flags and fields of an index."""
    times_ms, flags, _, fields = zip(*POINTER.iter_unpack(index[:-1]), strict=True)
    return times_ms, flags, fields


def find(store: Store, field: bytes, first_ms: float, last_ms: float) -> list[bytes]:
    """The fields with the entries of a key between two times, earliest first. Call `load` before.

    From `time_ms + 1` to `time_ms`, there is one: that in which a new entry of this time belongs.
    """
    data = store.get(field) if store.is_loaded(field) else None
    if data is None or not is_index(data):
        return [field]
    times_ms, _, fields = _read(data)
    some = fields[bisect_left(times_ms, first_ms, 1) - 1 : bisect_right(times_ms, last_ms, 1)]
    return [part for each in some for part in find(store, each, first_ms, last_ms)]


async def load(store: Store, wanted: Sequence[tuple[bytes, float, float]]) -> None:
    """Read what `find` returns for each of these arguments, with one request for each level."""
    while missing := {part for each in wanted for part in find(store, *each) if not store.is_loaded(part)}:
        await store.load(missing)


def divide(store: Store, field: bytes, time_ms: int) -> bool:
    """Divide what is too large, after a key has got an entry of this time. Returns whether the key has parts."""
    most = PART_BYTES if is_index(store.get(field)) else WHOLE_BYTES
    while pointers := _divided(store, field, time_ms, most, os.urandom(FIELD_BYTES)):
        store.put(field, pointers + b"\0")
        most = PART_BYTES
    return is_index(store.get(field))


def _divided(store: Store, field: bytes, time_ms: int, most: int, name: bytes) -> bytes:
    """Store a field in parts if it is too large, the first one as `name`. Returns the pointers to them, if any."""
    data = store.get(field) or b""
    flag = TO_VALUES
    end = b""
    if is_index(data):
        times_ms, _, fields = _read(data)
        flag = TO_INDEX
        end = b"\0"
        place = bisect_right(times_ms, time_ms, 1) - 1
        if new := _divided(store, fields[place], time_ms, PART_BYTES, fields[place]):
            data = data[: place * POINTER.size] + new + data[(place + 1) * POINTER.size :]
            store.put(field, data)
    entries = []
    pointers = []
    at = 0
    while len(data) > most and at < len(data) - len(end):
        first = at
        at = at + ENTRY.size + ENTRY.unpack_from(data, at)[2]
        entries.append(data[first:at])
    if len(entries) <= FEW:
        return b""
    entries.sort(key=TIME.unpack_from)  # those of one time stay in their order
    for some in split_into_chunks(entries, max(FEW, len(entries) * PART_BYTES // len(data)) // 2 + 1):
        store.put(name, b"".join(some) + end)
        pointers.append(POINTER.pack(*TIME.unpack_from(some[0]), flag, FIELD_BYTES, name))
        name = os.urandom(FIELD_BYTES)
    return b"".join(pointers)


async def forget(store: Store, field: bytes, time_ms: float) -> None:
    """Delete the parts before that of a time. If only one is left, the field gets its entries."""
    await store.load([field])
    data = store.get(field)
    if data is None or not is_index(data):
        return
    times_ms, flags, fields = _read(data)
    place = bisect_right(times_ms, time_ms, 1) - 1
    for flag, part in zip(flags[:place], fields, strict=False):
        if flag == TO_INDEX:
            await forget(store, part, time_ms)
        store.put(part, None)
    await forget(store, fields[place], time_ms)
    if place == len(fields) - 1:
        store.put(field, store.get(fields[place]))
        store.put(fields[place], None)
    elif place:
        store.put(field, data[place * POINTER.size :])
