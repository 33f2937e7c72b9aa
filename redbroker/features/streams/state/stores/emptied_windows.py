"""The sliding windows whose aggregate has become None. They have no result, but show which records a key has had.

They have a hash of their own, so that queries and joins do not take them for results:

    store:visits:emptied   u1 → 0, (start, end, time, no aggregate), (start, end, time, no aggregate)
"""

from typing import TYPE_CHECKING

from redbroker.features.streams.state.stores.key_window import KeyWindow, decode_windows, encode_windows

if TYPE_CHECKING:
    from redbroker.features.streams.state.stores.store import Store


class EmptiedWindows:
    """Stores the windows of each key whose `data` is None."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def load(self, fields: list[bytes]) -> None:
        """Read the emptied windows of these keys from Redis."""
        await self._store.load(fields)

    def restore(self, field: bytes, windows: list[KeyWindow]) -> None:
        """Append the emptied windows of a loaded key to its other `windows`."""
        stored = self._store.get(field)
        if stored is None:
            return
        filled_starts = {window.start_ms for window in windows}  # if both hashes have a window, its result counts
        windows.extend(
            KeyWindow(window.start_ms, window.end_ms, window.time_ms, data=None, is_emitted=window.is_emitted)
            for window in decode_windows(stored)
            if window.start_ms not in filled_starts
        )

    def set_aside(self, field: bytes, windows: list[KeyWindow]) -> list[KeyWindow]:
        """Store the emptied ones among all `windows` of a loaded key, and return the others."""
        emptied = [
            KeyWindow(window.start_ms, window.end_ms, window.time_ms, b"", window.is_emitted)
            for window in windows
            if window.data is None
        ]
        stored = encode_windows(next_due_ms=0, windows=emptied) if emptied else None
        if stored != self._store.get(field):
            self._store.put(field, stored)
        if not emptied:
            return windows
        return [window for window in windows if window.data is not None]
