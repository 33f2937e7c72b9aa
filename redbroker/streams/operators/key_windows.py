"""Windows that depend on the records of a key: sliding windows and sessions.

All windows of a key are one value in Redis, because a record reads and changes several of them:

    store:visits   u1 → next, (start, end, time, aggregate), (start, end, time, aggregate)
    timers:visits  u1, scored by `next`: no window of the key is due before

The timer is moved only when it has come. So a session with thousands of records sets two or three.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_right
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from redbroker.streams.operator import Operator
from redbroker.streams.operators.late import LateRecords
from redbroker.streams.records import Records
from redbroker.streams.stores.key_window import END, NEXT, KeyWindow, read_windows, write_windows
from redbroker.streams.stores.store import Store
from redbroker.streams.stores.view import Valued, View
from redbroker.streams.values.windowed_key import WindowedKey

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.operators.aggregation import Aggregation
    from redbroker.streams.records import Row
    from redbroker.streams.values.serdes import Serde


MANY = 100
KNOWN_MAX = 10
"""So many keys with many windows stay decoded for the next batch."""
CHANGES_MAX = 1_000
"""Changes of windows before the event loop can do something else."""
KEYS_MAX = 1_000
"""Keys whose windows are closed between two commits."""

Change = tuple[KeyWindow, Any, Any]
"""A window, and its new and old value."""


class KeyWindows(Operator):
    """What sliding windows and sessions have in common.

    close_ms   how long after its end a window closes
    keep_ms    how long after its end it is deleted, because later records may need it
    """

    needs_value = False
    """Whether records without a value are skipped."""

    def __init__(self, task: TaskContext, of: Aggregation, *, close_ms: int, keep_ms: int) -> None:
        super().__init__()
        self._store = task.store(of.store)
        self._timers = task.timers(of.store)
        self._late = LateRecords(task, of)
        self._counts = task.counts
        self._batch = task.batch
        self._name = of.store
        self._key = of.key
        self._value = of.result
        self._initial = of.initial
        self._update = of.update
        self._known: dict[bytes, tuple[bytes, list[KeyWindow]]] = {}  # keys with many windows: as stored, and decoded
        self._final = of.final
        self._close_ms = close_ms
        self._keep_ms = max(keep_ms, of.retention_ms)

    @property
    def next_ms(self) -> float:
        """No window is due before this stream time."""
        return self._timers.next_ms

    def add(
        self, windows: list[KeyWindow], key: Any, value: Any, time_ms: int, now_ms: int
    ) -> tuple[list[Change], bool]:
        """Add a record to the windows of its key, which are in the order of their end.

        Returns the changed windows, with their new and old values, and whether the record was late for one.
        """
        raise NotImplementedError

    async def process(self, records: Records) -> None:
        records = self._counts.usable(self._name, records, values=self.needs_value)
        if not records.keys:
            return
        fields: list[Any] = list(map(self._key.encode, records.keys))
        await self._store.load(fields)
        windows = {field: self._windows(field) for field in dict.fromkeys(fields)}
        results: list[Row] = []
        late = []
        count = 0
        for field, key, value, time_ms, headers, now_ms in zip(
            fields, records.keys, records.values, records.times_ms, records.headers, records.now_ms, strict=True
        ):
            changed, is_late = self.add(windows[field], key, value, time_ms, now_ms)
            late.append(is_late)
            count += len(changed)
            if count > CHANGES_MAX:
                self._batch.expect(self._name, count)
                await asyncio.sleep(0)
                count = 0
            if not self._final:
                for window, new, old in changed:
                    name = WindowedKey(key, window.start_ms, window.end_ms)
                    results.append((name, new, window.time_ms, headers, now_ms, old))
        for field, some in windows.items():
            self._save(field, some)
        if any(late):
            await self._late.add(records, late)
        await self.forward(Records.of(results))

    def _windows(self, field: bytes) -> list[KeyWindow]:
        """The windows of a key, in the order of their end. The caller may change the list, and saves it."""
        stored = self._store.get(field)
        if stored is None:
            return []
        known = self._known.pop(field, None)
        if known is not None and known[0] is stored:
            return known[1]
        windows = read_windows(stored)
        if len(windows) > 1:
            windows.sort(key=END)
        return windows

    def _save(self, field: bytes, windows: list[KeyWindow]) -> None:
        """Store the windows of a key, and when the first of them is due."""
        stored = self._store.get(field)
        if not windows:
            if stored is not None:
                self._store.put(field, None)
                self._timers.put(field, None)
            return
        next_ms = self._due_ms(windows[0])
        if windows[0].is_out:  # a later window can be due earlier, for its result
            next_ms = min([next_ms, *(self._due_ms(each) for each in windows if not each.is_out)])
        if stored is None or next_ms < NEXT.unpack_from(stored)[0]:
            self._timers.put(field, next_ms)
        else:
            next_ms = NEXT.unpack_from(stored)[0]
        stored = write_windows(next_ms, windows)
        self._store.put(field, stored)
        if len(windows) > MANY:
            if len(self._known) == KNOWN_MAX:
                self._known.clear()
            self._known[field] = stored, windows

    def _due_ms(self, window: KeyWindow) -> int:
        """When something must be done with a window. Its end is not included, so it is one ms later."""
        return window.end_ms + 1 + (self._close_ms if self._final and not window.is_out else self._keep_ms)

    async def advance(self, now_ms: int) -> bool:
        """Forward the results of closed windows, in the order of their end, then key. Delete what is not needed."""
        due = await self._timers.due(now_ms, KEYS_MAX)
        more = len(due) == KEYS_MAX
        last = due[-1] if more else (math.inf, b"")  # other keys can have windows after this one
        await self._store.load([field for _, field in due])
        closed: list[tuple[int, bytes, KeyWindow]] = []
        ended_ms = now_ms - 1 - (self._close_ms if self._final else self._keep_ms)
        for _, field in due:
            kept = []
            windows = self._windows(field)
            count = bisect_right(windows, ended_ms, key=END)  # nothing is due for the others
            for window in windows[:count]:
                due_ms = self._due_ms(window)
                if self._final and not window.is_out:
                    if due_ms > now_ms or (due_ms, field) > last:
                        kept.append(window)
                        continue
                    closed.append((window.end_ms, field, window))
                    due_ms = window.end_ms + 1 + self._keep_ms
                if due_ms > now_ms:
                    kept.append(KeyWindow(window.start_ms, window.end_ms, window.time_ms, window.data, self._final))
            windows[:count] = kept
            self._store.put(field, None)
            self._save(field, windows)
        closed.sort(key=lambda each: each[:2])
        keys = [WindowedKey(self._key.decode(field), each.start_ms, each.end_ms) for _, field, each in closed]
        values = [self._value.decode(each.data) for _, _, each in closed]
        times_ms = [each.time_ms for _, _, each in closed]
        await self.forward(Records(keys, values, times_ms, [()] * len(keys), times_ms))
        return more


class KeyWindowView(View):
    """Reads windows by `WindowedKey`, for other operators of the same task: see `View`."""

    def __init__(self, store: Store, key: Serde, value: Serde) -> None:
        self._store = store
        self._encode = key.encode
        self._decode = value.decode
        self._read: dict[bytes, tuple[bytes | None, dict[tuple[int, int], KeyWindow]]] = {}
        """By key: its windows as they are stored, and by start and end."""

    async def load(self, keys: Iterable[WindowedKey[Any]]) -> None:
        """Read the values of some keys."""
        self._read.clear()
        await self._store.load([self._encode(each.key) or b"" for each in keys])

    def get(self, key: WindowedKey[Any]) -> Valued | None:
        """The value of a key; None if there is no such window."""
        field = self._encode(key.key) or b""
        stored = self._store.get(field)
        read = self._read.get(field)
        if read is None or read[0] is not stored:
            read = self._read[field] = stored, {(each.start_ms, each.end_ms): each for each in read_windows(stored)}
        found = read[1].get((key.start_ms, key.end_ms))
        return None if found is None else Valued(self._decode(found.data), found.time_ms)
