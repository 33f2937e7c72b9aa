"""Aggregates the records of each key and session. A record can extend a session, or merge several."""

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.run.operators.key_windows import Change, KeyWindows
from redbroker.features.streams.run.operators.window_tombstones import REFUSED
from redbroker.features.streams.state.stores.key_window import KeyWindow, get_end_ms, get_start_ms

if TYPE_CHECKING:
    from redbroker.features.streams.plan.windows import SessionWindows
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.operators.aggregation import Aggregation


class Sessions(KeyWindows):
    """Aggregates sessions: the records of a key that follow each other within the gap."""

    def __init__(self, task: TaskContext, aggregation: Aggregation, windows: SessionWindows) -> None:
        close_ms = windows.gap_ms + windows.grace_ms
        super().__init__(task, aggregation, close_ms=close_ms, keep_ms=close_ms)
        self._gap_ms = windows.gap_ms
        self._merge = aggregation.merge

    def add(
        self, windows: list[KeyWindow], key: Any, value: Any, time_ms: int, now_ms: int
    ) -> tuple[list[Change], bool]:
        """Merge a record and the open sessions within its gap into one session, which replaces them in `windows`.

        Return the changes and whether the record is late. A change is (window, new value, old value); a replaced
        session has the new value None. A record is late if the merged session would be closed already. Then nothing
        changes. A record that may belong to a closed session is aggregated without it, and counted here.
        """
        encode, decode = self._value
        gap_ms = self._gap_ms
        # A closed session may still be here, and stays as it is.
        earliest_end_ms = max(time_ms - gap_ms, now_ms - self._close_ms)
        first = bisect_left(windows, earliest_end_ms, key=get_end_ms)
        last = bisect_right(windows, time_ms + gap_ms, lo=first, key=get_start_ms)
        merged_sessions = windows[first:last]
        start_ms = min([time_ms, *(old_session.start_ms for old_session in merged_sessions)])
        end_ms = max([time_ms, *(old_session.end_ms for old_session in merged_sessions)])
        if end_ms + self._close_ms < now_ms:
            return [], True
        is_beyond_grace = time_ms - gap_ms < earliest_end_ms
        # A record that does not move the start of a session is no nearer to a closed one than that session was.
        if is_beyond_grace and (not merged_sessions or time_ms < merged_sessions[0].start_ms):
            may_be_deleted = time_ms - gap_ms < now_ms - self._keep_ms
            if may_be_deleted or (first > 0 and windows[first - 1].end_ms >= time_ms - gap_ms):
                self._late.count_beside_closed_session(time_ms, now_ms)
        aggregate = self._initial()
        changes: list[Change] = []
        old_aggregate = None
        for old_session in merged_sessions:
            aggregate = self._merge(key, aggregate, decode(old_session.data))
            if start_ms == end_ms:
                old_aggregate = decode(old_session.data)  # same bounds as before: an update, not a replacement
            else:
                changes.append((old_session, None, decode(old_session.data)))
        if value is None:
            aggregate = self._tombstones.offer(key, aggregate)
            if aggregate is REFUSED:
                self._counts.add(self._name, "skipped")
                return [], False
        else:
            aggregate = self._update(key, value, aggregate)
        session = KeyWindow(start_ms, end_ms, time_ms=end_ms, data=encode(aggregate))
        windows[first:last] = [] if session.data is None else [session]
        return [*changes, (session, aggregate, old_aggregate)], False
