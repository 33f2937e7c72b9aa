"""Windows that depend on the records of a key: sliding windows and sessions.

All windows of a key are one value in Redis, because a record reads and changes several of them:

    store:visits   u1 → next, (start, end, time, aggregate), (start, end, time, aggregate)
    timers:visits  u1, scored by `next`: no window of the key is due before

The timer is moved only when it has come. So a session with thousands of records sets two or three.
"""

import asyncio
import math
from bisect import bisect_right
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from redbroker.client.values.serdes import NO_RESULT
from redbroker.client.values.windowed_key import WindowedKey
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.run.operators.late import LateRecords
from redbroker.features.streams.state.records import Records
from redbroker.features.streams.state.stores.key_window import (
    NEXT_DUE,
    KeyWindow,
    decode_windows,
    encode_windows,
    get_end_ms,
)
from redbroker.features.streams.state.stores.store import Store
from redbroker.features.streams.state.stores.view import TimedValue, View

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.operators.aggregation import Aggregation
    from redbroker.features.streams.state.records import Row
    from redbroker.features.streams.state.stores.emptied_windows import EmptiedWindows


MANY_WINDOWS = 100
DECODED_KEYS_MAX = 10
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
    """Whether records without a value are skipped even if the function declares that it takes None."""

    def __init__(self, task: TaskContext, aggregation: Aggregation, *, close_ms: int, keep_ms: int) -> None:
        super().__init__()
        self._store = task.state.get_store(aggregation.store)
        self._emptied: EmptiedWindows | None = None  # only if windows whose aggregate is None are kept
        self._timers = task.state.get_timers(aggregation.store)
        self._late = LateRecords(task, aggregation)
        self._counts = task.counts
        self._batch = task.batch
        self._name = aggregation.store
        self._key = aggregation.key
        self._value = aggregation.result
        self._initial = aggregation.initial
        self._update = aggregation.update
        self._tombstones = aggregation.tombstones
        self._decoded: dict[bytes, tuple[bytes, list[KeyWindow]]] = {}  # keys with many windows: stored, and decoded
        self._is_final = aggregation.is_final
        self._close_ms = close_ms
        self._keep_ms = max(keep_ms, aggregation.retention_ms)

    @property
    def next_due_ms(self) -> float:
        """The stream time before which no window is due."""
        return self._timers.next_due_ms

    def add(
        self, windows: list[KeyWindow], key: Any, value: Any, time_ms: int, now_ms: int
    ) -> tuple[list[Change], bool]:
        """Add a record to the windows of its key, which are in the order of their end.

        Returns the changed windows, with their new and old values, and whether the record was late for one.
        """
        raise NotImplementedError

    async def process(self, records: Records) -> None:
        """Add each record to the windows of its key, store these, and report late records.

        Unless only final results are wanted, each change of a window is forwarded.
        """
        if self.needs_value:
            records = self._counts.skip_incomplete(self._name, records, needs_value=True)
        else:
            records = self._tombstones.skip_incomplete(records, self._counts)
        if not records.keys:
            return
        fields: list[Any] = list(map(self._key.encode, records.keys))
        await self._load(fields)
        windows_by_field = {field: self._get_windows(field) for field in dict.fromkeys(fields)}
        results: list[Row] = []
        are_late = []
        change_count = 0
        floor_ms = self.floor_ms
        for field, key, value, time_ms, headers, now_ms in zip(
            fields, records.keys, records.values, records.times_ms, records.headers, records.now_ms, strict=True
        ):
            closing_ms = now_ms if now_ms > floor_ms else floor_ms  # `max`, without a call
            changes, is_late = self.add(windows_by_field[field], key, value, time_ms, closing_ms)
            are_late.append(is_late)
            change_count += len(changes)
            if change_count > CHANGES_MAX:
                self._batch.expect_results(self._name, change_count)
                await asyncio.sleep(0)
                change_count = 0
            if not self._is_final:
                for window, new, old in changes:
                    windowed_key = WindowedKey(key, window.start_ms, window.end_ms)
                    results.append((windowed_key, new, window.time_ms, headers, now_ms, old))
        for field, key_windows in windows_by_field.items():
            self._save_windows(field, key_windows)
        if any(are_late):
            await self._late.report(records, are_late)
        await self.forward(Records.from_rows(results))

    async def _load(self, fields: list[bytes]) -> None:
        """Read the windows of these keys from Redis."""
        await self._store.load(fields)
        if self._emptied is not None:
            await self._emptied.load(fields)

    def _get_windows(self, field: bytes) -> list[KeyWindow]:
        """Return the windows of a key that is loaded from Redis, in the order of their end.

        For a key with many windows, `_save_windows` caches the decoded list, which is valid while the store has the
        same bytes. The list is taken out of that cache, so the caller may change it, and then passes it to
        `_save_windows`.
        """
        stored = self._store.get(field)
        if stored is None:
            return []
        if field in self._decoded:
            cached_bytes, cached_windows = self._decoded.pop(field)
            if cached_bytes is stored:
                return cached_windows
        windows = decode_windows(stored)
        if self._emptied is not None:
            self._emptied.restore(field, windows)
        if len(windows) > 1:
            windows.sort(key=get_end_ms)
        return windows

    def _save_windows(self, field: bytes, windows: list[KeyWindow]) -> None:
        """Store the windows of a key, or delete the key and its timer if it has none.

        The stored value begins with the time of the key's timer. The timer is set if the key is new, or if a window is
        due before that time. It is never postponed here, which saves a write for most records. The windows of a key
        that has many are also cached, so that the next batch need not decode them.
        """
        stored = self._store.get(field)
        filled_windows = windows if self._emptied is None else self._emptied.set_aside(field, windows)
        if not windows:
            if stored is not None:
                self._store.put(field, None)
                self._timers.put(field, None)
            return
        next_due_ms = self._compute_due_time(windows[0])
        if windows[0].is_emitted:  # it only waits for deletion, and the result of a later window can be due before that
            next_due_ms = min(
                [next_due_ms, *(self._compute_due_time(window) for window in windows if not window.is_emitted)]
            )
        if stored is None or next_due_ms < NEXT_DUE.unpack_from(stored)[0]:
            self._timers.put(field, next_due_ms)
        else:
            next_due_ms = NEXT_DUE.unpack_from(stored)[0]
        stored = encode_windows(next_due_ms, filled_windows)
        self._store.put(field, stored)
        if len(windows) > MANY_WINDOWS:
            if len(self._decoded) == DECODED_KEYS_MAX:
                self._decoded.clear()
            self._decoded[field] = stored, windows

    def _compute_due_time(self, window: KeyWindow) -> int:
        """Return the stream time at which a window's final result is due, or else at which it can be deleted."""
        awaits_result = self._is_final and not window.is_emitted
        wait_ms = self._close_ms if awaits_result else self._keep_ms
        return window.end_ms + 1 + wait_ms  # + 1, because the end is inclusive

    async def advance(self, now_ms: int) -> bool:
        """Forward the final results of closed windows, in the order of their end, then key. Delete outdated windows.

        Return True if more keys may be due.
        """
        due_timers = await self._timers.pop_due(now_ms, KEYS_MAX)
        has_more = len(due_timers) == KEYS_MAX
        # If more timers are due, results that are due after the last popped timer wait for the next call. Otherwise
        # they could come before earlier results of other keys.
        last_timer = due_timers[-1] if has_more else (math.inf, b"")
        await self._load([field for _, field in due_timers])
        closed: list[tuple[bytes, KeyWindow]] = []
        for _, field in due_timers:
            closed += self._close_windows(field, now_ms, last_timer)
        closed.sort(key=lambda pair: (pair[1].end_ms, pair[0]))
        keys = [WindowedKey(self._key.decode(field), window.start_ms, window.end_ms) for field, window in closed]
        values = [self._value.decode(window.data) for _, window in closed]
        times_ms = [window.time_ms for _, window in closed]
        await self.forward(Records(keys, values, times_ms, headers=[()] * len(keys), now_ms=times_ms))
        return has_more

    def _close_windows(
        self, field: bytes, now_ms: int, last_timer: tuple[float, bytes]
    ) -> list[tuple[bytes, KeyWindow]]:
        """Delete the outdated windows of a key whose timer has come, and set its next timer.

        Return (field, window) for each window whose final result is due. A result that is due after `last_timer` waits
        for the next call of `advance`, so that results stay in order. `last_timer` is the (time, field) of the last
        timer that `advance` has popped, or infinite if no others are due.
        """
        windows = self._get_windows(field)
        last_due_end_ms = now_ms - 1 - (self._close_ms if self._is_final else self._keep_ms)
        due_count = bisect_right(windows, last_due_end_ms, key=get_end_ms)  # nothing is due for the others
        closed = []
        kept = []
        for window in windows[:due_count]:
            due_ms = self._compute_due_time(window)
            if self._is_final and not window.is_emitted:
                if due_ms > now_ms or (due_ms, field) > last_timer:
                    kept.append(window)
                    continue
                if window.data is not None:
                    closed.append((field, window))
                due_ms = window.end_ms + 1 + self._keep_ms  # from now on, it only waits for its deletion
            if due_ms > now_ms:
                kept_window = KeyWindow(
                    window.start_ms, window.end_ms, window.time_ms, window.data, is_emitted=self._is_final
                )
                kept.append(kept_window)
        windows[:due_count] = kept
        self._store.put(field, None)  # then the key counts as new, and gets a new timer
        self._save_windows(field, windows)
        return closed


class KeyWindowView(View):
    """Reads sliding windows and sessions by `WindowedKey`, for other operators of the same task."""

    def __init__(self, store: Store, key: Serde, value: Serde) -> None:
        self._store = store
        self._encode = key.encode
        self._decode = value.decode
        self._decoded: dict[bytes, tuple[bytes | None, dict[tuple[int, int], KeyWindow]]] = {}
        """A cache by encoded key: the stored bytes of its windows, and the decoded windows by (start, end)."""

    async def load(self, keys: Iterable[WindowedKey[Any]]) -> None:
        """Read all windows of these keys from Redis."""
        self._decoded.clear()
        await self._store.load([self._encode(windowed_key.key) or b"" for windowed_key in keys])

    def get(self, key: WindowedKey[Any]) -> TimedValue | None:
        """Return the value and time of a loaded key's window; None if there is no such window."""
        field = self._encode(key.key) or b""
        stored = self._store.get(field)
        # The cache has (stored bytes, decoded windows). An entry is valid while the store has the same bytes.
        if field not in self._decoded or self._decoded[field][0] is not stored:
            decoded_windows = {(window.start_ms, window.end_ms): window for window in decode_windows(stored)}
            self._decoded[field] = stored, decoded_windows
        _, windows_by_bounds = self._decoded[field]
        window = windows_by_bounds.get((key.start_ms, key.end_ms))
        if window is None or window.data == NO_RESULT:
            return None
        return TimedValue(self._decode(window.data), window.time_ms)
