"""All windows of a key, as one value in Redis: sliding windows and sessions.

next, (start, end, time, aggregate), (start, end, time, aggregate)
└── no window of the key is due before
"""

import struct
from collections.abc import Iterable
from operator import attrgetter

NEXT_DUE = struct.Struct(">q")
WINDOW_HEADER = struct.Struct(">qqq?I")
"""Start, end, time, whether its final result is out, and the size of the aggregate, which follows."""

get_start_ms = attrgetter("start_ms")
get_end_ms = attrgetter("end_ms")


class KeyWindow:
    """One window of a key. `data` is its encoded aggregate, and `time_ms` the time of its latest record.

    is_emitted   its final result was forwarded
    packed       the window as it is in Redis, if that is known
    """

    __slots__ = ("data", "end_ms", "is_emitted", "packed", "start_ms", "time_ms")

    def __init__(
        self,
        start_ms: int,
        end_ms: int,
        time_ms: int,
        data: bytes | None,
        is_emitted: bool = False,
        packed: bytes | None = None,
    ) -> None:
        self.start_ms = start_ms
        self.end_ms = end_ms
        self.time_ms = time_ms
        self.data = data
        self.is_emitted = is_emitted
        self.packed = packed

    def pack(self) -> bytes:
        """Encode the window for Redis, cache the result in `packed`, and return it.

        The window must not be changed afterwards, because the cached bytes would be stored instead of the change.
        """
        assert self.data is not None
        header = WINDOW_HEADER.pack(self.start_ms, self.end_ms, self.time_ms, self.is_emitted, len(self.data))
        self.packed = header + self.data
        return self.packed


def decode_windows(stored: bytes | None) -> list[KeyWindow]:
    """Decode all windows of a key from their value in Redis, in the order of their start. None has no windows."""
    windows: list[KeyWindow] = []
    position = NEXT_DUE.size
    while stored is not None and position < len(stored):
        start_ms, end_ms, time_ms, is_emitted, data_size = WINDOW_HEADER.unpack_from(stored, position)
        end = position + WINDOW_HEADER.size + data_size
        data = stored[end - data_size : end]
        windows.append(KeyWindow(start_ms, end_ms, time_ms, data, is_emitted, packed=stored[position:end]))
        position = end
    return windows


def encode_windows(next_due_ms: int, windows: Iterable[KeyWindow]) -> bytes:
    """Encode all windows of a key as one value, after the time before which none of them is due."""
    return NEXT_DUE.pack(next_due_ms) + b"".join([window.packed or window.pack() for window in windows])
