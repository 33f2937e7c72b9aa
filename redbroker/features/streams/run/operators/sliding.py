"""Aggregates the records of each key and sliding window, as Kafka's `KStreamSlidingWindowAggregate` does.

Each record has a window that ends at it, and one that begins 1 ms after it if this has records:

    records          a      b
    difference = 5   ├──a─┤        [a-5, a]
                        ├──ab┤     [b-5, b]
                      ├──b─┤       [a+1, a+6]

A new window takes its earlier records from a neighbour. So a window whose aggregate is None stays, without `data`.
"""

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.run.operators.key_windows import Change, KeyWindows
from redbroker.features.streams.state.stores.key_window import KeyWindow, get_start_ms

if TYPE_CHECKING:
    from redbroker.features.streams.plan.windows import SlidingWindows
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.operators.aggregation import Aggregation


class Sliding(KeyWindows):
    """Aggregates sliding windows. Records without a value are skipped."""

    needs_value = True

    def __init__(self, task: TaskContext, aggregation: Aggregation, windows: SlidingWindows) -> None:
        size_ms = windows.difference_ms
        close_ms = windows.grace_ms
        # A record that is not late needs the windows that begin up to twice the difference before it.
        super().__init__(task, aggregation, close_ms=close_ms, keep_ms=close_ms + 2 * size_ms)
        self._size_ms = size_ms
        self._make_update = aggregation.make_overlapping_update
        if aggregation.operation in ("reduce", "aggregate"):  # a count is never None
            self._emptied = task.state.get_emptied_windows(aggregation.store)

    def add(
        self, windows: list[KeyWindow], key: Any, value: Any, time_ms: int, now_ms: int
    ) -> tuple[list[Change], bool]:
        """Add a record to the windows of its key, and create the windows that it begins or ends, in `windows`.

        Return the changes as (window, new value, old value), and whether the record was late for a window.
        """
        earliest_open_end_ms = now_ms - self._close_ms  # windows that end before this are closed
        if time_ms + self._size_ms < earliest_open_end_ms:
            return [], True
        first = bisect_left(windows, time_ms - 2 * self._size_ms, key=get_start_ms)
        last = bisect_right(windows, time_ms + 1, lo=first, key=get_start_ms)
        nearby = {window.start_ms: window for window in windows[first:last]}  # the record needs no others
        self._update = self._make_update()
        addition = Addition(
            self, nearby, key=key, value=value, time_ms=time_ms, earliest_open_end_ms=earliest_open_end_ms
        )
        if time_ms < self._size_ms:
            addition.add_early()
        else:
            addition.add()
        windows[first:last] = sorted(nearby.values(), key=get_start_ms)
        return addition.changes, addition.is_late

    def combine(self, key: Any, value: Any, window: KeyWindow | None) -> tuple[Any, bytes | None]:
        """Return the aggregate of a window plus one more value, decoded and encoded.

        None stands for an empty window.
        """
        aggregate = self._initial() if window is None or window.data is None else self._value.decode(window.data)
        aggregate = self._update(key, value, aggregate)
        return aggregate, self._value.encode(aggregate)

    def decode_aggregate(self, window: KeyWindow | None) -> Any:
        """Return the aggregate of a window, or None if there is no window."""
        return None if window is None else self._value.decode(window.data)


class Addition:
    """Adds one record to the windows of its key. It changes `windows`, which has those near the record by their start.

    changes   each changed window, with its new and old value
    is_late   whether one of the record's windows has closed already
    """

    def __init__(
        self,
        operator: Sliding,
        windows: dict[int, KeyWindow],
        key: Any,
        value: Any,
        time_ms: int,
        earliest_open_end_ms: int,
    ) -> None:
        self._operator = operator
        self._windows = windows
        self._key = key
        self._value = value
        self._time_ms = time_ms
        self._earliest_open_end_ms = earliest_open_end_ms
        self._size_ms = operator._size_ms
        self.changes: list[Change] = []
        self.is_late = False

    def add(self) -> None:
        """Add the record to all windows that contain its time, and create those that it makes necessary.

        Up to three windows are created: the one that begins 1 ms after the previous record, the one that ends at this
        record, and the one that begins 1 ms after this record. The `time_ms` of a window is that of its latest record.
        """
        windows = self._windows
        time_ms = self._time_ms
        size_ms = self._size_ms
        window_before: KeyWindow | None = None  # the last window without this record
        window_with_later: KeyWindow | None = None  # contains the records that follow it, if there are any
        previous_ms: int | None = None  # the time of the record before it
        for start_ms in sorted(windows, reverse=True):
            window = windows[start_ms]
            if start_ms > time_ms:  # the window begins after the record
                continue
            if start_ms + size_ms < time_ms:  # the window ends before the record, and so do all that are left
                if start_ms >= time_ms - 2 * size_ms:
                    window_before = window
                    previous_ms = window.time_ms
                break
            self._add_to_window(start_ms, window)
            if start_ms + size_ms > time_ms:  # the window ends after the record
                window_with_later = window_with_later or window
            elif window.time_ms < time_ms:  # it ends exactly at the record, and had only earlier ones
                previous_ms = window.time_ms
            else:
                return  # an earlier record had the same time, and has created the same windows
        # Create the window that begins just after the previous record, if this record is in it.
        if previous_ms is not None and previous_ms + 1 not in windows and previous_ms + 1 + size_ms >= time_ms:
            self._add_to_window(previous_ms + 1, base=None)
        # Create the window that ends at this record.
        if time_ms - size_ms not in windows:
            has_records = previous_ms is not None and time_ms - size_ms <= previous_ms
            self._add_to_window(time_ms - size_ms, window_before if has_records else None)
        self._create_window_after(window_with_later)

    def add_early(self) -> None:
        """Add a record from the first moments of 1970: one whose time is less than the size of a window.

        The window that ends at such a record would begin before 0, which is not allowed. The window that begins at 0
        takes its place, and collects all records up to its end. The `time_ms` of a window is that of its latest record.
        """
        windows = self._windows
        time_ms = self._time_ms
        first_window = windows.get(0)
        window_with_later = None  # contains the records that follow this one, if there are any
        for start_ms in sorted(windows):
            if 0 < start_ms <= time_ms:
                window_with_later = windows[start_ms]
                self._add_to_window(start_ms, window_with_later)
        if window_with_later is None and first_window is not None and first_window.time_ms > time_ms:
            window_with_later = first_window
        self._create_window_after(window_with_later)
        # Create the window that begins just after the previous record.
        if first_window is not None and first_window.time_ms < time_ms and first_window.time_ms + 1 not in windows:
            self._add_to_window(first_window.time_ms + 1, base=None)
        self._add_to_window(start_ms=0, base=first_window)

    def _add_to_window(self, start_ms: int, base: KeyWindow | None) -> None:
        """Set the window with this start to the aggregate of `base` plus the record.

        If it has closed, only set `is_late`.

        `base` is the window itself; or, for a new window, another one with the same earlier records, or None.
        """
        end_ms = start_ms + self._size_ms
        if end_ms < self._earliest_open_end_ms:
            self.is_late = True
            return
        old_window = self._windows.pop(start_ms, None)
        aggregate, data = self._operator.combine(self._key, self._value, base)
        window = KeyWindow(start_ms, end_ms, max(self._time_ms, old_window.time_ms if old_window else 0), data)
        self._windows[start_ms] = window
        self.changes.append((window, aggregate, self._operator.decode_aggregate(old_window)))

    def _create_window_after(self, window_with_later: KeyWindow | None) -> None:
        """Create the window that begins 1 ms after the record, if it is missing and would not be empty.

        `window_with_later` is an existing window that may have records after this one. The new window gets its
        aggregate.
        """
        start_ms = self._time_ms + 1
        if (
            start_ms not in self._windows
            and window_with_later is not None
            and window_with_later.time_ms > self._time_ms
        ):
            window = KeyWindow(start_ms, start_ms + self._size_ms, window_with_later.time_ms, window_with_later.data)
            self._windows[start_ms] = window
            if window.data is not None:
                self.changes.append((window, self._operator.decode_aggregate(window), None))
