"""The state of time windows: a hash in Redis for each window, and a sorted set of the windows by their end.

    store:spend:1000   u1 → 5   u2 → 17          timers:spend   1000 → 1070   1060 → 1130
    store:spend:1060   u1 → 2

So a window is deleted with one command, and has one timer for all its keys. A window that opens and closes within one
batch is never in Redis.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from redbroker.streams.stores.store import TIME, Store
from redbroker.streams.stores.view import Valued, View

if TYPE_CHECKING:
    from redbroker.engine.streams.stored_task import Changes, StateReads
    from redbroker.streams.stores.timers import Timers
    from redbroker.streams.values.serdes import Serde
    from redbroker.streams.values.windowed_key import WindowedKey


WINDOWS_MAX = 1_000
"""Windows that stay in memory, besides those in use."""
SORTED_MAX = 100_000
"""Keys of a window up to which its results are in the order of the keys, whatever process has collected them."""

Entry = tuple[bytes, bytes]


class Window(Store):
    """The values of one window by key. When it has closed, `take` removes them in parts."""

    __slots__ = ("_left", "is_stored", "key")

    def __init__(self, storage: StateReads, key: bytes, *, is_new: bool) -> None:
        super().__init__(storage, key, is_new=is_new)
        self.key = key
        self.is_stored = not is_new
        self._left: list[bytes] | None = None  # the next keys of `take`, last one first

    async def take(self, most: int) -> list[Entry]:
        """Remove and return the next values, at most `most`, in the order of their keys. Fewer: these are the last.

        If another process has collected more than `SORTED_MAX` keys, only those of each call are sorted.
        """
        if self._left is None:
            if not self._complete and await self._storage.call(self._key, "HLEN", self._key) <= SORTED_MAX:
                words = await self._storage.call(self._key, "HGETALL", self._key)
                self._add(words)
                self._complete = True
            self._left = sorted((key for key, value in self.values.items() if value is not None), reverse=True)
        taken: list[Entry] = []
        while len(taken) < most and (self._left or await self._read_more(most)):
            key = self._left.pop()
            value = self.values[key]
            assert value is not None
            taken.append((key, value))
            self.put(key, None)
        return taken

    async def _read_more(self, most: int) -> bool:
        """Read some values that only Redis has. False if there are none.

        Redis may still have those that the last commit deletes.
        """
        if self._complete:
            return False
        most += len(self._sent) + len(self._changed) + len(self._undo)
        words = await self._storage.call(self._key, "HRANDFIELD", self._key, most, "WITHVALUES")
        self._complete = len(words) < 2 * most
        self._left = sorted(self._add(words), reverse=True)
        return bool(self._left)

    def _add(self, words: list[bytes]) -> list[bytes]:
        """Add keys and values from Redis. Returns the keys that were not known."""
        new = [(key, value) for key, value in zip(words[::2], words[1::2], strict=True) if key not in self.values]
        self.values.update(new)
        return [key for key, _ in new]

    def roll_back(self) -> None:
        super().roll_back()
        self._left = None

    def save(self, changes: Changes) -> None:
        self.is_stored |= bool(self._changed)
        before = self.values
        super().save(changes)
        if self.values is not before:  # it has forgotten some
            self._left = None


class WindowStore:
    """All windows of one operator, by their start. See `State`.

    key_of   returns the Redis key of a window
    now_ms   the stream time when this process took the task
    """

    def __init__(self, storage: StateReads, key_of: Callable[[int], bytes], timers: Timers, now_ms: int) -> None:
        self._storage = storage
        self._key_of = key_of
        self._timers = timers
        self._now_ms = now_ms
        self._newest: float = -1 if timers.next_ms == math.inf else math.inf  # Redis has no later windows
        self._windows: dict[int, Window] = {}
        self._used: set[int] = set()
        self._changed: set[int] = set()
        self._sent: list[Window] = []
        self._dropped: dict[int, Window] = {}  # by the batch
        self._deleted: dict[int, Window] = {}  # by the next commit
        self._unlinked: set[int] = set()  # by the last commit, until Redis has it

    async def load(self, start_ms: int, keys: Iterable[bytes]) -> Window:
        """Read values of a window. Call it before `window` if it may be new: then it needs no request."""
        if self._newest == math.inf:  # functions can set times after the stream time
            self._newest = max([self._now_ms, *map(int, await self._timers.latest())])
        window = self.window(start_ms)
        await window.load(keys)
        return window

    def window(self, start_ms: int) -> Window:
        """The window with this start."""
        window = self._windows.get(start_ms)
        if window is None:
            is_deleted = start_ms in self._dropped or start_ms in self._deleted or start_ms in self._unlinked
            window = Window(self._storage, self._key_of(start_ms), is_new=is_deleted or start_ms > self._newest)
            self._windows[start_ms] = window
        self._used.add(start_ms)
        return window

    def set_end(self, start_ms: int, due_ms: int) -> None:
        """Set the stream time at which `ended` returns a window. Call it whenever the window changes."""
        self._timers.put(b"%d" % start_ms, due_ms)

    @property
    def next_ms(self) -> float:
        """No window is due before this time."""
        return self._timers.next_ms

    async def ended(self, now_ms: int) -> int | None:
        """The start of the first window that is due, if there is one. The caller drops it, or sets another end."""
        if self._timers.next_ms > now_ms:
            return None
        due = await self._timers.due(now_ms, 1)
        return int(due[0][1]) if due else None

    def drop(self, start_ms: int) -> None:
        """Delete a window. A late record can begin it again."""
        window = self.window(start_ms)
        del self._windows[start_ms]
        self._dropped.setdefault(start_ms, window)

    # --- batches and commits: see `State` ------------------------------------------------------------------------

    def accept(self) -> None:
        used = self._used & self._windows.keys()
        for start_ms in used:
            self._windows[start_ms].accept()
        self._changed = (self._changed | used) & self._windows.keys()
        self._deleted = self._dropped | self._deleted
        self._used = set()
        self._dropped = {}

    def roll_back(self) -> None:
        self._windows |= self._dropped
        for start_ms in self._used:
            self._windows[start_ms].roll_back()
        self._used = set()
        self._dropped = {}

    def save(self, changes: Changes) -> None:
        for window in self._deleted.values():
            if window.is_stored:
                changes.add("UNLINK", window.key, ())
        self._sent = [self._windows[start_ms] for start_ms in self._changed]
        for window in self._sent:
            window.save(changes)
        too_many = self._storage.has_too_many([each.values for each in self._windows.values()])
        if too_many or len(self._windows) > WINDOWS_MAX:
            self._newest = max(self._newest, *self._windows)
            self._windows = {start_ms: self._windows[start_ms] for start_ms in self._changed}
        self._changed = set()
        self._unlinked = set(self._deleted)
        self._deleted = {}

    def saved(self) -> None:
        self._unlinked = set()
        for window in self._sent:
            window.saved()


class WindowView(View):
    """Reads windows by `WindowedKey`, for other operators of the same task: see `View`."""

    def __init__(self, store: WindowStore, key: Serde, value: Serde) -> None:
        self._store = store
        self._encode = key.encode
        self._decode = value.decode

    async def load(self, keys: Iterable[WindowedKey[Any]]) -> None:
        """Read the values of some keys."""
        for start_ms, each in groupby(sorted(keys, key=itemgetter(1)), key=itemgetter(1)):
            await self._store.load(start_ms, [self._encode(key) or b"" for key, _, _ in each])

    def get(self, key: WindowedKey[Any]) -> Valued | None:
        """The value of a key; None if the window does not have it."""
        stored = self._store.window(key.start_ms).get(self._encode(key.key) or b"")
        return None if stored is None else Valued(self._decode(stored[TIME.size :]), *TIME.unpack_from(stored))
