"""Calls a function of the application with the state and the timer of each key."""

import asyncio
import math
import time
from bisect import insort
from collections.abc import Callable
from itertools import islice
from typing import TYPE_CHECKING, Any

from redbroker.base.hidden_headers import remove_hidden_headers
from redbroker.features.streams.advice.functions import NO_ON_TIMER
from redbroker.features.streams.run.functions import copy_if_mutable, treat_cancel_as_failure
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.state.records import Records

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.plan.nodes import Source
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.tombstones import NoneGuard
    from redbroker.features.streams.state.records import Headers, Row
    from redbroker.features.streams.state.stores.timers import Timers

__all__ = ["KeyContext", "Process"]

DUE_MAX = 1_000
TURN_INTERVAL_S = 0.02
"""After so long, timers give the event loop a turn. A heartbeat of the group needs several turns."""
STALLED_SWITCHES_MAX = 1_000
"""How often the timer of a key may go from the clock to the stream time without getting later, if no record arrives."""
SWITCHING_KEYS_MAX = 100_000
LATEST_MS = 1 << 52
"""The latest time: Redis stores those of timers as floating-point numbers."""
DURATION_MAX_MS = 366 * 86_400_000
REAL_TIME_MIN_MS = 1_000_000_000_000
"""A timer in 1970 is taken for a duration if it is set after this time, in 2001. Tests often have smaller times."""


class KeyContext:
    """The `ctx` that `process` passes to its function and to `on_timer`: the state and the timer of one key.

    key           the key of the record, or of the timer
    state         the state of this key; None at first. It can have any type that a topic can have. What the function
                  leaves here is stored; None deletes it
    timestamp_ms  the time of the record, or of the timer, in ms since 1970
    clock_ms      the time of the clock, which a test can move

    def count_visits(visit, ctx):
        ctx.state = (ctx.state or 0) + 1
        ctx.forward(ctx.state)
    visits.process(count_visits, store="visits")
    """

    __slots__ = (
        "_headers",
        "_results",
        "_shared_ms",
        "_task_ms",
        "clock_ms",
        "is_by_clock",
        "key",
        "state",
        "timer",
        "timestamp_ms",
    )

    def __init__(self, results: list[Row], clock_ms: int = -1) -> None:
        self._results = results
        self.clock_ms = clock_ms
        self.timer: tuple[int | None] | None = None  # None: unchanged. (None,): cancelled. Otherwise (due time,)
        self.is_by_clock = False
        self.key: Any = None
        self.state: Any = None
        self.timestamp_ms = -1
        self._task_ms = -1  # the stream time of the task, which decides whether results are late
        self._shared_ms = -1  # that of the fastest task, if timers have fired by it
        self._headers: Headers = ()

    @property
    def now_ms(self) -> int:
        """The stream time: the largest timestamp that the records have reached."""
        return max(self._task_ms, self._shared_ms)

    @property
    def headers(self) -> Headers:
        """The headers of the record, as (name, value) pairs. Its results get them, too. A timer has none."""
        return remove_hidden_headers(self._headers) if self._headers else self._headers

    def forward(self, value: Any, *, timestamp_ms: int | None = None) -> None:
        """Pass a copy of `value` to the next operation, with the current key and headers. Call it once for each result.

        The result has the time `timestamp_ms`; by default that of the record or timer. Raises ValueError if this is not
        a time in ms since 1970.
        """
        time_ms = self.timestamp_ms if timestamp_ms is None else int(timestamp_ms)
        if not 0 <= time_ms <= LATEST_MS:
            if timestamp_ms is None:
                raise ValueError(
                    f"the time of the timer, {time_ms}, is not a time in ms since 1970, so no result can have it. "
                    "Fix: pass 0 or more to ctx.set_timer, or timestamp_ms to ctx.forward"
                )
            raise ValueError(f"timestamp_ms = {timestamp_ms} is wrong: it is a time in ms since 1970")
        self._results.append((self.key, copy_if_mutable(value), time_ms, self._headers, self._task_ms))

    def set_timer(self, due_ms: int, *, clock: bool = False) -> None:
        """Have `on_timer` called for this key when the stream time reaches `due_ms`.

        It replaces the key's earlier timer. `due_ms` is a time in ms since 1970; what looks like a duration raises
        ValueError. With 0, the timer is due at once.

        With `clock=True`, the time of the clock counts instead, also if no records arrive.

        `on_timer` can set the next timer. If that is of the same kind, it must be later: otherwise the call fails with
        ValueError. A timer of the other kind can have any time. But if the two kinds alternate more than 1,000 times
        without getting later, and no record arrives in between, the call fails, too.

        ctx.set_timer(ctx.timestamp_ms + 60_000)
        ctx.set_timer(ctx.clock_ms + 60_000, clock=True)
        """
        try:
            time_ms = int(due_ms)
        except (TypeError, ValueError) as error:
            fix = "for a duration, pass ctx.timestamp_ms plus its ms"
            raise type(error)(f"due_ms = {due_ms!r} is wrong: it is a time in ms since 1970. Fix: {fix}") from None
        if 0 < time_ms <= DURATION_MAX_MS:
            _check_is_no_duration(self, time_ms, "clock_ms" if clock else "timestamp_ms")
        self.timer = (min(time_ms, LATEST_MS),)  # in a tuple, as for `cancel_timer`; a bare None means unchanged
        self.is_by_clock = clock

    def cancel_timer(self) -> None:
        """Remove the timer of this key, if it has one, so that `on_timer` is not called."""
        self.timer = (None,)  # a tuple with the new due time, here none; a bare None would mean unchanged
        self.is_by_clock = False


class Process(Operator):
    """Calls `function(key, value, ctx)` for each record, and `on_timer(key, ctx)` for each timer.

    Records without a key are skipped. Timers that are due at the time of a record are called before it. So the results
    do not depend on how records are split into batches.

    shares_time   its timers also fire by the time of the fastest task: see `run/tasks/timer_watch.py`
    lone_source   its only source, if its timers need not wait for the rest of its task: see `plan/lone_timers.py`
    """

    shares_time = False
    lone_source: Source | None = None

    def __init__(
        self,
        task: TaskContext,
        store: str,
        key: Serde,
        value: Serde,
        function: Callable[[Any, Any, KeyContext], None],
        on_timer: Callable[[Any, KeyContext], None] | None,
        guard: NoneGuard,
    ) -> None:
        super().__init__()
        self._guard = guard
        self._store = task.state.get_store(store)
        self._timers = task.state.get_timers(store)
        self._time = task.time
        self._task = task
        self._clock_timers = task.state.get_clock_timers(store)
        self._counts = task.counts
        self._batch = task.batch
        self._name = store
        self._key = key
        self._value = value
        self._function = function
        self._on_timer = on_timer
        self._report_failed_timer = task.report_failed_timer
        self._next_turn_s = 0.0
        # By key, since the last records: the times of the last switch from the clock, and how many got no later.
        self._switches: dict[bytes, tuple[tuple[int, int], int]] = {}

    async def process(self, records: Records) -> None:
        """Call the function for each record with its key's state, and `on_timer` for timers that are due between.

        Then forward what they have passed to `ctx.forward`.
        """
        self._switches.clear()
        records = self._counts.skip_incomplete(self._name, records)
        fields: list[Any] = list(map(self._key.encode, records.keys))
        await self._store.load(fields)
        results: list[Row] = []
        ctx = self._create_context(results)
        shared_ms = ctx._shared_ms
        function = self._function
        timers = self._timers
        for field, key, value, time_ms, headers, now_ms in zip(
            fields, records.keys, records.values, records.times_ms, records.headers, records.now_ms, strict=True
        ):
            due_ms = self._time.cap_due_time(now_ms)
            if due_ms < now_ms and (source := self.lone_source):
                due_ms = self._time.cap_without_held_results(now_ms, source.topic) if source.internal else now_ms
            if timers.next_due_ms <= due_ms:
                while await self._call_timers(timers, due_ms, results):
                    pass
            if due_ms < now_ms:
                await self._call_own_timers(field, now_ms, results)
            stored = self._prepare_context(ctx, field, key, time_ms, now_ms, headers)
            if value is not None:
                function(key, value, ctx)
            elif not self._offer_tombstone(key, ctx, results):
                continue
            self._save_context(ctx, field, stored)
            # The function may have set a timer that is due already, for example for a late record.
            if ctx.timer is not None and (timers.next_due_ms <= due_ms or timers.next_due_ms <= shared_ms):
                while await self._call_timers(timers, max(due_ms, shared_ms), results, done_ms=due_ms):
                    pass
        await self.forward(Records.from_rows(results))

    async def _call_own_timers(self, field: bytes, now_ms: int, results: list[Row]) -> None:
        """Call the timers of one key that are due before its record, while those of other keys still wait.

        Those wait for a partition, or for earlier results from any topic of the task. The record does not wait, so it
        could replace a timer that must come first.
        """
        while due_timers := await self._timers.pop_if_due(field, now_ms):
            await self._call_popped(self._timers, due_timers, results, done_ms=self._time.now_ms)

    def _offer_tombstone(self, key: Any, ctx: KeyContext, results: list[Row]) -> bool:
        """Call the function with None. If it cannot take that, remove what the call has forwarded, and return False."""
        result_count = len(results)
        try:
            self._function(key, None, ctx)
        except Exception as error:
            if not self._guard.excuses(None, error):
                raise
            del results[result_count:]
            self._guard.count_dropped(1)
            return False
        return True

    @property
    def next_due_ms(self) -> float:
        return self._timers.next_due_ms

    @property
    def next_due_clock_ms(self) -> float:
        return self._clock_timers.next_due_ms

    async def advance(self, now_ms: int) -> bool:
        """Call `on_timer` for timers that are due by the stream time. Return whether there were any."""
        return await self._forward_timers(self._timers, now_ms)

    async def advance_by_clock(self) -> bool:
        """Call `on_timer` for timers that are due by the clock. Return whether there were any."""
        return await self._forward_timers(self._clock_timers, self._task.clock_ms)

    async def _forward_timers(self, timers: Timers, now_ms: int) -> bool:
        """Call one chunk of the timers that are due, and forward their results. Return whether there were any."""
        results: list[Row] = []
        had_timers = await self._call_timers(timers, now_ms, results)
        await self.forward(Records.from_rows(results))
        return had_timers

    async def _call_timers(self, timers: Timers, now_ms: int, results: list[Row], done_ms: int = -1) -> bool:
        """Call `on_timer` for up to `DUE_MAX` timers that are due at `now_ms`, earliest first.

        Return whether any timer was due. What the calls forward is added to `results`. If a call fails, its results and
        its state are dropped, and the failure is reported, which can raise.

        `done_ms` is the stream time up to which all due work is done already, or -1. Results get at least this stream
        time, so that it does not go back for later operations.
        """
        due_timers = await timers.pop_due(now_ms, DUE_MAX)
        await self._call_popped(timers, due_timers, results, done_ms)
        return bool(due_timers)

    async def _call_popped(
        self, timers: Timers, due_timers: list[tuple[int, bytes]], results: list[Row], done_ms: int
    ) -> None:
        """Call `on_timer` for timers that were removed from `timers`, and for those that the calls set between them."""
        is_by_clock = timers is self._clock_timers
        if is_by_clock:
            done_ms = self._time.now_ms
        await self._store.load([field for _, field in due_timers])
        ctx = self._create_context(results)
        for due_ms, field in islice(due_timers, DUE_MAX):  # the loop inserts later timers into the list
            if time.monotonic() >= self._next_turn_s:  # millions can be due, and each call can be slow
                await asyncio.sleep(0)
                self._next_turn_s = time.monotonic() + TURN_INTERVAL_S
            key = self._key.decode(field)
            stream_ms = done_ms if is_by_clock else max(due_ms, done_ms)
            stored = self._prepare_context(ctx, field, key, time_ms=due_ms, now_ms=stream_ms, headers=())
            result_count = len(results)
            try:
                if self._on_timer is not None:
                    with treat_cancel_as_failure():
                        self._on_timer(key, ctx)
                else:  # an earlier version of the app can have set the timer
                    NO_ON_TIMER.about(operation=self._name).remind()
                # Only a new timer of the same kind, by the clock or by the stream time, can be compared with this one.
                next_timer_ms = None
                if ctx.timer is not None and ctx.is_by_clock == is_by_clock:
                    [next_timer_ms] = ctx.timer  # None if it was cancelled
                if next_timer_ms is not None and next_timer_ms <= due_ms:
                    raise ValueError(f"on_timer has set the timer {next_timer_ms} again, which would never end")
                if is_by_clock and ctx.timer is not None and not ctx.is_by_clock:
                    self._count_switch(field, due_ms, ctx.timer[0])
                self._save_context(ctx, field, stored)
            except Exception as error:
                del results[result_count:]
                self._report_failed_timer(self._name, key, self._value.decode(stored), error)
                continue
            # The new timer must not wait for the next call if it is before one that is popped already.
            if next_timer_ms is not None and (next_timer_ms, field) < due_timers[-1]:
                timers.put(field, None)
                insort(due_timers, (next_timer_ms, field))
        for due_ms, field in due_timers[DUE_MAX:]:
            timers.put(field, due_ms)
        self._batch.expect_results(self._name, min(len(due_timers), DUE_MAX))

    def _count_switch(self, field: bytes, clock_due_ms: int, stream_due_ms: int | None) -> None:
        """Note that a timer by the clock has set one by the stream time, or has cancelled it with None.

        Raises ValueError if the key has done so too often without getting later. Records wait until no timer is due, so
        two timers that keep setting each other would stop the task. Each endless alternation includes this direction.
        """
        if stream_due_ms is None:
            return
        times_ms = (clock_due_ms, stream_due_ms)
        stalled_count = 0
        if field in self._switches:
            previous_times_ms, stalled_count = self._switches[field]
            if times_ms <= previous_times_ms:
                stalled_count += 1
        elif len(self._switches) >= SWITCHING_KEYS_MAX:
            self._switches.clear()  # timers that get no later stay the first that are due, so they are counted again
        self._switches[field] = (times_ms, stalled_count)
        if stalled_count >= STALLED_SWITCHES_MAX:
            raise ValueError(
                f"on_timer keeps alternating between the timers {clock_due_ms} by the clock and {stream_due_ms} by the "
                "stream time, which would never end. Fix: set a later time"
            )

    def _create_context(self, results: list[Row]) -> KeyContext:
        """Return a `ctx` for the calls of one batch, which adds what they forward to `results`."""
        ctx = KeyContext(results, self._task.clock_ms)
        if self.shares_time:
            ctx._shared_ms = self._time.shared_ms
        return ctx

    def _prepare_context(
        self, ctx: KeyContext, field: bytes, key: Any, time_ms: int, now_ms: int, headers: Headers
    ) -> bytes | None:
        """Fill `ctx` for the next call, with the decoded state of the key. Return this state as it is stored."""
        stored = self._store.get(field)
        ctx.state = self._value.decode(stored)
        ctx.key = key
        ctx.timestamp_ms = time_ms
        ctx._task_ms = now_ms
        ctx._headers = headers
        ctx.timer = None
        return stored

    def _save_context(self, ctx: KeyContext, field: bytes, stored: bytes | None) -> None:
        """Store the state in `ctx` if it differs from `stored`, and the timer if the call has set or cancelled it.

        A key has only one timer, so one by the clock removes one by the stream time, and the other way round.
        """
        state = self._value.encode(ctx.state)
        if state != stored:
            self._store.put(field, state)
        if ctx.timer is None:  # the call has neither set nor cancelled it
            return
        [due_ms] = ctx.timer  # None if it was cancelled; putting None deletes a timer
        if self._on_timer is None and due_ms is not None:
            NO_ON_TIMER.about(operation=self._name).remind()
        if ctx.is_by_clock:
            self._timers.put(field, None)
            self._clock_timers.put(field, due_ms)
        else:
            self._timers.put(field, due_ms)
            has_clock_timers = self._clock_timers.next_due_ms < math.inf
            if has_clock_timers:
                self._clock_timers.put(field, None)


def _check_is_no_duration(ctx: KeyContext, due_ms: int, current_name: str) -> None:
    """Raise ValueError for a timer in 1970, unless the attribute of `ctx` that it is compared with is small, too."""
    if getattr(ctx, current_name) >= REAL_TIME_MIN_MS:
        raise ValueError(
            f"the timer {due_ms} is a time in 1970, so it would be due at once. Fix: for a duration, pass"
            f" ctx.{current_name} + {due_ms}"
        )
