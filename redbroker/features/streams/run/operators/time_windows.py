"""Aggregates the records of each key and window: tumbling and hopping windows."""

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import compress
from typing import TYPE_CHECKING, Any

from redbroker.client.values.windowed_key import WindowedKey
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.run.operators.late import LateRecords
from redbroker.features.streams.run.operators.window_tombstones import REFUSED
from redbroker.features.streams.state.records import Records
from redbroker.features.streams.state.stores.store import TIME

if TYPE_CHECKING:
    from redbroker.features.streams.plan.windows import TimeWindows
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.operators.aggregation import Aggregation
    from redbroker.features.streams.state.stores.window_store import Window

OpenedWindows = dict[int, tuple["Window", list[int]]]


RESULTS_MAX = 4_000
"""Final results between two commits."""
DELETED_MAX = 1_000
"""Windows that are deleted between two commits."""


class TimeWindowAggregate(Operator):
    """The base class for aggregates of tumbling and hopping windows.

    `TimeWindowUpdates` forwards each change, and `FinalTimeWindows` only the result of a closed window.
    """

    def __init__(self, task: TaskContext, aggregation: Aggregation, windows: TimeWindows) -> None:
        super().__init__()
        self.windows = windows
        self._store = task.state.get_windows(aggregation.store)
        self._late = LateRecords(task, aggregation)
        self._counts = task.counts
        self._batch = task.batch
        self._name = aggregation.store
        self._key = aggregation.key
        self._value = aggregation.result
        self._initial = aggregation.initial
        self._aggregation = aggregation
        self._tombstones = aggregation.tombstones
        self._retention_ms = aggregation.retention_ms

    @property
    def next_due_ms(self) -> float:
        """The stream time at which the first window is due."""
        return self._store.next_due_ms

    async def keep_closed(self, floor_ms: int, raised_ms: int) -> None:
        """Set the floor, and let the stored windows wait for the present grace."""
        await super().keep_closed(floor_ms, raised_ms)
        self._store.postpone_to(self._compute_due_ms)

    async def process(self, records: Records) -> None:
        """Add each record to its open windows, and report it as late if one of its windows has closed."""
        records = self._tombstones.skip_incomplete(records, self._counts)
        if not records.keys:
            return
        self._batch.expect_results(self._name, len(records.keys) * self.windows.size_ms // self.windows.advance_ms)
        # One item for each pair of a record and one of its windows: the window's start, and the record's index.
        starts, indexes = self.windows.starts(records.times_ms)
        on_time = self._find_on_time(records, starts, indexes)
        if not all(on_time):
            late_indexes = {index for index, is_on_time in zip(indexes, on_time, strict=True) if not is_on_time}
            is_late = [index in late_indexes for index in range(len(records.keys))]
            await self._late.report(records, is_late)
            starts = list(compress(starts, on_time))
            indexes = list(compress(indexes, on_time))
        if starts:
            await self._aggregate(records, starts, indexes)

    def _find_on_time(self, records: Records, starts: Sequence[int], indexes: Sequence[int]) -> list[bool]:
        """Return for each i whether the window `starts[i]` is still open at the record `indexes[i]`."""
        now_ms = self.apply_floor(records.now_ms)
        [last_closed_start] = self.windows.closed([max(now_ms)])
        if min(starts, default=math.inf) > last_closed_start:  # usually, all are still open after the whole batch
            return [True] * len(starts)
        last_closed_starts = self.windows.closed(now_ms)
        return [start > last_closed_starts[index] for start, index in zip(starts, indexes, strict=True)]

    async def _aggregate(self, records: Records, starts: Sequence[int], indexes: Sequence[int]) -> None:
        """Add the record `indexes[i]` to the window that begins at `starts[i]`, for each i."""
        raise NotImplementedError

    def _choose_update(self) -> Callable[[Any, Any, Any], Any]:
        """Return the `update` for one batch."""
        if self.windows.advance_ms < self.windows.size_ms:
            return self._aggregation.make_overlapping_update()
        return self._aggregation.update

    def _count_refused(self, indexes: set[int]) -> None:
        """Count the tombstones with these indexes as skipped: once each, however many windows they have."""
        if indexes:
            self._counts.add(self._name, "skipped", len(indexes))

    async def _load_windows(
        self, fields: Sequence[bytes], starts: Sequence[int], indexes: Sequence[int]
    ) -> OpenedWindows:
        """Load the values that the records need in each window, and set when the window is due.

        The record `indexes[i]` belongs to the window `starts[i]`. Return, by start, the window and its records'
        indexes.
        """
        indexes_by_start: defaultdict[int, list[int]] = defaultdict(list)
        for start, index in zip(starts, indexes, strict=True):
            indexes_by_start[start].append(index)
        opened = {}
        for start, window_indexes in indexes_by_start.items():
            window = await self._store.load(start, (fields[index] for index in window_indexes))
            opened[start] = window, window_indexes
            self._schedule_window(start)
        return opened

    def _schedule_window(self, start: int) -> None:
        """Set the timer of a window."""
        self._store.set_due_time(start, self._compute_due_ms(start))

    def _compute_due_ms(self, start: int) -> int:
        """Return when a window is due: when it closes, or later if queries need it."""
        close_ms = self.windows.end_ms(start) + self.windows.grace_ms
        return max(close_ms, start + self._retention_ms)


class TimeWindowUpdates(TimeWindowAggregate):
    """Each record changes the table."""

    async def _aggregate(self, records: Records, starts: Sequence[int], indexes: Sequence[int]) -> None:
        """Add the record `indexes[i]` to the window `starts[i]`, and forward each change with the previous value."""
        encode, decode = self._value
        keys = records.keys
        values = records.values
        times_ms = records.times_ms
        update = self._choose_update()
        fields: list[Any] = self._key.encode_all(keys)
        windows = await self._load_windows(fields, starts, indexes)
        ends = {start: self.windows.end_ms(start) for start in windows}
        new_keys = []
        old_values = []
        new_values = []
        new_times_ms = []
        new_indexes = []
        refused_indexes: set[int] = set()
        for start, index in zip(starts, indexes, strict=True):
            window, _ = windows[start]
            field = fields[index]
            time_ms = times_ms[index]
            stored = window.get(field)
            if stored is None:
                old_aggregate = None
                aggregate = self._initial()
            else:
                old_aggregate = decode(stored[TIME.size :])
                aggregate = decode(stored[TIME.size :])  # a second copy, which `update` may change
                time_ms = max(time_ms, TIME.unpack_from(stored)[0])
            if values[index] is None:
                aggregate = self._tombstones.offer(keys[index], aggregate)
                if aggregate is REFUSED:
                    refused_indexes.add(index)
                    continue
            else:
                aggregate = update(keys[index], values[index], aggregate)
            data = encode(aggregate)
            window.put(field, None if data is None else TIME.pack(time_ms) + data)
            new_keys.append(WindowedKey(keys[index], start, ends[start]))
            old_values.append(old_aggregate)
            new_values.append(aggregate)
            new_times_ms.append(time_ms)
            new_indexes.append(index)
        self._count_refused(refused_indexes)
        if not new_indexes:
            return
        headers = [records.headers[index] for index in new_indexes]
        now_ms = [records.now_ms[index] for index in new_indexes]
        await self.forward(Records(new_keys, new_values, new_times_ms, headers, now_ms, old=old_values))

    async def advance(self, now_ms: int) -> bool:
        """Delete up to `DELETED_MAX` windows that have closed, and whose retention is over.

        Return True if more may be due.
        """
        for _ in range(DELETED_MAX):
            start = await self._store.pop_due_start(now_ms)
            if start is None:
                return False
            if start + self._retention_ms > now_ms:  # the retention was shorter when the window was stored
                self._schedule_window(start)
            else:
                self._store.drop(start)
        return True


class FinalTimeWindows(TimeWindowAggregate):
    """Each window has one result per key, when it closes. Then nothing of it is left.

    Results can be as old as the oldest open window. So the stream time of later operators is that much behind.
    """

    async def _aggregate(self, records: Records, starts: Sequence[int], indexes: Sequence[int]) -> None:
        """Add the record `indexes[i]` to the window `starts[i]`, and forward nothing.

        Each aggregate is decoded and encoded once, however many records it gets.
        """
        encode, decode = self._value
        keys = records.keys
        values = records.values
        times_ms = records.times_ms
        initial = self._initial
        update = self._choose_update()
        fields: list[Any] = self._key.encode_all(keys)
        refused_indexes: set[int] = set()
        for window, window_indexes in (await self._load_windows(fields, starts, indexes)).values():
            aggregates: dict[bytes, Any] = {}
            latest_ms: dict[bytes, int] = {}
            for field in {fields[index] for index in window_indexes}:
                stored = window.get(field)
                aggregates[field] = None if stored is None else decode(stored[TIME.size :])
                latest_ms[field] = 0 if stored is None else TIME.unpack_from(stored)[0]
            for index in window_indexes:
                field = fields[index]
                time_ms = times_ms[index]
                aggregate = aggregates[field]
                is_first = aggregate is None
                if is_first:
                    aggregate = initial()
                if values[index] is None:
                    aggregate = self._tombstones.offer(keys[index], aggregate)
                    if aggregate is REFUSED:
                        refused_indexes.add(index)
                        continue
                else:
                    aggregate = update(keys[index], values[index], aggregate)
                aggregates[field] = aggregate
                if is_first or time_ms > latest_ms[field]:
                    latest_ms[field] = time_ms
            for field, data in zip(aggregates, map(encode, aggregates.values()), strict=True):
                window.put(field, None if data is None else TIME.pack(latest_ms[field]) + data)
        self._count_refused(refused_indexes)

    async def advance(self, now_ms: int) -> bool:
        """Forward the results of closed windows in the order of time, then key, and delete them.

        Return True if it has stopped after `RESULTS_MAX` results, so that more may be due.
        """
        keys: list[Any] = []
        values: list[Any] = []
        times_ms: list[int] = []
        while len(keys) < RESULTS_MAX:
            start = await self._store.pop_due_start(now_ms)
            if start is None:
                break
            max_count = RESULTS_MAX - len(keys)
            entries = await self._store.get_window(start).take(max_count)
            end = self.windows.end_ms(start)
            for field, stored in entries:
                keys.append(WindowedKey(self._key.decode(field), start, end))
                values.append(self._value.decode(stored[TIME.size :]))
                times_ms.append(TIME.unpack_from(stored)[0])
            if len(entries) < max_count:
                self._store.drop(start)
            else:
                self._schedule_window(start)  # it may have more
        await self.forward(Records(keys, values, times_ms, headers=[()] * len(keys), now_ms=times_ms))
        return len(keys) == RESULTS_MAX
