"""The earlier values of a table. What is decoded of them is shared by all operators of a task.

store:<NAME>-history   =u1 → its versions: 12:00 Rome, 12:30 deleted, 12:40 Oslo
                       latest → the largest time that the table has seen
"""

from __future__ import annotations

import math
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import TYPE_CHECKING

from redbroker.streams.stores.store import TIME, Store

if TYPE_CHECKING:
    from redbroker.streams.stream_time import StreamTime


VERSION = struct.Struct(">q?I")
"""Before each version: its time, whether the row exists then, and the size of its value."""
LATEST = b"latest"
EXISTS_AT = 8
DECODED_BYTES = 8 << 20
"""From so much memory on, only the rows of the current batch stay decoded."""
ROW_BYTES, VERSION_BYTES = 400, 80
"""What Python needs for a decoded row, and for each version, besides its bytes."""


def pack(time_ms: int, data: bytes | None) -> bytes:
    """A version, as it is in Redis."""
    return VERSION.pack(time_ms, data is not None, len(data or b"")) + (data or b"")


class Versions:
    """The versions of a row, earliest first: a field in Redis, which a batch reads and writes once.

    stored     the field
    times_ms   from when each version is valid
    """

    __slots__ = ("_packed", "stored", "times_ms")

    def __init__(self, stored: bytes | None) -> None:
        self.stored = stored
        self.times_ms: list[int] = []
        self._packed: list[bytes] = []
        at, data = 0, stored or b""
        while at < len(data):
            time_ms, _, size = VERSION.unpack_from(data, at)
            end = at + VERSION.size + size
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
        return packed[VERSION.size :] if packed[EXISTS_AT] else None

    def set(self, time_ms: int, data: bytes | None) -> bool:
        """Add a version, or replace the one of this time. Returns whether it is the latest one."""
        packed = pack(time_ms, data)
        if not self.times_ms or time_ms > self.times_ms[-1]:
            self.times_ms.append(time_ms)
            self._packed.append(packed)
            return True
        place = bisect_left(self.times_ms, time_ms)
        end = place + (self.times_ms[place] == time_ms)
        self.times_ms[place:end], self._packed[place:end] = [time_ms], [packed]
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
        self._store, self._kept_ms, self._time = store, kept_ms, time
        self.latest_ms = -1
        self._rows: dict[bytes, Versions] = {}
        self._nbytes = 0  # that they need at most
        self._changed: set[bytes] = set()

    @property
    def _since_ms(self) -> int:
        """Versions that another one has replaced before this time are deleted."""
        behind = self._time.limit_ms < math.inf
        return (min(self.latest_ms, self._time.now_ms) if behind else self.latest_ms) - self._kept_ms

    async def load(self, fields: Iterable[bytes]) -> None:
        """Read the versions of some rows. Call it before the other methods, and `save` after them."""
        fields = set(fields)
        for field in self._changed:  # by a batch that has failed
            del self._rows[field]
        self._changed.clear()
        if self._nbytes > DECODED_BYTES:
            self._rows = {field: self._rows[field] for field in self._rows.keys() & fields}
            self._nbytes = sum(versions.nbytes for versions in self._rows.values())
        await self._store.load([LATEST, *(b"=" + field for field in fields)])
        stored = self._store.get(LATEST)
        self.latest_ms = -1 if stored is None else TIME.unpack(stored)[0]

    def _of(self, field: bytes) -> Versions:
        stored, versions = self._store.get(b"=" + field), self._rows.get(field)
        if versions is None or versions.stored is not stored:
            versions = self._rows[field] = Versions(stored)
            self._nbytes += versions.nbytes
        return versions

    def at(self, field: bytes, time_ms: int) -> bytes | None:
        """The value at a time. None if the row did not exist, or if this is too long ago. The latest one is kept."""
        versions = self._of(field)
        place = bisect_right(versions.times_ms, time_ms) - 1
        if place < 0 or (time_ms < self._since_ms and place < len(versions.times_ms) - 1):
            return None
        return versions.value(place)

    def add(self, field: bytes, time_ms: int, data: bytes | None) -> bool | None:
        """Add a version. Returns whether it is the latest one, or None if it is too old."""
        if time_ms < self._since_ms:
            return None
        if time_ms > self.latest_ms:
            self.latest_ms = time_ms
            self._store.put(LATEST, TIME.pack(self.latest_ms))
        if field not in self._rows and self._store.get(b"=" + field) is None:
            self._store.put(b"=" + field, pack(time_ms, data))
            return True
        versions = self._of(field)
        is_latest = versions.set(time_ms, data)
        versions.forget(max(0, bisect_right(versions.times_ms, self._since_ms) - 1))
        self._nbytes += VERSION_BYTES + len(data or b"")
        self._changed.add(field)
        return is_latest

    def forget_deleted(self, field: bytes) -> None:
        """Forget a row if it is deleted."""
        versions = self._of(field)
        if versions.times_ms and versions.value(-1) is None:
            versions.forget(len(versions.times_ms))
            self._changed.add(field)

    def save(self) -> None:
        """Store the rows that have changed."""
        for field in self._changed:
            self._store.put(b"=" + field, self._rows[field].join())
        self._changed.clear()
