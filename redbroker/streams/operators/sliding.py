"""Aggregates the records of each key and sliding window, as Kafka's `KStreamSlidingWindowAggregate` does.

Each record has a window that ends at it, and one that begins 1 ms after it if this has records:

    records          a      b
    difference = 5   ├──a─┤        [a-5, a]
                        ├──ab┤     [b-5, b]
                      ├──b─┤       [a+1, a+6]
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, Any

from redbroker.streams.operators.key_windows import Change, KeyWindows
from redbroker.streams.stores.key_window import START, KeyWindow

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.operators.aggregation import Aggregation
    from redbroker.streams.windows import SlidingWindows


class Sliding(KeyWindows):
    """Records without a value are skipped."""

    needs_value = True

    def __init__(self, task: TaskContext, of: Aggregation, windows: SlidingWindows) -> None:
        size_ms = windows.difference_ms
        close_ms = windows.grace_ms
        # A record that is not late needs the windows that begin up to twice the difference before it.
        super().__init__(task, of, close_ms=close_ms, keep_ms=close_ms + 2 * size_ms)
        self._size_ms = size_ms
        self.delay_ms = windows.open_ms + 1 if of.final else 0

    def add(
        self, windows: list[KeyWindow], key: Any, value: Any, time_ms: int, now_ms: int
    ) -> tuple[list[Change], bool]:
        open_ms = now_ms - self._close_ms  # windows that end before this are closed
        if time_ms + self._size_ms < open_ms:
            return [], True
        first = bisect_left(windows, time_ms - 2 * self._size_ms, key=START)
        last = bisect_right(windows, time_ms + 1, first, key=START)
        known = {each.start_ms: each for each in windows[first:last]}  # the record needs no others
        addition = Addition(self, known, key, value, time_ms, open_ms)
        if time_ms < self._size_ms:
            addition.add_early()
        else:
            addition.add()
        windows[first:last] = sorted(known.values(), key=START)
        return addition.changes, addition.is_late

    def combine(self, key: Any, value: Any, before: KeyWindow | None) -> tuple[Any, bytes | None]:
        """The aggregate of a window and one more record, also encoded. `before`: None for an empty window."""
        aggregate = self._initial() if before is None else self._value.decode(before.data)
        aggregate = self._update(key, value, aggregate)
        return aggregate, self._value.encode(aggregate)

    def read(self, window: KeyWindow | None) -> Any:
        """The aggregate of a window."""
        return None if window is None else self._value.decode(window.data)


class Addition:
    """Adds one record to the windows of its key. `known` has them by their start."""

    def __init__(
        self, operator: Sliding, known: dict[int, KeyWindow], key: Any, value: Any, time_ms: int, open_ms: int
    ) -> None:
        self._operator = operator
        self._known = known
        self._key = key
        self._value = value
        self._time_ms = time_ms
        self._open_ms = open_ms
        self._size_ms = operator._size_ms
        self.changes: list[Change] = []
        self.is_late = False

    def add(self) -> None:
        known = self._known
        time_ms = self._time_ms
        size_ms = self._size_ms
        before: KeyWindow | None = None  # the last window without this record
        after: KeyWindow | None = None  # contains the records that follow it, if there are any
        previous_ms: int | None = None  # the record before it
        for start_ms in sorted(known, reverse=True):
            window = known[start_ms]
            if start_ms > time_ms:
                continue
            if start_ms + size_ms < time_ms:
                if start_ms >= time_ms - 2 * size_ms:
                    before = window
                    previous_ms = window.time_ms
                break
            self._change(start_ms, window)
            if start_ms + size_ms > time_ms:
                after = after or window
            elif window.time_ms < time_ms:
                previous_ms = window.time_ms
            else:
                return  # there was a record with this time
        if previous_ms is not None and previous_ms + 1 not in known and previous_ms + 1 + size_ms >= time_ms:
            self._change(previous_ms + 1, None)
        if time_ms - size_ms not in known:
            has_records = previous_ms is not None and time_ms - size_ms <= previous_ms
            self._change(time_ms - size_ms, before if has_records else None)
        self._begin_after(after)

    def add_early(self) -> None:
        """Windows cannot begin before 0. So the one that begins there has all records up to its end."""
        known = self._known
        time_ms = self._time_ms
        first = known.get(0)
        after = None
        for start_ms in sorted(known):
            if 0 < start_ms <= time_ms:
                after = known[start_ms]
                self._change(start_ms, after)
        if after is None and first is not None and first.time_ms > time_ms:
            after = first
        self._begin_after(after)
        if first is not None and first.time_ms < time_ms and first.time_ms + 1 not in known:
            self._change(first.time_ms + 1, None)
        self._change(0, first)

    def _change(self, start_ms: int, before: KeyWindow | None) -> None:
        """Add the record to the window with this start. It is new if `before` is another one, or None."""
        end_ms = start_ms + self._size_ms
        if end_ms < self._open_ms:
            self.is_late = True
            return
        old = self._known.pop(start_ms, None)
        aggregate, data = self._operator.combine(self._key, self._value, before)
        window = KeyWindow(start_ms, end_ms, max(self._time_ms, old.time_ms if old else 0), data)
        if data is not None:
            self._known[start_ms] = window
        self.changes.append((window, aggregate, self._operator.read(old)))

    def _begin_after(self, after: KeyWindow | None) -> None:
        """Begin the window after the record, with the later records, if there are any."""
        start_ms = self._time_ms + 1
        if start_ms not in self._known and after is not None and after.time_ms > self._time_ms:
            window = KeyWindow(start_ms, start_ms + self._size_ms, after.time_ms, after.data)
            self._known[start_ms] = window
            self.changes.append((window, self._operator.read(window), None))
