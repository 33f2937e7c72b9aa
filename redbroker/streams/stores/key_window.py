"""All windows of a key, as one value in Redis: sliding windows and sessions.

next, (start, end, time, aggregate), (start, end, time, aggregate)
└── no window of the key is due before
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from operator import attrgetter

NEXT = struct.Struct(">q")
WINDOW = struct.Struct(">qqq?I")
"""Start, end, time, whether its final result is out, and the size of the aggregate, which follows."""

START = attrgetter("start_ms")
END = attrgetter("end_ms")


class KeyWindow:
    """One window of a key. `data` is its encoded aggregate, and `time_ms` that of its latest record.

    packed   the window as it is in Redis, if that is known
    """

    __slots__ = ("data", "end_ms", "is_out", "packed", "start_ms", "time_ms")

    def __init__(
        self,
        start_ms: int,
        end_ms: int,
        time_ms: int,
        data: bytes | None,
        is_out: bool = False,
        packed: bytes | None = None,
    ) -> None:
        self.start_ms = start_ms
        self.end_ms = end_ms
        self.time_ms = time_ms
        self.data = data
        self.is_out = is_out
        self.packed = packed

    def pack(self) -> bytes:
        """The window as it is in Redis. It must not change any more."""
        assert self.data is not None
        head = WINDOW.pack(self.start_ms, self.end_ms, self.time_ms, self.is_out, len(self.data))
        self.packed = head + self.data
        return self.packed


def read_windows(stored: bytes | None) -> list[KeyWindow]:
    """All windows of a key, as they are in Redis, in the order of their start."""
    found: list[KeyWindow] = []
    at = NEXT.size
    while stored is not None and at < len(stored):
        start_ms, end_ms, time_ms, is_out, size = WINDOW.unpack_from(stored, at)
        first = at
        at = at + WINDOW.size + size
        found.append(KeyWindow(start_ms, end_ms, time_ms, stored[at - size : at], is_out, stored[first:at]))
    return found


def write_windows(next_ms: int, windows: Iterable[KeyWindow]) -> bytes:
    return NEXT.pack(next_ms) + b"".join([each.packed or each.pack() for each in windows])
