"""Calls a function of the application with the state and the timer of each key."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from redbroker.streams.functions import cancelled_as_failure, own_copy
from redbroker.streams.marks import without_marks
from redbroker.streams.operator import Operator
from redbroker.streams.records import Records

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.records import Headers, Row
    from redbroker.streams.stores.timers import Timers
    from redbroker.streams.values.serdes import Serde

__all__ = ["KeyContext", "Process"]

DUE_MAX = 1_000
LATEST_MS = 1 << 52
"""The latest time: Redis stores those of timers as floating-point numbers."""


class KeyContext:
    """The `ctx` of a function that `process` calls.

    key           the key of the record
    state         a value of any type for topics. What the function leaves here is stored; None deletes it
    timestamp_ms  time of the record, or of the timer
    now_ms        the stream time
    clock_ms      the time of the clock, which a test can move
    """

    __slots__ = ("_headers", "_results", "clock_ms", "is_by_clock", "key", "now_ms", "state", "timer", "timestamp_ms")

    def __init__(self, results: list[Row], clock_ms: int = -1) -> None:
        self._results = results
        self.clock_ms = clock_ms
        self.timer: tuple[int | None] | None = None  # what the function sets
        self.is_by_clock = False
        self.key: Any = None
        self.state: Any = None
        self.timestamp_ms = -1
        self.now_ms = -1
        self._headers: Headers = ()

    @property
    def headers(self) -> Headers:
        """Headers of the record, which its results have, too."""
        return self._headers and without_marks(self._headers)

    def forward(self, value: Any, *, timestamp_ms: int | None = None) -> None:
        """Pass a value with the same key to the next operation."""
        time_ms = self.timestamp_ms if timestamp_ms is None else int(timestamp_ms)
        if not 0 <= time_ms <= LATEST_MS:
            raise ValueError(f"timestamp_ms = {timestamp_ms} is wrong: it is a time in ms since 1970")
        self._results.append((self.key, own_copy(value), time_ms, self._headers, self.now_ms))

    def set_timer(self, due_ms: int, *, clock: bool = False) -> None:
        """Call `on_timer` for this key when the stream time is `due_ms`. It replaces the timer that the key has.

        With `clock=True`, the time of the clock counts, also if no records arrive: `set_timer(ctx.clock_ms + 60_000,
        clock=True)`. `on_timer` can set the next one, which must be later.
        """
        self.timer = (min(int(due_ms), LATEST_MS),)
        self.is_by_clock = clock

    def cancel_timer(self) -> None:
        """Remove the timer of this key."""
        self.timer = (None,)
        self.is_by_clock = False


class Process(Operator):
    """`function(key, value, ctx)` for each record, and `on_timer(key, ctx)` for each timer. Null keys are skipped.

    Timers that are due at the time of a record are called before it. So the results do not depend on how records are
    split into batches.
    """

    def __init__(
        self,
        task: TaskContext,
        store: str,
        key: Serde,
        value: Serde,
        function: Callable[[Any, Any, KeyContext], None],
        on_timer: Callable[[Any, KeyContext], None] | None,
    ) -> None:
        super().__init__()
        self._store = task.store(store)
        self._timers = task.timers(store)
        self._time = task.time
        self._task = task
        self._clock_timers = task.clock_timers(store)
        self._counts = task.counts
        self._batch = task.batch
        self._name = store
        self._key = key
        self._value = value
        self._function = function
        self._on_timer = on_timer
        self._leave_out = task.leave_out

    async def process(self, records: Records) -> None:
        records = self._counts.usable(self._name, records)
        fields: list[Any] = list(map(self._key.encode, records.keys))
        await self._store.load(fields)
        results: list[Row] = []
        ctx = KeyContext(results, self._task.clock_ms)
        function = self._function
        timers = self._timers
        for field, key, value, time_ms, headers, now_ms in zip(
            fields, records.keys, records.values, records.times_ms, records.headers, records.now_ms, strict=True
        ):
            if timers.next_ms <= (due_ms := self._time.due_at(now_ms)):
                while await self._call_timers(timers, due_ms, results):
                    pass
            stored = self._begin(ctx, field, key, time_ms, now_ms, headers)
            function(key, value, ctx)
            self._end(ctx, field, stored)
            if ctx.timer is not None and timers.next_ms <= due_ms:  # a late record has set it
                while await self._call_timers(timers, due_ms, results, due_ms):
                    pass
        await self.forward(Records.of(results))

    @property
    def next_ms(self) -> float:
        return self._timers.next_ms

    @property
    def next_clock_ms(self) -> float:
        return self._clock_timers.next_ms

    async def advance(self, now_ms: int) -> bool:
        results: list[Row] = []
        more = await self._call_timers(self._timers, now_ms, results)
        more |= await self._call_timers(self._clock_timers, self._task.clock_ms, results)
        await self.forward(Records.of(results))
        return more

    async def _call_timers(self, timers: Timers, now_ms: int, results: list[Row], done_ms: int = -1) -> bool:
        """Call `on_timer` for some timers up to `now_ms`, earliest first, and add results. False if none was due.

        `done_ms`: what was due up to this time is done. So the results must not be earlier for later operations.
        """
        due = await timers.due(now_ms, DUE_MAX)
        is_by_clock = timers is self._clock_timers
        if is_by_clock:
            done_ms = self._time.now_ms
        if len(due) == DUE_MAX:  # there can be millions, and the group waits for heartbeats
            await asyncio.sleep(0)
        self._batch.expect(self._name, len(due))
        await self._store.load([field for _, field in due])
        ctx = KeyContext(results, self._task.clock_ms)
        for due_ms, field in due:
            key = self._key.decode(field)
            stored = self._begin(ctx, field, key, due_ms, done_ms if is_by_clock else max(due_ms, done_ms), ())
            count = len(results)
            try:
                if self._on_timer is not None:
                    with cancelled_as_failure():
                        self._on_timer(key, ctx)
                again_ms = None if ctx.timer is None or ctx.is_by_clock != is_by_clock else ctx.timer[0]
                if again_ms is not None and again_ms <= due_ms:
                    raise ValueError(f"on_timer has set the timer {again_ms} again, which would never end")
                self._end(ctx, field, stored)
            except Exception as error:
                del results[count:]
                self._leave_out(self._name, key, self._value.decode(stored), error)
        return bool(due)

    def _begin(
        self, ctx: KeyContext, field: bytes, key: Any, time_ms: int, now_ms: int, headers: Headers
    ) -> bytes | None:
        stored = self._store.get(field)
        ctx.key, ctx.state, ctx.timestamp_ms, ctx.now_ms = key, self._value.decode(stored), time_ms, now_ms
        ctx._headers = headers
        ctx.timer = None
        return stored

    def _end(self, ctx: KeyContext, field: bytes, stored: bytes | None) -> None:
        state = self._value.encode(ctx.state)
        if state != stored:
            self._store.put(field, state)
        if ctx.timer is not None:
            [due_ms] = ctx.timer
            self._timers.put(field, None if ctx.is_by_clock else due_ms)
            if ctx.is_by_clock or self._clock_timers.next_ms < math.inf:
                self._clock_timers.put(field, due_ms if ctx.is_by_clock else None)
