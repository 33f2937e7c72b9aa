"""The state of time windows: a hash in Redis for each window, and a sorted set of the windows by their end.

    store:spend:1000   u1 → 5   u2 → 17          timers:spend   1000 → 1070   1060 → 1130
    store:spend:1060   u1 → 2

So a window is deleted with one command, and has one timer for all its keys. A window that opens and closes within one
batch is never in Redis.
"""

import math
from collections.abc import Callable, Iterable
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.state.stores.store import TIME, Store
from redbroker.features.streams.state.stores.view import TimedValue, View

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.client.values.windowed_key import WindowedKey
    from redbroker.features.streams.state.stores.timers import Timers
    from redbroker.features.streams.storage.stored_task import Changes, StateReads


WINDOWS_MAX = 1_000
"""Windows that stay in memory, besides those in use."""
SORTED_MAX = 100_000
"""Keys of a window up to which its results are in the order of the keys, whatever process has collected them."""

Entry = tuple[bytes, bytes]


class Window(Store):
    """The values of one window by key. When it has closed, `take` removes them in parts."""

    __slots__ = ("_remaining_keys", "is_stored", "key")

    def __init__(self, reads: StateReads, key: bytes, *, is_new: bool) -> None:
        super().__init__(reads, key, is_new=is_new)
        self.key = key
        self.is_stored = not is_new
        self._remaining_keys: list[bytes] | None = None  # the next keys of `take`, last one first

    async def take(self, max_count: int) -> list[Entry]:
        """Remove and return up to `max_count` keys and values, in the order of the keys. Fewer means that none is left.

        To sort the keys, the first call reads the whole hash, unless it is in memory already. A hash with more than
        `SORTED_MAX` keys is read in random chunks instead, and only each chunk is sorted.
        """
        if self._remaining_keys is None:
            if not self._is_complete and await self._reads.call(self._key, "HLEN", self._key) <= SORTED_MAX:
                reply = await self._reads.call(self._key, "HGETALL", self._key)
                self._cache_reply(reply)
                self._is_complete = True
            existing_keys = [key for key, value in self.values.items() if value is not None]
            self._remaining_keys = sorted(existing_keys, reverse=True)
        taken: list[Entry] = []
        while len(taken) < max_count and (self._remaining_keys or await self._read_more(max_count)):
            key = self._remaining_keys.pop()
            value = self.values[key]
            assert value is not None
            taken.append((key, value))
            self.put(key, None)
        return taken

    async def _read_more(self, count: int) -> bool:
        """Read about `count` values that only Redis has, as the next ones for `take`.

        Return False if there are none.
        """
        if self._is_complete:
            return False
        # Redis may still have those that were taken: their deletion is not stored yet.
        count += len(self._sent) + len(self._changed) + len(self._undo)
        reply = await self._reads.call(self._key, "HRANDFIELD", self._key, count, "WITHVALUES")
        self._is_complete = len(reply) < 2 * count  # two items per entry; fewer than requested means all
        self._remaining_keys = sorted(self._cache_reply(reply), reverse=True)
        return bool(self._remaining_keys)

    def _cache_reply(self, reply: list[bytes]) -> list[bytes]:
        """Keep the keys and values of a Redis reply in memory, unless a key is there already. Return the new keys."""
        new_entries = [
            (key, value) for key, value in zip(reply[::2], reply[1::2], strict=True) if key not in self.values
        ]
        self.values.update(new_entries)
        return [key for key, _ in new_entries]

    def roll_back(self) -> None:
        """Undo the changes of a failed batch, and let `take` begin again."""
        super().roll_back()
        self._remaining_keys = None

    def save(self, changes: Changes) -> None:
        """Add the accepted changes to a commit. If values are dropped from memory meanwhile, `take` begins again."""
        self.is_stored |= bool(self._changed)
        old_cache = self.values
        super().save(changes)
        if self.values is not old_cache:  # it has forgotten some
            self._remaining_keys = None


class WindowStore:
    """All time windows of one operator, by their start. It is a `State`.

    get_redis_key   returns the Redis key of a window by its start
    now_ms          the stream time when this process took the task
    """

    def __init__(self, reads: StateReads, get_redis_key: Callable[[int], bytes], timers: Timers, now_ms: int) -> None:
        self._reads = reads
        self._get_redis_key = get_redis_key
        self._timers = timers
        self._takeover_ms = now_ms
        # Redis has no window with a later start. Infinite means that this is not known yet.
        self._newest_stored_ms: float = -1 if timers.next_due_ms == math.inf else math.inf
        self._windows: dict[int, Window] = {}
        self._used: set[int] = set()  # the starts of the windows that the current batch has used
        self._changed: set[int] = set()  # the starts of those that accepted batches have used since the last commit
        self._sent: list[Window] = []
        self._dropped: dict[int, Window] = {}  # dropped by the current batch, which may still be rolled back
        self._deleted: dict[int, Window] = {}  # dropped by accepted batches: the next commit deletes them
        self._unlinked: set[int] = set()  # deleted by the last commit, until Redis has confirmed it

    async def load(self, start_ms: int, keys: Iterable[bytes]) -> Window:
        """Read the values of some keys in a window, and return the window.

        If the window may be new, call this before `get_window`. The first call finds out the latest start that a window
        in Redis can have. Later windows are then known to be empty, and need no request.
        """
        if self._newest_stored_ms == math.inf:  # not known yet
            # The stream time at the takeover is not enough: the application's functions can give records later times.
            latest_starts = map(int, await self._timers.load_latest_member())
            self._newest_stored_ms = max([self._takeover_ms, *latest_starts])
        window = self.get_window(start_ms)
        await window.load(keys)
        return window

    def get_window(self, start_ms: int) -> Window:
        """Return the window with this start, and note that the batch uses it. If it is not in memory, it is created."""
        window = self._windows.get(start_ms)
        if window is None:
            # A deletion has three stages: in this batch, in the next commit, and in a commit that is being sent.
            is_deleted = start_ms in self._dropped or start_ms in self._deleted or start_ms in self._unlinked
            is_new = is_deleted or start_ms > self._newest_stored_ms
            window = Window(self._reads, self._get_redis_key(start_ms), is_new=is_new)
            self._windows[start_ms] = window
        self._used.add(start_ms)
        return window

    def set_due_time(self, start_ms: int, due_ms: int) -> None:
        """Set the stream time at which `pop_due_start` returns a window. Call it whenever the window changes."""
        self._timers.put(b"%d" % start_ms, due_ms)

    def postpone_to(self, compute_due_ms: Callable[[int], int]) -> None:
        """Let no window be due before the time that this function returns for its start."""
        self._timers.postpone_to(lambda member: compute_due_ms(int(member)))

    @property
    def next_due_ms(self) -> float:
        """The stream time before which no window is due."""
        return self._timers.next_due_ms

    async def pop_due_start(self, now_ms: int) -> int | None:
        """Remove the timer of the first window that is due at `now_ms`, and return its start; None if none is due.

        The caller must drop the window, or set another due time.
        """
        if self._timers.next_due_ms > now_ms:
            return None
        due_timers = await self._timers.pop_due(now_ms, max_count=1)
        if not due_timers:
            return None
        [(_, member)] = due_timers
        return int(member)

    def drop(self, start_ms: int) -> None:
        """Delete a window. A late record can begin it again."""
        window = self.get_window(start_ms)
        del self._windows[start_ms]
        self._dropped.setdefault(start_ms, window)

    # --- batches and commits: see `State` ------------------------------------------------------------------------

    def accept(self) -> None:
        """Keep what a successful batch has changed and dropped for the next commit."""
        used = self._used & self._windows.keys()
        for start_ms in used:
            self._windows[start_ms].accept()
        self._changed = (self._changed | used) & self._windows.keys()
        self._deleted = self._dropped | self._deleted
        self._used = set()
        self._dropped = {}

    def roll_back(self) -> None:
        """Bring back the windows that a failed batch has dropped, and undo its changes of values."""
        self._windows |= self._dropped
        for start_ms in self._used:
            self._windows[start_ms].roll_back()
        self._used = set()
        self._dropped = {}

    def save(self, changes: Changes) -> None:
        """Add the deleted and changed windows to a commit. If the cache is too large, keep only the changed ones."""
        for window in self._deleted.values():
            if window.is_stored:
                changes.add("UNLINK", window.key, ())
        self._sent = [self._windows[start_ms] for start_ms in self._changed]
        for window in self._sent:
            window.save(changes)
        is_cache_full = self._reads.has_too_many([window.values for window in self._windows.values()])
        if is_cache_full or len(self._windows) > WINDOWS_MAX:
            # The windows that leave memory may be in Redis, so `get_window` must not take them for new ones.
            self._newest_stored_ms = max(self._newest_stored_ms, *self._windows)
            self._windows = {start_ms: self._windows[start_ms] for start_ms in self._changed}
        self._changed = set()
        self._unlinked = set(self._deleted)
        self._deleted = {}

    def saved(self) -> None:
        """Note that Redis has stored the last commit, with its deletions of windows."""
        self._unlinked = set()
        for window in self._sent:
            window.saved()


class WindowView(View):
    """Reads time windows by `WindowedKey`, for other operators of the same task."""

    def __init__(self, store: WindowStore, key: Serde, value: Serde) -> None:
        self._store = store
        self._encode = key.encode
        self._decode = value.decode

    async def load(self, keys: Iterable[WindowedKey[Any]]) -> None:
        """Read the values of these windowed keys from Redis, window by window."""
        get_start = itemgetter(1)
        for start_ms, window_keys in groupby(sorted(keys, key=get_start), key=get_start):
            fields = [self._encode(key) or b"" for key, _, _ in window_keys]
            await self._store.load(start_ms, fields)

    def get(self, key: WindowedKey[Any]) -> TimedValue | None:
        """Return the value and time of a loaded key; None if its window does not have it."""
        window = self._store.get_window(key.start_ms)
        stored = window.get(self._encode(key.key) or b"")
        if stored is None:
            return None
        [time_ms] = TIME.unpack_from(stored)
        return TimedValue(self._decode(stored[TIME.size :]), time_ms)
