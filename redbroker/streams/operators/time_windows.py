"""Aggregates the records of each key and window: tumbling and hopping windows."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from typing import TYPE_CHECKING, Any

from redbroker.streams.operator import Operator
from redbroker.streams.operators.late import LateRecords
from redbroker.streams.records import Records
from redbroker.streams.stores.store import TIME
from redbroker.streams.values.windowed_key import WindowedKey

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.operators.aggregation import Aggregation
    from redbroker.streams.stores.window_store import Window
    from redbroker.streams.windows import TimeWindows

Opened = dict[int, tuple["Window", list[int]]]


RESULTS_MAX = 4_000
"""Final results between two commits."""
DELETED_MAX = 1_000
"""Windows that are deleted between two commits."""


class TimeWindowAggregate(Operator):
    """What both ways to emit results have in common."""

    def __init__(self, task: TaskContext, of: Aggregation, windows: TimeWindows) -> None:
        super().__init__()
        self.windows = windows
        self._store = task.windows(of.store)
        self._late = LateRecords(task, of)
        self._counts = task.counts
        self._batch = task.batch
        self._name = of.store
        self._key = of.key
        self._value = of.result
        self._initial = of.initial
        self._update = of.update
        self._retention_ms = of.retention_ms
        self.delay_ms = windows.open_ms if of.final else 0

    @property
    def next_ms(self) -> float:
        """The stream time at which the first window is due."""
        return self._store.next_ms

    async def process(self, records: Records) -> None:
        records = self._counts.usable(self._name, records)
        if not records.keys:
            return
        self._batch.expect(self._name, len(records.keys) * self.windows.size_ms // self.windows.advance_ms)
        starts, places = self.windows.starts(records.times_ms)
        closed_ms = self.windows.closed(records.now_ms)
        on_time = [start > closed_ms[place] for start, place in zip(starts, places, strict=True)]
        if not all(on_time):
            missed = {place for place, is_on_time in zip(places, on_time, strict=True) if not is_on_time}
            await self._late.add(records, [place in missed for place in range(len(records.keys))])
            starts = list(compress(starts, on_time))
            places = list(compress(places, on_time))
        if starts:
            await self._aggregate(records, starts, places)

    async def _aggregate(self, records: Records, starts: Sequence[int], places: Sequence[int]) -> None:
        """Add records to windows: `starts` has windows, and `places` which record each of them gets."""
        raise NotImplementedError

    async def _open(self, fields: Sequence[bytes], starts: Sequence[int], places: Sequence[int]) -> Opened:
        """For each start: the window, with the values that its records need, and the places of these records."""
        by_start: dict[int, list[int]] = {start: [] for start in starts}
        for start, place in zip(starts, places, strict=True):
            by_start[start].append(place)
        opened = {}
        for start, own in by_start.items():
            opened[start] = await self._store.load(start, [fields[place] for place in own]), own
            self._set_end(start)
        return opened

    def _set_end(self, start: int) -> None:
        """Set when a window is due: when it closes, or later if queries need it."""
        windows = self.windows
        self._store.set_end(start, max(windows.end_ms(start) + windows.grace_ms, start + self._retention_ms))


class TimeWindowUpdates(TimeWindowAggregate):
    """Each record changes the table."""

    async def _aggregate(self, records: Records, starts: Sequence[int], places: Sequence[int]) -> None:
        encode, decode = self._value
        keys = records.keys
        values = records.values
        times_ms = records.times_ms
        fields: list[Any] = list(map(self._key.encode, keys))
        windows = await self._open(fields, starts, places)
        ends = {start: self.windows.end_ms(start) for start in windows}
        new_keys = []
        old = []
        new = []
        new_times_ms = []
        for start, place in zip(starts, places, strict=True):
            window = windows[start][0]
            field = fields[place]
            time_ms = times_ms[place]
            stored = window.get(field)
            if stored is None:
                before = None
                after = self._initial()
            else:
                before = decode(stored[TIME.size :])
                after = decode(stored[TIME.size :])
                time_ms = max(time_ms, TIME.unpack_from(stored)[0])
            after = self._update(keys[place], values[place], after)
            data = encode(after)
            window.put(field, None if data is None else TIME.pack(time_ms) + data)
            new_keys.append(WindowedKey(keys[place], start, ends[start]))
            old.append(before)
            new.append(after)
            new_times_ms.append(time_ms)
        headers = [records.headers[place] for place in places]
        now_ms = [records.now_ms[place] for place in places]
        await self.forward(Records(new_keys, new, new_times_ms, headers, now_ms, old))

    async def advance(self, now_ms: int) -> bool:
        """Delete windows."""
        for _ in range(DELETED_MAX):
            start = await self._store.ended(now_ms)
            if start is None:
                return False
            if start + self._retention_ms > now_ms:  # it was shorter when the window was stored
                self._set_end(start)
            else:
                self._store.drop(start)
        return True


class FinalTimeWindows(TimeWindowAggregate):
    """Each window has one result per key, when it closes. Then nothing of it is left.

    Results can be as old as the oldest open window. So the stream time of later operators is that much behind.
    """

    async def _aggregate(self, records: Records, starts: Sequence[int], places: Sequence[int]) -> None:
        """Each value is decoded and encoded once, however many records it gets."""
        encode, decode = self._value
        keys = records.keys
        values = records.values
        times_ms = records.times_ms
        initial = self._initial
        update = self._update
        fields: list[Any] = list(map(self._key.encode, keys))
        for window, own in (await self._open(fields, starts, places)).values():
            aggregates: dict[bytes, Any] = {}
            latest: dict[bytes, int] = {}
            for field in {fields[place] for place in own}:
                stored = window.get(field)
                aggregates[field] = None if stored is None else decode(stored[TIME.size :])
                latest[field] = 0 if stored is None else TIME.unpack_from(stored)[0]
            for place in own:
                field = fields[place]
                time_ms = times_ms[place]
                aggregate = aggregates[field]
                if aggregate is None:
                    aggregate = initial()
                    latest[field] = time_ms
                elif time_ms > latest[field]:
                    latest[field] = time_ms
                aggregates[field] = update(keys[place], values[place], aggregate)
            for field, data in zip(aggregates, map(encode, aggregates.values()), strict=True):
                window.put(field, None if data is None else TIME.pack(latest[field]) + data)

    async def advance(self, now_ms: int) -> bool:
        """Forward the results of closed windows: in the order of time, then key."""
        keys: list[Any] = []
        values: list[Any] = []
        times_ms: list[int] = []
        while (most := RESULTS_MAX - len(keys)) and (start := await self._store.ended(now_ms)) is not None:
            found = await self._store.window(start).take(most)
            end = self.windows.end_ms(start)
            for field, stored in found:
                keys.append(WindowedKey(self._key.decode(field), start, end))
                values.append(self._value.decode(stored[TIME.size :]))
                times_ms.append(TIME.unpack_from(stored)[0])
            if len(found) < most:
                self._store.drop(start)
            else:
                self._set_end(start)
        await self.forward(Records(keys, values, times_ms, [()] * len(keys), times_ms))
        return not most
