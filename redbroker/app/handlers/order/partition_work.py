"""What the executor knows of one partition: which call may start, and what the end of a call means for its records."""

import math
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Literal, NamedTuple

from redbroker.app.calls.outage_watch import FailureOutcome, OutageWatch
from redbroker.app.handlers.order.backlog import Backlog
from redbroker.app.handlers.order.item import Item, Key
from redbroker.app.handlers.order.waiting_batches import WaitingBatches
from redbroker.app.handlers.order.waiting_keys import WaitingKeys
from redbroker.app.handlers.order.waiting_partition import WaitingPartition
from redbroker.app.handlers.order.waits import FindFunction, Streak, Wait, find_cause
from redbroker.base.types import TopicPartition
from redbroker.client.clock import Clock
from redbroker.client.failure_headers import has_at_fault_header
from redbroker.client.types import ConsumerRecord
from redbroker.engine.rules.used_attempts import UsedAttempts


class Failure(NamedTuple):
    """`record` must wait in front of its key, with so many `attempts` used: for `delay_s` if the last has counted."""

    record: ConsumerRecord
    outcome: FailureOutcome
    reason: str
    attempts: int
    delay_s: float = 0.0
    refusal: str = ""
    """Why its dead letter or its copy for a retry topic cannot be stored, if it waits for that."""
    is_limited: bool = False
    """Whether it waits for one of a limited number of attempts. Then the next owner of the partition must know that."""


class NotDone(BaseException):
    """Ends a call that leaves records to do: those of `failures`, and `others`, which need not wait.

    Like a cancellation, it is no `Exception`: spans do not report it, and the delivery of a record does not count.

    parts  after a batch has failed: the records of each of these run together, and with no others
    """

    def __init__(
        self,
        failures: Sequence[Failure],
        others: Sequence[ConsumerRecord] = (),
        parts: Sequence[Sequence[ConsumerRecord]] = (),
    ) -> None:
        super().__init__()
        self.failures = failures
        self.others = list(others)
        self.parts = parts

    @property
    def offsets(self) -> set[int]:
        """The offsets of all records that are left to do."""
        return {failure.record.offset for failure in self.failures} | {record.offset for record in self.others}


def raise_if_waiting(failure: Failure | None) -> None:
    """End the call with `NotDone` if a record must wait. None stands for one that is done."""
    if failure is not None:
        raise NotDone([failure]) from None


class Limits(NamedTuple):
    """How the calls of a subscription are made.

    parallel              calls that run at once in a partition
    concurrency           calls that run at once in all partitions
    in_flight_max         records at which a partition is full, without those of waiting keys
    batch                 the most records in a call
    batch_wait_ms         how long the oldest record waits for a full batch
    key_waits_for_result  whether the next record of a key starts only when the result of the one before it is stored
    """

    parallel: int
    concurrency: int
    in_flight_max: int
    batch: int = 1
    batch_wait_ms: int = 0
    key_waits_for_result: bool = False


Phase = Literal["running", "draining", "stopped"]
"""Which calls a partition starts: all; only those before the last started one, so that a commit covers that; none."""


class PartitionWork:
    """The backlog and the calls of one partition.

    first_offset     that of its first record
    shared_streak    the failures in a row of all partitions of the subscription
    alone_end        records before this offset run alone, because an earlier member may have died of one of them
    orders_all_keys  whether a record with a key that waits holds up the partition, and not only its key
    on_wait          called when a key begins or ends to wait
    """

    def __init__(
        self,
        partition: TopicPartition,
        first_offset: int,
        limits: Limits,
        *,
        watch: OutageWatch,
        shared_streak: Streak,
        clock: Clock,
        alone_end: int,
        find_function: FindFunction,
        orders_all_keys: bool,
        on_wait: Callable[[], object],
    ) -> None:
        self.partition = partition
        self._limits = limits
        self._watch = watch
        self._shared_streak = shared_streak
        self._clock = clock
        self._run_alone_end = alone_end
        self._find_function = find_function
        self._orders_all_keys = orders_all_keys
        self._on_wait = on_wait

        self.backlog = Backlog(first_offset, is_parallel=limits.parallel > 1)
        self.waiting: WaitingKeys | WaitingPartition
        """Chooses the next record instead of the backlog, from a failure until all records are done."""
        if limits.batch > 1:
            self.waiting = WaitingBatches(self.backlog, shared_streak, find_function, limits.batch)
        else:
            self.waiting = WaitingKeys(self.backlog, shared_streak, limits.parallel, find_function)
        self._phase: Phase = "running"
        self._batch_size = limits.batch  # it falls to 1 in an outage, and doubles with each call
        self._slot_count = limits.parallel  # how many calls may run now: 1 while a record runs alone
        self._used_slots = 0
        self._stopped_keys = Counter[Key]()  # by the number of calls whose end they wait for
        self._started_end = 0  # the first record of each call so far lies before this offset

    @property
    def is_removed(self) -> bool:
        """Whether this member is giving the partition up, or has done so."""
        return self._phase != "running"

    @property
    def unheld_count(self) -> int:
        """The number of records that are not done, without those of keys that wait after a failure."""
        return len(self.backlog.unfinished) - self.backlog.held_count

    @property
    def is_blocked(self) -> bool:
        """Whether all records wait for one, although those with other keys may be able to succeed."""
        waiting = self.waiting
        return isinstance(waiting, WaitingPartition) and waiting.has_outage and not waiting.away_keys

    def is_waiting(self, key: Key) -> bool:
        """Return whether the first record of a key has failed, or its records are held for such a failure."""
        return key in self.waiting.waits or key in self.backlog.held_keys

    def is_trial(self, offset: int) -> bool:
        """Return whether a running record has passed one that it would have to wait for."""
        return isinstance(self.waiting, WaitingPartition) and self.waiting.is_trial(offset)

    def is_full(self, *, was_full: bool) -> bool:
        """Return whether the partition has enough records, so that it must not be read now.

        Records of keys that wait after a failure do not count. Without batches, one that `was_full` stays so until half
        of them are done. That saves pauses of the consumer.
        """
        if was_full and self._limits.batch == 1:
            has_enough = self.unheld_count > self._limits.in_flight_max // 2
        else:
            has_enough = self.unheld_count >= self._limits.in_flight_max
        return has_enough and not self.waiting.seeks_good_record  # if those records fail, only newer ones may succeed

    def may_start(self) -> bool:
        """Return False if `choose` is sure to return None: no slot is free, or no record is there. This is quicker."""
        return self._used_slots < self._slot_count and bool(self.backlog.ready or self.backlog.is_after_failure)

    def choose(self) -> Item | None:
        """Return the first record of the call that may start now, or None. A batch may first wait for more records."""
        item = self._find_next()
        if item is not None and self._limits.batch_wait_ms and self._compute_batch_due_ms(item) > self.now_ms():
            return None
        return item

    def compute_due_ms(self, *, is_scheduled: bool) -> int | None:
        """Return when time alone can let another call start, on the clock of `now_ms`. None if it cannot.

        That is when a failed record may run again, or when a batch has waited long enough for more records.

        is_scheduled  whether the partition waits for its turn to start a call. Then its next batch needs no timer
        """
        if self._phase != "running":
            return None
        due_ms = self.waiting.due_ms
        if self._limits.batch > 1 and not is_scheduled and (item := self._find_next()):
            batch_due_ms = self._compute_batch_due_ms(item)
            return batch_due_ms if due_ms is None else min(due_ms, batch_due_ms)
        return due_ms

    def now_ms(self) -> int:
        """Return the time on the app's monotonic clock."""
        return round(self._clock.now_s() * 1000)

    # --- events --------------------------------------------------------------------------------------------------

    def note_arrival(self, item: Item) -> None:
        """Note that a record was added to the backlog while others may wait after a failure."""
        self.waiting.note_arrival(item)
        self._watch.note_busy((self.partition, item.key))

    def continue_wait(self, item: Item, failure: Failure) -> None:
        """Let the newest record of the backlog wait without a call, because it has failed for an earlier owner.

        If an earlier record of its key is not done, it just waits for that one, and only keeps its attempts.
        """
        backlog = self.backlog
        backlog.note_failure()
        if backlog.lines[item.key][0] is item and item.key not in backlog.running_keys:
            self._prepare_waiting(item, is_outage=False)
            self._begin_wait(item, failure, failed_ms=self.now_ms(), duration_ms=0, is_inherited=True)
            self._on_wait()
        else:
            self._note_attempts(failure)
            self.note_arrival(item)

    def begin_call(self, first: Item) -> list[Item]:
        """Take a slot for the call that begins with the result of `choose`, and return its records.

        A record that an earlier member may have died of runs alone, so that another death can be blamed on it.
        """
        if self._limits.batch == 1:
            self.backlog.take(first)
            items = [first]
        else:
            items = self._take_batch(first)
        if self.backlog.is_after_failure:
            for item in items:
                self.waiting.note_start(item)
        self._used_slots += 1
        self._slot_count = 1 if first.offset < self._run_alone_end else self._limits.parallel
        self._started_end = max(self._started_end, first.offset + 1)
        return items

    def note_batch_call(self, items: list[Item], *, has_raised: bool) -> None:
        """Note whether a batch handler has raised or returned, in the running call of these records."""
        if isinstance(self.waiting, WaitingBatches):
            self.waiting.note_call(items[0], has_raised=has_raised)

    def end_call(self, items: list[Item], began_s: float, not_done: NotDone | None = None) -> list[Item]:
        """Free the slot of a call, put back its records that are `not_done`, and return the others.

        The caller finishes those in the backlog. `began_s` is the start of the call, on the app's monotonic clock.
        A key is held while it waits after a failure. Of the other keys, the outage watch forgets earlier failures.
        """
        self.free_slot(items)
        if self._batch_size < self._limits.batch:  # an outage has cut it to 1
            self._batch_size = min(2 * self._batch_size, self._limits.batch)
        if not_done is None and not (self._watch.failed_keys or self.backlog.is_after_failure):  # nothing waits
            if self._shared_streak.count:  # a success ends the failures in a row of all partitions
                self._shared_streak.end()
            return items
        earlier_wait_count = len(self.waiting.waits)
        duration_ms = math.ceil((self._clock.now_s() - began_s) * 1000)
        done_items = self._update_waits(items, not_done or NotDone(()), duration_ms)
        if items[0].key in self.backlog.held_keys:  # the healthy keys now get as much time as this failed one has had
            self.waiting.yield_until(self.now_ms() + duration_ms)
        for item in done_items:
            if item.key not in self.backlog.held_keys:
                self._watch.forget((self.partition, item.key))
        if len(self.waiting.waits) != earlier_wait_count:
            self._on_wait()  # so that operators get a new report of the waiting keys
        return done_items

    def end_waits(self, keys: Collection[Key]) -> None:
        """Let these keys run from their first record on, because earlier records are back in the backlog."""
        if isinstance(self.waiting, WaitingPartition):  # it has chosen records that may not be the first any more
            for key in list(self.backlog.held_keys):
                self.backlog.let_go(key)
            self.waiting = WaitingKeys(self.backlog, self._shared_streak, self._limits.parallel, self._find_function)
        for key in keys:
            self.waiting.forget(key)
            self._watch.forget((self.partition, key))
        self._on_wait()

    def free_slot(self, items: list[Item]) -> None:
        """Let further calls start, also with the key of this one, whatever has become of its records."""
        self._used_slots -= 1
        if self.backlog.running_keys:  # the check saves a call for most records
            for item in items:
                self.backlog.unlock(item.key)

    def put_back_released(self, items: list[Item], not_done: NotDone) -> None:
        """Put back a record whose call has failed after `end_call`, or must run again behind such a record."""
        self._update_waits(items, not_done, duration_ms=0)
        self._on_wait()

    def stop_key(self, key: Key) -> None:
        """Start no record of a key until `resume_key` has been called as often."""
        self._stopped_keys[key] += 1
        if self.backlog.is_parallel:  # so the records of other keys pass it
            self.backlog.lock(key)

    def resume_key(self, key: Key) -> None:
        """Undo one call of `stop_key`."""
        self._stopped_keys[key] -= 1
        if self._stopped_keys[key] > 0:
            return
        del self._stopped_keys[key]
        self.backlog.unlock(key)
        wait = self.waiting.waits.get(key)
        if wait is not None and wait.due_ms <= self.now_ms():  # its backoff has ended while a later record was running
            self.waiting.probe(key)

    def drain(self) -> None:
        """Start only the records before the last started one, so that the last commit can cover that."""
        self._phase = "draining"

    def stop(self) -> None:
        """Start no more calls."""
        self._phase = "stopped"

    # --- inside --------------------------------------------------------------------------------------------------

    def _find_next(self) -> Item | None:
        """Return the record that may start now if it need not wait for a fuller batch, or None.

        A partition that is being given up drains: it starts only records before the last started one, so that its last
        commit can cover that one.
        """
        if self._used_slots >= self._slot_count:
            return None
        backlog = self.backlog
        if not backlog.is_after_failure:
            item = backlog.ready[0] if backlog.ready else None
        elif self._phase == "running":
            item = self.waiting.choose(self.now_ms())
        else:  # nothing drains behind a failed record: the metadata of the last commit says what is done there
            return None
        if item is None or item.key in self._stopped_keys:
            return None
        if self._phase != "running" and (self._phase == "stopped" or item.offset >= self._started_end):
            return None
        if self._used_slots and item.offset < self._run_alone_end:  # an earlier member may have died of it
            return None
        return item

    def _take_batch(self, first: Item) -> list[Item]:
        """Remove and return the records of a batch handler's next call, which includes the result of `choose`."""
        if not self._is_unbatched(first):
            return self.backlog.take_batch(self._batch_size)
        assert isinstance(self.waiting, WaitingBatches)
        items = self.waiting.list_retries(first, self._run_alone_end) or [first]
        for item in items:
            self.backlog.take(item)
        return items

    def _is_unbatched(self, item: Item) -> bool:
        """Return whether no ready records join a record: after a member's death, out of its order, or in an outage."""
        is_in_turn = self.backlog.ready[:1] == [item]
        return item.offset < self._run_alone_end or not is_in_turn or self.waiting.seeks_good_record

    def _compute_batch_due_ms(self, item: Item) -> int:
        """Return when the batch that begins with this record has waited long enough for more; 0 if it need not wait.

        It need not without `batch_wait`, with enough records, if it comes again after a failure, or if it runs alone.
        """
        was_started = item.offset < self._started_end or item.part is not None
        if item.arrived_s is None or self.unheld_count >= self._batch_size or was_started or self._is_unbatched(item):
            return 0
        return round(item.arrived_s * 1000) + self._limits.batch_wait_ms

    def _update_waits(self, items: list[Item], not_done: NotDone, duration_ms: int) -> list[Item]:
        """Put back the records of a call that are not done, let the keys of failed ones wait, and return the others.

        A record of a batch can be left without having failed. A record also counts as done if it has gone to a retry or
        dead-letter topic. `is_at_fault` then says that its own data caused the error, so that it shows no outage.
        """
        failures = {failure.record.offset: failure for failure in not_done.failures}
        left_offsets = not_done.offsets
        done_items = [item for item in items if item.offset not in left_offsets]
        left_items = [item for item in items if item.offset in left_offsets]
        is_outage = all(failure.outcome is not FailureOutcome.COUNTS for failure in not_done.failures)
        if left_items:
            self._prepare_waiting(left_items[0], is_outage=is_outage)
        for item in left_items:
            self.backlog.put_back(item)
        if left_items and is_outage and not not_done.parts:
            self._batch_size = 1  # only a record that is alone can show whether it is at fault
        if isinstance(self.waiting, WaitingBatches):
            self.waiting.note_left(left_items, not_done.parts, failures.keys())
        for item in done_items:
            self.waiting.note_done(item, is_at_fault=self._watch.is_at_fault((self.partition, item.key)))
        failed_ms = self.now_ms()  # one time for all, so that the records of a batch are due together
        for item in left_items:
            if failure := failures.get(item.offset):
                self._begin_wait(item, failure, failed_ms=failed_ms, duration_ms=duration_ms)
        self.waiting.note_end(items)  # last, because it chooses the next record to try from the state above
        return done_items

    def _prepare_waiting(self, first_failed: Item, *, is_outage: bool) -> None:
        """Set `waiting` to the rule by which a failed record is about to wait."""
        if not is_outage and isinstance(self.waiting, WaitingPartition):  # it may wait for days, so only with its key
            for key in list(self.backlog.held_keys):
                self.backlog.let_go(key)
        if not self.backlog.held_keys:  # no key waits yet: decide whether keys or the partition wait
            self.waiting = self._choose_waiting(first_failed, is_outage=is_outage)

    def _choose_waiting(self, first_failed: Item, *, is_outage: bool) -> WaitingKeys | WaitingPartition:
        """Return the rule for what runs after this failure: the whole partition waits, or only the keys that fail.

        `WaitingKeys` has its own rule for records without a key. The present object stays if it is of the right kind.
        A change begins with a new object, because the one that was replaced has not seen its records end.
        """
        blocks_partition = is_outage and self._orders_all_keys and first_failed.record.key is not None
        if blocks_partition == isinstance(self.waiting, WaitingPartition):
            return self.waiting
        if blocks_partition:
            return WaitingPartition(self.backlog, self._find_function)
        return WaitingKeys(self.backlog, self._shared_streak, self._limits.parallel, self._find_function)

    def _begin_wait(
        self, item: Item, failure: Failure, *, failed_ms: int, duration_ms: int, is_inherited: bool = False
    ) -> None:
        """Let a failed record, which is back in the backlog, wait in front of its key. Its call took `duration_ms`."""
        item.replace_record(failure.record)
        earlier_wait = self.waiting.waits.get(item.key)
        wait = Wait(
            offset=failure.record.offset,
            outcome=failure.outcome,
            reason=failure.reason,
            cause=find_cause(failure.reason),
            attempts=failure.attempts,
            since_ms=self._clock.now_ms() if earlier_wait is None else earlier_wait.since_ms,
            due_ms=failed_ms + round(failure.delay_s * 1000),
            refusal=failure.refusal,
            is_inherited=is_inherited,
        )
        self.waiting.note_failure(item, wait, duration_ms)
        if failure.outcome is FailureOutcome.SUSPECT:  # an error of `outage_on`: the server's fault, or the record's
            self._sync_with_watch(item.key)
        if failure.is_limited:
            self._note_attempts(failure)

    def _note_attempts(self, failure: Failure) -> None:
        """Let the next commit store how many attempts a record has used, and when its next one is due."""
        due_ms = self._clock.now_ms() + round(failure.delay_s * 1000)
        used = UsedAttempts(
            attempts=failure.attempts,
            due_s=math.ceil(due_ms / 1000),
            cause=find_cause(failure.reason),
            is_at_fault=has_at_fault_header(failure.record),
        )
        self.backlog.note_attempts(failure.record.offset, used)

    def _sync_with_watch(self, key: Key) -> None:
        """Bring a key that has just failed with an error of `outage_on` up to date with `OutageWatch`.

        The watch must know whether more records wait behind it. And it may have asked for the key's next call before
        this one had ended, when `Executor.wake_suspects` could not start it.
        """
        if self.backlog.count_records(key) > 1:
            self._watch.note_busy((self.partition, key))
        if self._watch.is_answered((self.partition, key)):
            self.waiting.wake(key, is_cleared=False)
