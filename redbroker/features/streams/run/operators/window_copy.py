"""Stores the copy of a windowed table. Its windows are deleted without tombstones, so the copy deletes its own."""

import math
from typing import TYPE_CHECKING

from redbroker.features.streams.run.operators.expiry import ROWS_MAX
from redbroker.features.streams.run.operators.table_source import TableSource

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.state.records import Records


class WindowCopy(TableSource):
    """Stores the latest value of each windowed key, and deletes it `kept_ms` after the end of its window.

    Both the task's time and that of a change must have come so far. Other topics can move the task's time on while the
    window is still open in the table, and its next change then needs the previous value.
    """

    def __init__(self, task: TaskContext, store: str, key: Serde, value: Serde, with_old: bool, kept_ms: int) -> None:
        super().__init__(task, store, key, value, with_old)
        self._timers = task.state.get_timers(store)
        self._kept_ms = kept_ms
        self._latest_change_ms = -1
        # The grace of the windows may have been shorter when a row was stored.
        self._timers.postpone_to(lambda field: key.decode(field).end_ms + kept_ms)

    @property
    def next_due_ms(self) -> float:
        due_ms = self._timers.next_due_ms
        return due_ms if due_ms <= self._latest_change_ms else math.inf

    @property
    def next_result_ms(self) -> float:
        return math.inf

    async def process(self, records: Records) -> None:
        """Set when the window of each change is deleted, then store and forward the changes."""
        for window in records.keys:
            field = self._key.encode(window)
            if field is not None:
                self._timers.put(field, window.end_ms + self._kept_ms)
        self._latest_change_ms = max([self._latest_change_ms, *records.times_ms])
        await super().process(records)

    async def advance(self, now_ms: int) -> bool:
        """Delete the windows that are due. Return True if more may be."""
        due_timers = await self._timers.pop_due(min(now_ms, self._latest_change_ms), ROWS_MAX)
        for _, field in due_timers:
            self._store.put(field, None)
        return len(due_timers) == ROWS_MAX
