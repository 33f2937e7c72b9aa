"""Aggregates the records of each key and session. A record can extend a session, or merge several."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, Any

from redbroker.streams.operators.key_windows import Change, KeyWindows
from redbroker.streams.stores.key_window import END, START, KeyWindow

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.operators.aggregation import Aggregation
    from redbroker.streams.windows import SessionWindows


class Sessions(KeyWindows):
    """Windows of all records of a key without a longer pause than the gap."""

    def __init__(self, task: TaskContext, of: Aggregation, windows: SessionWindows) -> None:
        close_ms = windows.gap_ms + windows.grace_ms
        super().__init__(task, of, close_ms=close_ms, keep_ms=close_ms)
        self._gap_ms = windows.gap_ms
        self._merge = of.merge
        self.delay_ms = close_ms + 1 if of.final else 0

    def add(
        self, windows: list[KeyWindow], key: Any, value: Any, time_ms: int, now_ms: int
    ) -> tuple[list[Change], bool]:
        encode, decode = self._value
        gap_ms = self._gap_ms
        first_ms = max(time_ms - gap_ms, now_ms - self._close_ms)  # a closed session may still be here, and stays
        first = bisect_left(windows, first_ms, key=END)
        last = bisect_right(windows, time_ms + gap_ms, first, key=START)
        found = windows[first:last]
        start_ms = min([time_ms, *(each.start_ms for each in found)])
        end_ms = max([time_ms, *(each.end_ms for each in found)])
        if end_ms + self._close_ms < now_ms:
            return [], True
        aggregate = self._initial()
        changed: list[Change] = []
        before = None
        for each in found:
            aggregate = self._merge(key, aggregate, decode(each.data))
            if start_ms == end_ms:
                before = decode(each.data)  # the same session continues
            else:
                changed.append((each, None, decode(each.data)))
        aggregate = self._update(key, value, aggregate)
        session = KeyWindow(start_ms, end_ms, end_ms, encode(aggregate))
        windows[first:last] = [] if session.data is None else [session]
        return [*changed, (session, aggregate, before)], False
