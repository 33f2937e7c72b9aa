"""Chooses the next record of a partition in which keys wait. There is no I/O here, and the caller passes the time.

A failed record waits in front of its key, for one of three things:

    its backoff      with `keep_order`, after an attempt that has counted
    a probe          of Redis or the database. It keeps its share of `parallel`, so a partition stays in order
    its turn         after an error of `outage_on`: in a round of probes, or when other work has succeeded

Keys that have failed get at most half of the partition's time while other records are ready.

After `FAILURES_IN_A_ROW_MAX`, only the rounds start records. They then also try a few ready records: the oldest, the
newest, and some between. The partition goes on from one that succeeds, so good records are found among many bad ones.

The order of its partition is all the order that a record without a key has. So after its failure, each round tries only
that record and a few of the same function, until one of them is done.
"""

import heapq
import itertools
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass

from redbroker.app.calls.outage_watch import FAILURES_IN_A_ROW_MAX, QUIET_S, FailureOutcome, compute_delay_s
from redbroker.app.handlers.order.backlog import Backlog, Item, Key, by_offset
from redbroker.client.types import ConsumerRecord

ROUNDS_IN_ORDER = 2
"""For so many rounds after its first failure, a partition keeps the order of all keys: most hiccups are shorter."""
SAMPLES_PER_ROUND = 2
SAMPLE_STEP = 0.618034
"""With the golden ratio, each sample lies in one of the largest gaps between the earlier ones."""
SEARCHED_MAX = 1_000
"""So many records does a search decode at most, to find one of the function that has failed."""

FindFunction = Callable[[ConsumerRecord], Hashable]
"""Returns what stands for the function that handles a record."""


@dataclass(slots=True)
class Wait:
    """Why the record at `offset` is not done. `since_ms` is on the wall clock, and `due_ms` on the monotonic one."""

    offset: int
    outcome: FailureOutcome
    reason: str
    attempts: int
    since_ms: int
    due_ms: int = 0
    cause: str = ""
    """The reason without its message. The first report of the key sets it."""


@dataclass(slots=True)
class Streak:
    """How many records have begun to wait for their turn since one was done, and when the last such series began."""

    count: int = 0
    since_ms: int = 0


class WaitingKeys:
    """The keys of one `Backlog` that have failed. All partitions of a subscription have one `shared_streak`."""

    def __init__(self, backlog: Backlog, shared_streak: Streak, parallel: int, find_function: FindFunction) -> None:
        self._parallel = parallel
        self._find_function = find_function
        self._backlog = backlog
        self._shared_streak = shared_streak
        self._streak = Streak()
        self.waits: OrderedDict[Key, Wait] = OrderedDict()
        """Of each key whose first record has failed, until that is done. The longest wait is the first."""
        self.away_keys: set[Key] = set()
        self._backoffs: list[tuple[int, int, Key]] = []  # a heap with the due time, offset and key
        # These four are ordered sets.
        self._suspects: OrderedDict[Key, None] = OrderedDict()
        self._rotation: OrderedDict[Key, None] = OrderedDict()  # the same keys, by the time of their last failure
        self._due: OrderedDict[Key, None] = OrderedDict()
        self._probes: OrderedDict[Key, None] = OrderedDict()  # due, also while the partition is throttled
        self._running_probes: set[Key] = set()
        self._round_count = 0
        self._round_ms: int | None = None  # when the next one begins
        self._rounds_in_order = 0  # that are left
        self._keeps_order = False  # a record without a key has failed first, and none is done since
        self._expects_hiccups = True  # unless the last record that has waited was at fault
        self._has_rechecked = False  # in this round
        self._sample_position = 0.0  # from 0 for the oldest ready record to 1 for the newest
        self._good_offset: int | None = None  # of a probe that has succeeded. Its neighbours run first
        self._yields_until_ms = 0

    @property
    def has_outage(self) -> bool:
        """Whether a record waits that has not used an attempt with its last failure."""
        return bool(self._suspects or self.away_keys)

    @property
    def is_throttled(self) -> bool:
        """Whether only probes start, because many records have failed in a row, or to keep the partition's order."""
        if self._keeps_order and not self._rounds_in_order:
            return True
        return bool(self._suspects) and max(self._streak.count, self._shared_streak.count) >= FAILURES_IN_A_ROW_MAX

    @property
    def due_ms(self) -> int | None:
        """When to call `advance`."""
        if self.away_keys or not self._backoffs:
            return self._round_ms
        backoff_ms = self._backoffs[0][0]
        return backoff_ms if self._round_ms is None else min(backoff_ms, self._round_ms)

    def choose(self, now_ms: int) -> Item | None:
        """Return the record that should start next, or None if all must wait."""
        ready = self._backlog.ready
        is_open = len(self.away_keys) < self._parallel and not (self._rounds_in_order or self.is_throttled)
        due_keys = self._due if is_open and not self._probes else self._probes
        if is_open and ready and (not due_keys or now_ms < self._yields_until_ms):
            return self._choose_ready()
        return self._backlog.lines[next(iter(due_keys))][0] if due_keys else None

    # --- events --------------------------------------------------------------------------------------------------

    def note_arrival(self, item: Item) -> None:
        """Note that a record was added to the backlog."""
        if self.is_throttled:
            self._backlog.limit_memory(item)
        elif self._streak.count and not self._rounds_in_order and self._backlog.ready[:1] == [item]:
            self._probe_oldest()

    def note_start(self, item: Item) -> None:
        """Note that the call of a record begins."""
        self._due.pop(item.key, None)
        if item.key in self._probes:
            del self._probes[item.key]
            self._running_probes.add(item.key)

    def note_done(self, item: Item, *, is_at_fault: bool) -> None:
        """Note that a record has succeeded, or has left for a retry or dead-letter topic."""
        key = item.key
        is_sample = key in self._running_probes and key not in self._backlog.held_keys
        if self._suspects and is_sample:
            self._good_offset = item.offset
        if key in self._suspects and not (is_at_fault or self._backlog.is_parallel):
            self._end_series(key)
        self._keeps_order = False
        self._clear(key)
        if self.waits.pop(key, None) is not None:
            self._round_count = 0
            self._expects_hiccups = not is_at_fault
        if is_at_fault and key in self._backlog.lines:
            self._backlog.hold(key)
            self._due[key] = None
        else:
            self._backlog.let_go(key)
        if self._streak.count and not self._has_rechecked:
            self._has_rechecked = True
            self._cancel_untried_probes()
            self._probe_oldest()
        self._streak.count = 0
        self._shared_streak.count = 0

    def note_failure(self, item: Item, wait: Wait, duration_ms: int) -> None:
        """Let the key of a record wait, after that was put back."""
        key = item.key
        if key in self.waits:
            wait.since_ms = self.waits[key].since_ms
        self.waits[key] = wait
        if wait.outcome is FailureOutcome.SUSPECT:
            self._add_suspect(item, duration_ms)
        elif wait.outcome is FailureOutcome.AWAY:
            self._clear(key)
            self.away_keys.add(key)
        else:
            self._clear(key)
            heapq.heappush(self._backoffs, (wait.due_ms, item.offset, key))
            self._streak.count = 0
            self._shared_streak.count = 0
        self._backlog.hold(key)

    def note_end(self, items: Iterable[Item]) -> None:
        """Note that the call of these records has ended, after `note_done` or `note_failure`."""
        self._running_probes.difference_update(item.key for item in items)

    def yield_until(self, until_ms: int) -> None:
        """Prefer the ready records to the keys that have failed, until this time."""
        self._yields_until_ms = until_ms

    def wake(self, key: Key, *, is_cleared: bool) -> None:
        """Let a suspect run again. If an outage has explained its failure, it `is_cleared`, and runs in its order."""
        if key not in self._suspects or key in self._backlog.running_keys:
            return
        # A key that had failed before the last series of failures may have its own fault, so it shares its time.
        if is_cleared and self.waits[key].since_ms >= self._shared_streak.since_ms:
            self._clear(key)
            self._backlog.let_go(key)
            self._cancel_untried_probes()
            self._streak.count = 0
        else:
            self._due[key] = None

    def probe(self, key: Key) -> None:
        """Let the first record of a key run soon, whatever it waits for, unless it runs already."""
        if key in self._backlog.lines and key not in self._backlog.running_keys:
            self._probes[key] = None

    def plan_round(self, now_ms: int) -> None:
        """Set the time of the next round, once the probes of the last one have ended."""
        if not self.has_outage:
            self._round_ms = None
        elif self._round_ms is None and not (self._probes or self._running_probes):
            self._round_ms = now_ms + round(compute_delay_s(self._round_count) * 1000)

    def advance(self, now_ms: int, accused_keys: Iterable[Key], *, can_serve: bool) -> None:
        """End the backoffs that are due, and begin the round if it is. `can_serve` is the answer for `away_keys`."""
        while self._backoffs and self._backoffs[0][0] <= now_ms:
            due_ms, offset, key = heapq.heappop(self._backoffs)
            wait = self.waits.get(key)
            is_current = wait is not None and (wait.due_ms, wait.offset) == (due_ms, offset)
            if is_current and key not in self._backlog.running_keys:  # else `probe` has cut the backoff short
                self._due[key] = None
        if self._round_ms is None or self._round_ms > now_ms:
            return
        self._round_ms = None
        self._round_count += 1
        if self._suspects and not self.away_keys:
            self._begin_round(accused_keys)
        elif can_serve:
            while self.away_keys:
                self._backlog.let_go(self.away_keys.pop())

    # --- inside --------------------------------------------------------------------------------------------------

    def _choose_ready(self) -> Item:
        ready = self._backlog.ready
        if self._good_offset is None:
            return ready[0]
        index = bisect_left(ready, self._good_offset, key=by_offset)
        return ready[min(index, len(ready) - 1)]

    def _add_suspect(self, item: Item, duration_ms: int) -> None:
        key = item.key
        is_first = not (self._backlog.held_keys or self._backlog.is_parallel)
        if is_first and isinstance(key, int):
            self._keeps_order = True
            self._round_count = 0
        if is_first and self._expects_hiccups:
            self._round_count = 0
            self._rounds_in_order = ROUNDS_IN_ORDER
        elif self._rounds_in_order and key in self._running_probes:
            self._rounds_in_order -= 1
        if item.record.key is not None and duration_ms >= QUIET_S * 1000:  # its timeouts would hold up other keys
            self._rounds_in_order = 0
        if key not in self._suspects and not self._shared_streak.count:
            self._shared_streak.since_ms = self.waits[key].since_ms
        if key not in self._running_probes:
            self._streak.count += 1
            self._shared_streak.count += 1
        if key not in self._suspects:
            self._good_offset = None
        self.away_keys.discard(key)
        self._suspects[key] = None
        self._rotation[key] = None
        self._rotation.move_to_end(key)

    def _clear(self, key: Key) -> None:
        """Forget what a key has waited for."""
        self.away_keys.discard(key)
        for keys in (self._suspects, self._rotation, self._due, self._probes):
            keys.pop(key, None)
        if not self._suspects:
            self._rounds_in_order = 0
            self._keeps_order = False
            self._good_offset = None

    def _end_series(self, recovered_key: Key) -> None:
        """Let the keys of the last series of failures run in order, also those of other functions."""
        since_ms = 0 if self._keeps_order else self._shared_streak.since_ms
        series = itertools.takewhile(lambda key: self.waits[key].since_ms >= since_ms, reversed(self._suspects))
        for key in list(series):
            if key != recovered_key:
                self._clear(key)
                self._backlog.let_go(key)
        self._cancel_untried_probes()

    def _begin_round(self, accused_keys: Iterable[Key]) -> None:
        self._has_rechecked = False
        oldest_key = next(iter(self._suspects))
        self.probe(oldest_key)
        if not self._keeps_order:
            self._probe_others()
        elif not (self._rounds_in_order or self._backlog.running_keys):
            self._probe_same_function(oldest_key)
        for key in accused_keys:
            self.wake(key, is_cleared=False)

    def _probe_same_function(self, failed_key: Key) -> None:
        """Try the newest record and some samples that have the function of a failed one, to see whether it works."""
        function = self._find_function(self._backlog.lines[failed_key][0].record)
        starts = [len(self._backlog.ready) - 1, *(self._choose_sample() for _ in range(SAMPLES_PER_ROUND))]
        for start in starts:
            item = self._find_ready(function, start)
            self.probe(next(iter(self._rotation)) if item is None else item.key)

    def _find_ready(self, function: Hashable, start: int) -> Item | None:
        """Return a ready record of a function. The search goes back from the index `start`."""
        ready = self._backlog.ready
        items = (ready[start - distance] for distance in range(min(len(ready), SEARCHED_MAX)))
        return next((item for item in items if self._find_function(item.record) == function), None)

    def _choose_sample(self) -> int:
        """Return the index of the next sample among the ready records."""
        self._sample_position = (self._sample_position + SAMPLE_STEP) % 1
        return int(self._sample_position * len(self._backlog.ready))

    def _probe_others(self) -> None:
        """Try some records besides the oldest suspect."""
        self.probe(next(iter(self._rotation)))
        if not self._shared_streak.count:  # calls succeed, so the newest suspect may only have met a short outage
            self.probe(next(reversed(self._suspects)))
        ready = self._backlog.ready
        if self.is_throttled and ready:
            self.probe(ready[0].key)
            self.probe(ready[-1].key)
            for _ in range(SAMPLES_PER_ROUND):
                self.probe(ready[self._choose_sample()].key)

    def _probe_oldest(self) -> None:
        """Try the oldest suspect before other records. If the outage has just ended, the partition stays in order."""
        if self._suspects and not (self._backlog.is_parallel or self.away_keys):
            key = next(iter(self._suspects))
            self.probe(key)
            if isinstance(key, int):  # the order of the partition is all the order that such a record has
                self._yields_until_ms = 0

    def _cancel_untried_probes(self) -> None:
        """Start no record out of its order, now that calls succeed."""
        for key in set(self._probes) - self._backlog.held_keys:
            del self._probes[key]
