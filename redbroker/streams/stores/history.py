"""The earlier values of a table. What is decoded of them is shared by all operators of a task.

store:<NAME>-history   =u1 → its versions: 12:00 Rome, 12:30 deleted, 12:40 Oslo
                       latest → the largest time that the table has seen, and how many rows have parts, if any
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.streams.stores import parts
from redbroker.streams.stores.parts import ENTRY, FLAG_AT
from redbroker.streams.stores.store import TIME, Store

if TYPE_CHECKING:
    from redbroker.streams.stream_time import StreamTime


LATEST = b"latest"
DECODED_BYTES = 8 << 20
"""From so much memory on, only the rows of the current batch stay decoded."""
ROW_BYTES = 400
VERSION_BYTES = 80
"""What Python needs for a decoded row, and for each version, besides its bytes."""


def pack(time_ms: int, data: bytes | None) -> bytes:
    """A version, as it is in Redis. Its flag says whether the row exists then."""
    return ENTRY.pack(time_ms, data is not None, len(data or b"")) + (data or b"")


class Versions:
    """The versions of a row, or a part of them, earliest first: a field in Redis, which a batch reads and writes once.

    stored     the field
    times_ms   from when each version is valid
    """

    __slots__ = ("_packed", "stored", "times_ms")

    def __init__(self, stored: bytes | None) -> None:
        self.stored = stored
        self.times_ms: list[int] = []
        self._packed: list[bytes] = []
        at = 0
        data = stored or b""
        while at < len(data):
            time_ms, _, size = ENTRY.unpack_from(data, at)
            end = at + ENTRY.size + size
            self.times_ms.append(time_ms)
            self._packed.append(data[at:end])
            at = end

    @property
    def nbytes(self) -> int:
        """About how much memory this needs."""
        return ROW_BYTES + VERSION_BYTES * len(self.times_ms) + len(self.stored or b"")

    def value(self, place: int) -> bytes | None:
        """The value of a version. None: the row is deleted."""
        packed = self._packed[place]
        return packed[ENTRY.size :] if packed[FLAG_AT] else None

    def set(self, time_ms: int, data: bytes | None) -> bool:
        """Add a version, or replace the one of this time. Returns whether it is the latest one."""
        packed = pack(time_ms, data)
        if not self.times_ms or time_ms > self.times_ms[-1]:
            self.times_ms.append(time_ms)
            self._packed.append(packed)
            return True
        place = bisect_left(self.times_ms, time_ms)
        end = place + (self.times_ms[place] == time_ms)
        self.times_ms[place:end] = [time_ms]
        self._packed[place:end] = [packed]
        return place == len(self.times_ms) - 1

    def forget(self, count: int) -> None:
        """Delete the first versions."""
        del self.times_ms[:count], self._packed[:count]

    def join(self) -> bytes | None:
        """The field with the versions of now."""
        self.stored = b"".join(self._packed) or None
        return self.stored


class History:
    """The versions of all rows, for `kept_ms`. `latest_ms` is the largest time that the table has seen.

    If tasks upstream are behind, their records may ask for earlier rows. The stream time shows how far they are.
    """

    def __init__(self, store: Store, kept_ms: int, time: StreamTime) -> None:
        self._store = store
        self._kept_ms = kept_ms
        self._time = time
        self.latest_ms = -1
        self._divided = 0
        self._rows: dict[bytes, Versions] = {}  # by field
        self._nbytes = 0  # that they need at most
        self._changed: dict[bytes, tuple[bytes, int]] = {}  # by field: its row, and one of its times

    @property
    def _since_ms(self) -> int:
        """Versions that another one has replaced before this time are deleted."""
        behind = self._time.limit_ms < math.inf
        return (min(self.latest_ms, self._time.now_ms) if behind else self.latest_ms) - self._kept_ms

    async def load(self, fields: Sequence[bytes | None], times_ms: Sequence[int]) -> None:
        """Read some rows, each for a time. Call it before the other methods, and `save` after them."""
        rows = {b"=" + field for field in set(fields) if field is not None}
        for field in self._changed:  # by a batch that has failed
            del self._rows[field]
        self._changed.clear()
        if self._nbytes > DECODED_BYTES:
            self._rows = {field: self._rows[field] for field in self._rows.keys() & rows}
            self._nbytes = sum(versions.nbytes for versions in self._rows.values())
        await self._store.load([LATEST, *rows])
        stored = self._store.get(LATEST) or TIME.pack(-1)
        self.latest_ms, self._divided = TIME.unpack_from(stored)[0], int(stored[TIME.size :] or 0)
        if self._divided and (busy := {row[1:]: row for row in rows if parts.is_index(self._store.get(row))}):
            wanted = [(busy[field], ms + 1, ms) for field, ms in zip(fields, times_ms, strict=True) if field in busy]
            await parts.load(self._store, [*wanted, *((row, math.inf, math.inf) for row in busy.values())])

    @property
    def has_parts(self) -> bool:
        """Whether a row has so many versions that they are divided: see parts.py."""
        return self._divided > 0

    def _part(self, row: bytes, time_ms: float = math.inf) -> bytes:
        """The field with the version of a row at a time, or with its latest one."""
        return parts.find(self._store, row, time_ms + 1, time_ms)[0]

    def _of(self, field: bytes) -> Versions:
        stored = self._store.get(field)
        versions = self._rows.get(field)
        if versions is None or versions.stored is not stored:
            versions = self._rows[field] = Versions(stored)
            self._nbytes += versions.nbytes
        return versions

    def at(self, field: bytes, time_ms: int) -> bytes | None:
        """The value at a time. None if the row did not exist, or if this is too long ago. The latest one is kept."""
        row = b"=" + field
        is_old = time_ms < self._since_ms
        versions = self._of(self._part(row, math.inf if is_old else time_ms) if self._divided else row)
        place = bisect_right(versions.times_ms, time_ms) - 1
        if place < 0 or (is_old and place < len(versions.times_ms) - 1):
            return None
        return versions.value(place)

    def add(self, field: bytes, time_ms: int, data: bytes | None, now_ms: int) -> bool | None:
        """Add a version at the stream time `now_ms`. Returns whether it is the latest one, or None if it is too old."""
        if time_ms < self._since_ms:
            return None
        if time_ms > self.latest_ms < now_ms:  # a record from the future must not make the others too old
            self.latest_ms = min(time_ms, now_ms)
        row = b"=" + field
        if row not in self._rows and self._store.get(row) is None:
            self._store.put(row, pack(time_ms, data))
            return True
        versions = self._of(part := self._part(row, time_ms) if self._divided else row)
        is_latest = versions.set(time_ms, data) and (part is row or part == self._part(row))
        versions.forget(max(0, bisect_right(versions.times_ms, self._since_ms) - 1))
        self._nbytes += VERSION_BYTES + len(data or b"")
        self._changed[part] = row, time_ms
        return is_latest

    async def forget_deleted(self, field: bytes) -> None:
        """Forget a row if it is deleted."""
        versions = self._of(self._part(row := b"=" + field))
        if versions.times_ms and versions.value(-1) is None:
            await self._forget(row, math.inf)
            self._store.put(row, None)

    async def _forget(self, row: bytes, time_ms: float) -> None:
        """Delete the parts of a row before that of a time."""
        if parts.is_index(self._store.get(row)):
            await parts.forget(self._store, row, time_ms)
            self._divided -= not parts.is_index(self._store.get(row))

    async def save(self) -> None:
        """Store the rows that have changed."""
        busy = set()
        for part, (row, time_ms) in self._changed.items():
            self._store.put(part, stored := self._rows[part].join())
            if stored and (len(stored) > parts.WHOLE_BYTES or part != row):
                self._divided += parts.divide(self._store, row, time_ms) and part == row
                busy.add(row)
        self._changed.clear()
        for row in busy:
            await self._forget(row, self._since_ms)
        stored = TIME.pack(self.latest_ms) + (b"%d" % self._divided if self._divided else b"")
        if stored != (self._store.get(LATEST) or TIME.pack(-1)):
            self._store.put(LATEST, stored)
