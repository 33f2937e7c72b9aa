"""What the executor knows of one partition: which call may start, and what the end of a call means for its records."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from redbroker.app.calls.outage_watch import FailureOutcome, OutageWatch
from redbroker.app.handlers.order.backlog import NO_OFFSET, Backlog, Item, Key
from redbroker.app.handlers.order.waiting_keys import FindFunction, Streak, Wait, WaitingKeys
from redbroker.app.handlers.order.waiting_partition import WaitingPartition
from redbroker.base.types import TopicPartition
from redbroker.client.clock import Clock
from redbroker.client.types import ConsumerRecord


class Failure(NamedTuple):
    """`record` must wait in front of its key, with so many `attempts` used: for `delay_s` if the last has counted."""

    record: ConsumerRecord
    outcome: FailureOutcome
    reason: str
    attempts: int
    delay_s: float = 0.0


class NotDone(BaseException):
    """Ends a call that leaves records to do: those of `failures`, and `others`, which need not wait.

    Like a cancellation, it is no `Exception`: spans do not report it, and the delivery of a record does not count.
    """

    def __init__(self, failures: Sequence[Failure], others: Sequence[ConsumerRecord] = ()) -> None:
        super().__init__()
        self.failures = failures
        self.others = list(others)

    @property
    def offsets(self) -> set[int]:
        return {failure.record.offset for failure in self.failures} | {record.offset for record in self.others}


class Limits(NamedTuple):
    """How the calls of a subscription are made.

    parallel          calls that run at once in a partition
    concurrency       calls that run at once in all partitions
    in_flight_max     records at which a partition is full, without those of waiting keys
    batch             the most records in a call
    batch_wait_ms     how long the oldest record waits for a full batch
    batch_has_gaps    whether records that wait may lie between those of a batch, so that a commit can end within it
    keeps_order       whether a call that was released can still fail, so that its key must wait for its end
    """

    parallel: int
    concurrency: int
    in_flight_max: int
    batch: int = 1
    batch_wait_ms: int = 0
    batch_has_gaps: bool = True
    keeps_order: bool = False


class PartitionWork:
    """The backlog and the calls of one partition.

    last_lone_offset  records up to it run alone, because an earlier member may have died of one of them
    orders_all_keys   whether a record with a key that waits holds up the partition, and not only its key
    """

    def __init__(
        self,
        partition: TopicPartition,
        limits: Limits,
        *,
        watch: OutageWatch,
        shared_streak: Streak,
        clock: Clock,
        last_lone_offset: int,
        find_function: FindFunction,
        orders_all_keys: bool,
    ) -> None:
        self.partition = partition
        self.backlog = Backlog(is_parallel=limits.parallel > 1)
        self.waiting: WaitingKeys | WaitingPartition
        self.waiting = WaitingKeys(self.backlog, shared_streak, limits.parallel, find_function)
        self._find_function = find_function
        self._orders_all_keys = orders_all_keys
        self._limits = limits
        self._watch = watch
        self._shared_streak = shared_streak
        self._clock = clock
        self._last_lone_offset = last_lone_offset
        self._batch_size = limits.batch
        self._call_count = 0
        self._storing_keys: set[Key] = set()  # of the calls that have no slot any more, and only store their results
        self._calls_max = limits.parallel
        self._last_started_offset = NO_OFFSET
        self._last_startable_offset = math.inf
        self.is_scheduled = False
        self.is_removed = False
        self.is_limited = False
        """Whether it must not be read, because too much depends on its waiting records."""

    @property
    def free_count(self) -> int:
        """The number of records that are not done, and not in the line of a held key."""
        return len(self.backlog.unfinished) - self.backlog.held_count

    @property
    def is_blocked(self) -> bool:
        """Whether all records wait for one, although those with other keys may be able to succeed."""
        waiting = self.waiting
        return isinstance(waiting, WaitingPartition) and waiting.has_outage and not waiting.away_keys

    def is_trial(self, offset: int) -> bool:
        """Return whether a running record has passed one that it would have to wait for."""
        return isinstance(self.waiting, WaitingPartition) and self.waiting.is_trial(offset)

    def is_full(self, *, was_full: bool) -> bool:
        """Return whether the partition must not be read now. Single records wait until half of them are done."""
        if self.is_limited:
            return True
        if was_full and self._limits.batch == 1:
            has_enough = self.free_count > self._limits.in_flight_max // 2
        else:
            has_enough = self.free_count >= self._limits.in_flight_max
        return has_enough and not self.waiting.is_throttled  # else only newer records may succeed

    def may_start(self) -> bool:
        """Return False if `choose` is sure to return None. This is quicker."""
        return self._call_count < self._calls_max and bool(self.backlog.ready or self.backlog.has_held)

    def choose(self) -> Item | None:
        """Return the first record of the call that may start now, or None."""
        item = self._find_next()
        if item is not None and self._limits.batch_wait_ms and self._compute_batch_due_ms(item) > self.now_ms():
            return None
        return item

    def compute_due_ms(self) -> int | None:
        """Return when time alone can let another call start, on the clock of `now_ms`."""
        if self.is_removed:
            return None
        due_ms = self.waiting.due_ms
        if self._limits.batch > 1 and not self.is_scheduled and (item := self._find_next()):
            batch_due_ms = self._compute_batch_due_ms(item)
            return batch_due_ms if due_ms is None else min(due_ms, batch_due_ms)
        return due_ms

    def note_arrival(self, item: Item) -> None:
        """Note that a record was added to a backlog that `has_held`."""
        self.waiting.note_arrival(item)
        self._watch.note_busy((self.partition, item.key))

    def begin_call(self, first: Item) -> list[Item]:
        """Take the records of the call that begins with the result of `choose`."""
        if self._batch_size == 1 or self._is_unbatched(first):
            self.backlog.take(first)
            items = [first]
        else:
            items = self.backlog.take_batch(self._batch_size, has_gaps=self._limits.batch_has_gaps)
        if self.backlog.has_held:
            for item in items:
                self.waiting.note_start(item)
        self._call_count += 1
        self._calls_max = 1 if first.offset <= self._last_lone_offset else self._limits.parallel
        self._last_started_offset = max(self._last_started_offset, first.offset)
        return items

    def end_call(self, items: list[Item], began_s: float, not_done: NotDone | None = None) -> list[Item]:
        """Let further calls start, and return those of a call's records that need no other one."""
        self.free_slot(items)
        if self._batch_size < self._limits.batch:
            self._batch_size = min(2 * self._batch_size, self._limits.batch)
        if not_done is None and not (self._watch.failed_keys or self.backlog.has_held):
            self._shared_streak.count = 0
            return items
        duration_ms = math.ceil((self._clock.now_s() - began_s) * 1000)
        done_items = self._sort_out(items, not_done or NotDone(()), duration_ms)
        if self._has_failed(items[0]):
            self.waiting.yield_until(self.now_ms() + duration_ms)
        for item in done_items:
            if not self._has_failed(item):
                self._watch.forget((self.partition, item.key))
        return done_items

    def free_slot(self, items: list[Item]) -> None:
        """Let further calls start, whatever has become of the records of this one."""
        key = items[0].key
        if key in self._storing_keys:
            self._storing_keys.remove(key)
        else:
            self._call_count -= 1
        self.backlog.unlock(key)

    def free_slot_for_other_keys(self, item: Item) -> None:
        """Let calls with other keys start, while that of this record stores its result. Call `end_call` later."""
        self._call_count -= 1
        self._storing_keys.add(item.key)

    def stop(self, *, drains: bool) -> None:
        """Start no more calls. If it `drains`, records before the last started one still run, for the commit."""
        self.is_removed = True
        self._last_startable_offset = self._last_started_offset if drains else NO_OFFSET

    def now_ms(self) -> int:
        return round(self._clock.now_s() * 1000)

    # --- inside --------------------------------------------------------------------------------------------------

    def _find_next(self) -> Item | None:
        if self._call_count >= self._calls_max:
            return None
        backlog = self.backlog
        if not backlog.has_held:
            item = backlog.ready[0] if backlog.ready else None
        elif self.is_removed:  # the commit notes what is done
            return None
        else:
            item = self.waiting.choose(self.now_ms())
        if item is None or item.offset > self._last_startable_offset or item.key in self._storing_keys:
            return None
        return None if self._call_count and item.offset <= self._last_lone_offset else item

    def _is_unbatched(self, item: Item) -> bool:
        is_in_turn = self.backlog.ready[:1] == [item]
        return item.offset <= self._last_lone_offset or not is_in_turn or self.waiting.is_throttled

    def _compute_batch_due_ms(self, item: Item) -> int:
        """Return when the batch that begins with this record has waited long enough for more."""
        was_started = item.offset <= self._last_started_offset
        if self.free_count >= self._batch_size or was_started or self._is_unbatched(item):
            return 0
        return round(item.arrived_s * 1000) + self._limits.batch_wait_ms

    def _has_failed(self, item: Item) -> bool:
        return item.key in self.backlog.held_keys

    def _sort_out(self, items: list[Item], not_done: NotDone, duration_ms: int) -> list[Item]:
        """Put back the records that are not done, let the keys of failed ones wait, and return the other records."""
        failures = {failure.record.offset: failure for failure in not_done.failures}
        left_offsets = not_done.offsets
        done_items = [item for item in items if item.offset not in left_offsets]
        left_items = [item for item in items if item.offset in left_offsets]
        if left_items and not self.backlog.held_keys:
            self.waiting = self._choose_waiting(left_items[0])
        for item in left_items:
            self.backlog.put_back(item)
            self._batch_size = 1  # so that a record which is at fault soon fails alone
        for item in done_items:
            self.waiting.note_done(item, is_at_fault=self._watch.is_at_fault((self.partition, item.key)))
        for item in left_items:
            if failure := failures.get(item.offset):
                item.record = failure.record
                self.waiting.note_failure(item, self._build_wait(failure), duration_ms)
                if failure.outcome is FailureOutcome.SUSPECT:
                    self._note_suspect(item)
        self.waiting.note_end(items)
        return done_items

    def _choose_waiting(self, first_failed: Item) -> WaitingKeys | WaitingPartition:
        """Return what decides while records wait. `WaitingKeys` has its own rule for those without a key.

        A change begins with a new object, because the one that was replaced has not seen its records end.
        """
        blocks_partition = self._orders_all_keys and first_failed.record.key is not None
        if blocks_partition == isinstance(self.waiting, WaitingPartition):
            return self.waiting
        if blocks_partition:
            return WaitingPartition(self.backlog, self._find_function)
        return WaitingKeys(self.backlog, self._shared_streak, self._limits.parallel, self._find_function)

    def _note_suspect(self, item: Item) -> None:
        if self.backlog.count_records(item.key) > 1:
            self._watch.note_busy((self.partition, item.key))
        # `Executor.wake_suspects` may have come between the judging of the record and the end of its call.
        if self._watch.is_answered((self.partition, item.key)):
            self.waiting.wake(item.key, is_cleared=False)

    def _build_wait(self, failure: Failure) -> Wait:
        return Wait(
            offset=failure.record.offset,
            outcome=failure.outcome,
            reason=failure.reason,
            attempts=failure.attempts,
            since_ms=self._clock.now_ms(),
            due_ms=self.now_ms() + round(failure.delay_s * 1000),
        )
