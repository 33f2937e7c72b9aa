"""Runs the calls of a subscription concurrently, in order per key, and reports which offsets may be committed.

    submit ──► backlog of the partition ──► a task for each call ──► done, in any order
                  ▲                               │
                  └──── its key waits ◄─── NotDone┘

Each partition starts a call in turn. One with too many records is full, and the caller pauses it. So a slow handler
delays no other partition.

A record that waits has no task. So it counts for no limit, it is not stuck, and `remove` does not wait for it.
"""

import asyncio
import contextlib
import contextvars
import heapq
import itertools
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from redbroker.app.calls.outage_watch import FailureOutcome, OutageWatch
from redbroker.app.handlers.order.backlog import Backlog
from redbroker.app.handlers.order.item import Item, Key
from redbroker.app.handlers.order.key_guard import RunningHandler
from redbroker.app.handlers.order.partition_work import Failure, Limits, NotDone, PartitionWork
from redbroker.app.handlers.order.waits import FindFunction, Streak, Wait
from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.types import TopicPartition
from redbroker.client.clock import Clock
from redbroker.client.types import ConsumerRecord


class WaitingKey(NamedTuple):
    """A failed record at `offset`, for which `record_count` records wait, including itself."""

    partition: TopicPartition
    offset: int
    key: bytes | None
    since_ms: int
    attempts: int
    reason: str
    record_count: int
    is_outage: bool
    backoff_left_ms: int
    refusal: str
    is_inherited: bool


@dataclass(slots=True)
class _Call:
    """A call that has not ended, with its partition and its records."""

    work: PartitionWork
    items: list[Item]
    began_s: float
    """When it began, on the app's clock, which a test can advance."""
    timed_from_s: float
    """Since when it counts for `Executor.oldest_s`, in real time."""
    is_in_vain: bool = False
    """Whether its records must run again whatever its outcome, because an earlier one of their keys does."""
    stops_key: bool = False
    """Whether no record of its key may start before it has ended, although it is released."""


@dataclass(slots=True)
class _Timer:
    """A task that looks at a partition again at `due_ms`."""

    due_ms: int
    task: asyncio.Task[None]
    has_started: bool = False


class Executor:
    """Calls `handle` with the records of one call. They are done when it returns, and some are not after `NotDone`.

    Another exception stops the executor: `submit` and `wait_for_failure` raise it, and its records are not done.

    find_alone_end   returns the offset before which the records of a partition run alone
    find_function    returns what stands for the function that handles a record
    orders_all_keys  returns whether a record that waits holds up its whole partition
    on_full_change   called with a partition that has entered or left `full_partitions`
    on_wait          called when a key begins or ends to wait
    on_last_call     called when a call has ended and no other one starts, while released ones still run
    now_s            measures how long calls take, also if `clock` is that of a test
    """

    def __init__(
        self,
        handle: Callable[[list[ConsumerRecord]], Coroutine[Any, Any, None]],
        limits: Limits,
        *,
        watch: OutageWatch,
        clock: Clock,
        find_alone_end: Callable[[TopicPartition], int] = lambda _: 0,
        find_function: FindFunction = lambda _: None,
        orders_all_keys: Callable[[TopicPartition], bool] = lambda _: False,
        on_full_change: Callable[[TopicPartition], None] = lambda _: None,
        on_wait: Callable[[], object] = lambda: None,
        on_last_call: Callable[[], object] = lambda: None,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self._handle = handle
        self._limits = limits
        self._watch = watch
        self._clock = clock
        self._find_alone_end = find_alone_end
        self._find_function = find_function
        self._orders_all_keys = orders_all_keys
        self._on_full_change = on_full_change
        self._on_wait = on_wait
        self._on_last_call = on_last_call
        self._now_s = now_s
        self._streak = Streak()
        self._context = contextvars.copy_context()  # of the task that submits. Calls get copies of it
        self.failure: BaseException | None = None
        """The exception that has stopped the executor."""

        # The partitions.
        self._works: dict[TopicPartition, PartitionWork] = {}
        self.partitions = self._works.keys()
        self.full_partitions: set[TopicPartition] = set()
        """Those that must not be read now."""
        self._limited_partitions: set[TopicPartition] = set()  # full whatever they contain
        self._scheduled: OrderedDict[PartitionWork, None] = OrderedDict()  # waiting for their turn to start a call
        self._timers: dict[PartitionWork, _Timer] = {}

        # The calls.
        self._running: dict[asyncio.Task[None], _Call] = {}  # the oldest first
        self._released: set[asyncio.Task[None]] = set()  # they only store a result, and count for no limit
        self._cancelled: set[asyncio.Task[None]] = set()  # by `remove`
        self._call_ended = asyncio.Event()
        self._failed = asyncio.Event()

    # --- state ---------------------------------------------------------------------------------------------------

    @property
    def in_flight(self) -> int:
        """The number of records that are submitted and not done. Of removed partitions, only the running ones."""
        count = sum(len(work.backlog.unfinished) for work in self._works.values() if not work.is_removed)
        return count + sum(len(call.items) for call in self._running.values() if call.work.is_removed)

    @property
    def oldest_s(self) -> float:
        """How long the longest-running call has been running, in seconds; 0 if none runs."""
        now_s = self._now_s()
        return max((now_s - call.timed_from_s for call in self._running.values()), default=0.0)

    @property
    def is_idle(self) -> bool:
        """Whether no call runs or is due."""
        if self._running:
            return False
        return all(timer.has_started and timer.due_ms > work.now_ms() for work, timer in self._timers.items())

    @property
    def waiting_key_count(self) -> int:
        """The number of keys whose first record has failed."""
        return sum(len(work.waiting.waits) for work in self._works.values())

    @property
    def held_back(self) -> int:
        """The number of records that are not done because the first one of their key is being retried."""
        return sum(
            work.backlog.count_records(key)
            for work in self._works.values()
            for key, wait in work.waiting.waits.items()
            if wait.outcome is FailureOutcome.COUNTS
        )

    @property
    def outage_partitions(self) -> set[TopicPartition]:
        """The partitions with a record that waits for an outage."""
        return {partition for partition, work in self._works.items() if work.waiting.has_outage}

    @property
    def is_blocked(self) -> bool:
        """Whether a record holds up the other keys of its partition, to keep their order."""
        return any(work.is_blocked for work in self._works.values())

    def now_ms(self) -> int:
        """Return the time on the clock of `Wait.since_ms`."""
        return self._clock.now_ms()

    def is_trial(self, record: ConsumerRecord) -> bool:
        """Return whether a running record has passed one that it would have to wait for."""
        work = self._works.get(TopicPartition(record.topic, record.partition))
        return work is not None and work.is_trial(record.offset)

    def list_waiting(self, limit: int) -> list[WaitingKey]:
        """Return up to `limit` keys whose first record has failed, those that have waited longest first."""
        by_partition = map(_describe_waits, self._works.values())
        return list(itertools.islice(heapq.merge(*by_partition, key=lambda key: key.since_ms), limit))

    def iter_waits(self) -> Iterator[tuple[PartitionWork, Key, Wait]]:
        """Yield all keys whose first record has failed, in no order, as the arguments of `describe_wait`."""
        for work in self._works.values():
            for key, wait in work.waiting.waits.items():
                yield work, key, wait

    def list_works(self) -> list[PartitionWork]:
        """Return the work of each partition."""
        return list(self._works.values())

    def list_running(self) -> list[tuple[asyncio.Task[None], list[ConsumerRecord]]]:
        """Return the task and the records of each call that has not ended, the oldest first."""
        return [(task, [item.record for item in call.items]) for task, call in self._running.items()]

    def list_first_waiting(self) -> list[ConsumerRecord]:
        """Return the first record of each key, or of each partition, that waits for its call. They show the lag."""
        records = []
        for work in self._works.values():
            backlog = work.backlog
            if backlog.lines:  # a queue for each key
                records += [line[0].record for line in backlog.lines.values()]
            elif backlog.ready:  # its records are not sorted by key
                records.append(backlog.ready[0].record)
        return records

    def note_broken(self, partition: TopicPartition, offset: int) -> None:
        """Note that a submitted record stands for a batch that cannot be decoded."""
        self._works[partition].backlog.note_broken(offset)

    def get_backlogs_after_failure(self) -> dict[TopicPartition, Backlog]:
        """Return the backlogs of the partitions in which a record has failed since all were last done."""
        return {partition: work.backlog for partition, work in self._works.items() if work.backlog.is_after_failure}

    def find_failed_before(self, record: ConsumerRecord) -> int | None:
        """Return the offset of an earlier record of the partition that has failed and is not done, or None."""
        work = self._works.get(TopicPartition(record.topic, record.partition))
        if work is None or work.backlog.unfinished[0] == record.offset:
            return None
        return next((wait.offset for wait in work.waiting.waits.values() if wait.offset < record.offset), None)

    def is_in_vain(self) -> bool:
        """Return whether the records of the current task will run again, behind an earlier one of their keys."""
        task = asyncio.current_task()
        assert task is not None
        return self._running[task].is_in_vain

    def has_cancelled(self, task: asyncio.Task[Any]) -> bool:
        """Return whether `remove` has cancelled the task of this call."""
        return task in self._cancelled

    def committable(self) -> dict[TopicPartition, int]:
        """Return the offset to commit for each partition with a finished record: every record below it is done."""
        return _collect_committable(self._works.values())

    def all_done(self, partition: TopicPartition) -> bool:
        """Return whether every submitted record of this partition is done."""
        return not self._works[partition].backlog.unfinished

    # --- commands ------------------------------------------------------------------------------------------------

    def add_partition(self, partition: TopicPartition, first_offset: int) -> Backlog:
        """Begin to handle a partition at its first record, and return its backlog, which outlasts `remove`."""
        self._context = contextvars.copy_context()
        work = PartitionWork(
            partition,
            first_offset,
            self._limits,
            watch=self._watch,
            shared_streak=self._streak,
            clock=self._clock,
            alone_end=self._find_alone_end(partition),
            find_function=self._find_function,
            orders_all_keys=self._orders_all_keys(partition),
            on_wait=self._on_wait,
        )
        self._works[partition] = work
        return work.backlog

    def submit(self, partition: TopicPartition, key: Key, record: ConsumerRecord, end_offset: int) -> None:
        """Queue a record that ends before `end_offset`. It starts when the earlier records of its key are done.

        A partition with too many unfinished records becomes full, which pauses its reading. Raises the exception that
        has stopped the executor, if there is one.
        """
        if self.failure is not None:
            raise self.failure
        work = self._works[partition]
        backlog = work.backlog
        arrived_s = self._clock.now_s() if self._limits.batch_wait_ms else None
        item = Item(record.offset, key, record, arrived_s)
        backlog.add(item, end_offset)
        ready_count = len(backlog.ready)
        if backlog.is_after_failure:  # keys may wait after failures, and the record may change which one is next
            work.note_arrival(item)
            self._reschedule(work)
        elif ready_count == self._limits.batch:  # just enough for a call. With more, a call's end starts the next
            self._reschedule(work)
        elif ready_count == 1:  # it begins a batch. Even without a wait, a timer lets the rest of this poll join it
            self._set_timer(work)
        if len(backlog.unfinished) >= self._limits.in_flight_max and partition not in self.full_partitions:
            self._update_full(work)

    def submit_failed(self, partition: TopicPartition, key: Key, failure: Failure, end_offset: int) -> None:
        """Queue a record that has failed for an earlier owner of the partition. Its key waits as `failure` says."""
        work = self._works[partition]
        item = Item(failure.record.offset, key, failure.record)
        work.backlog.add(item, end_offset)
        work.continue_wait(item, failure)
        self._reschedule(work)

    def release(self) -> bool:
        """Let the next call start while the caller's task still stores its result. Return whether one did.

        From now on, that task does not count for the limits, and later records of its key may start. If it fails after
        all, it must call `take_back_later_calls`.
        """
        task = asyncio.current_task()
        assert task is not None
        call = self._running[task]
        work = call.work
        if work.backlog.is_after_failure and work.is_waiting(call.items[0].key):  # its outcome decides what is next
            return False
        work.end_call(call.items, call.began_s)  # but its record is done only when the task ends
        if self._limits.key_waits_for_result:
            _stop_key(call)
        self._released.add(task)
        earlier_count = len(self._running)
        # Unless keys wait, only calls can start: the record is not done, so its partition is as full as before.
        reschedule = self._reschedule if work.backlog.is_after_failure else self._schedule_calls
        self._context.copy().run(reschedule, work)  # the next call must not inherit what this one has bound
        return len(self._running) > earlier_count

    def take_back_later_calls(self) -> None:
        """Let the later calls of the current task's key run again, because its record is about to wait after all."""
        task = asyncio.current_task()
        assert task is not None
        if task not in self._released:
            return
        failed_call = self._running[task]
        [failed] = failed_call.items
        _stop_key(failed_call)
        for call in self._running.values():
            [item] = call.items
            if call.work is failed_call.work and item.key == failed.key and item.offset > failed.offset:
                call.is_in_vain = True
                _stop_key(call)

    def begin_again(self) -> None:
        """Let the call of the current task count as one that has started now: for `oldest_s` and `list_running`."""
        task = asyncio.current_task()
        assert task is not None
        call = self._running.pop(task)
        call.timed_from_s = self._now_s()
        self._running[task] = call

    def note_batch_call(self, *, has_raised: bool) -> None:
        """Note whether the batch handler of the current task has raised or returned. It decides how later ones run."""
        task = asyncio.current_task()
        assert task is not None
        call = self._running[task]
        call.work.note_batch_call(call.items, has_raised=has_raised)

    def limit_reading(self, partitions: Collection[TopicPartition]) -> None:
        """Pause the reading of exactly these partitions, by letting them count as full whatever they contain."""
        self._limited_partitions = self._works.keys() & partitions
        for work in self._works.values():
            self._update_full(work)

    def run_soon(self, partition: TopicPartition, offset: int) -> bool:
        """Let a failed record run again without waiting for its time. Return False if no such record waits."""
        work = self._works.get(partition)
        if work is None:
            return False
        for key, wait in work.waiting.waits.items():
            if wait.offset == offset:
                self.run_keys_soon([(work, key)])
                return True
        return False

    def run_keys_soon(self, keys: Iterable[tuple[PartitionWork, Key]]) -> None:
        """End the waits of these keys, unless their records run already."""
        works = set()
        for work, key in keys:
            work.waiting.probe(key)
            works.add(work)
        for work in works:
            self._reschedule(work)

    def start_over(self, partition: TopicPartition, keys: Collection[Key]) -> list[RunningHandler]:
        """Let these keys continue with their first records, which were done, and are back in the backlog.

        Return the running calls of these keys. Their records will run again, too.
        """
        work = self._works.get(partition)
        if work is None:  # it is removed, so its next owner runs them
            return []
        all_keys = set(keys)
        calls_in_vain = []
        for task, call in self._running.items():
            if call.work is work and any(item.key in keys for item in call.items):
                call.is_in_vain = True
                all_keys.update(item.key for item in call.items)
                calls_in_vain.append((task, [item.record for item in call.items]))
        work.end_waits(all_keys)
        asyncio.get_running_loop().call_soon(self._reschedule, work, context=self._context)
        return calls_in_vain

    def wake_suspects(self, keys: list[Any]) -> None:
        """Let keys run again that have failed with an error of `outage_on`, because other calls have succeeded.

        Each of `keys` is a partition and a key. A key is cleared if an outage, which has now ended, explains its
        failure. The others run to show whether their own record is at fault.
        """
        works = {}
        for partition, key in keys:
            work = self._works[partition]
            work.waiting.wake(key, is_cleared=self._watch.is_cleared((partition, key)))
            works[partition] = work
        for work in works.values():  # not now: new tasks would inherit the context of the call that has succeeded
            asyncio.get_running_loop().call_soon(self._reschedule, work, context=self._context)

    async def wait_for_failure(self) -> None:
        """Wait until a call fails, and raise its exception."""
        await self._failed.wait()
        assert self.failure is not None
        raise self.failure

    async def remove(self, partitions: Collection[TopicPartition], drain_s: float) -> dict[TopicPartition, int]:
        """Stop handling these partitions, and return the offset to commit for each.

        Calls that have started may finish within `drain_s`, then they are cancelled. In that time, records before the
        last started one still start, so that the commit can cover that one.
        """
        works = {self._works[partition] for partition in partitions if partition in self._works}
        for work in works:
            if drain_s > 0:
                work.drain()
            else:
                work.stop()
        timers = [self._timers.pop(work).task for work in works & self._timers.keys()]
        for timer in timers:
            timer.cancel()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(drain_s):
                while self._has_calls_left(works):
                    await self._wait_for_end_of_call()
        for work in works:
            work.stop()
        late_tasks = self._list_tasks(works)
        self._cancelled.update(late_tasks)
        await cancel_and_wait(*late_tasks, *timers)
        for work in works:
            self._works.pop(work.partition, None)
            self.full_partitions.discard(work.partition)
            self._limited_partitions.discard(work.partition)
        self._forget_failures(works)
        return _collect_committable(works)

    async def close(self, drain_s: float) -> dict[TopicPartition, int]:
        """Stop all partitions, let running calls finish within `drain_s`, and return the offsets to commit."""
        return await self.remove(list(self._works), drain_s)

    # --- inside --------------------------------------------------------------------------------------------------

    def _reschedule(self, work: PartitionWork) -> None:
        """Act on a change of a partition: start calls, set its timer, and pause or resume it by how full it is."""
        self._schedule_calls(work)
        if work.backlog.is_after_failure or self._limits.batch > 1:  # only failed records and batches wait for a time
            self._set_timer(work)
            self._update_full(work)
        elif work.partition in self.full_partitions:  # it may have room again. `submit` notices when it becomes full
            self._update_full(work)

    def _update_full(self, work: PartitionWork) -> None:
        """Add a partition to `full_partitions` or remove it, and report a change, which pauses or resumes its reading.

        It is full if it has enough records, or if `limit_reading` has named it. A revoked one stays as it is.
        """
        partition = work.partition
        was_full = partition in self.full_partitions
        is_full = partition in self._limited_partitions or work.is_full(was_full=was_full)
        if is_full == was_full or work.is_removed:
            return
        if is_full:
            self.full_partitions.add(partition)
        else:
            self.full_partitions.remove(partition)
        self._on_full_change(partition)

    def _schedule_calls(self, changed_work: PartitionWork) -> None:
        """Schedule a partition if it may start a call. Then start one call for each scheduled partition in turn.

        That goes on until `concurrency` run or none is scheduled. Released calls do not count: their handlers have
        returned, and they only store their results.
        """
        if changed_work.may_start():
            self._scheduled[changed_work] = None  # an ordered set
        while self._scheduled and self.failure is None:
            if len(self._running) - len(self._released) >= self._limits.concurrency:
                return
            work, _ = self._scheduled.popitem(last=False)
            first = work.choose()
            if first is None:  # nothing may start now, but the end of a batch's wait or of a backoff can change that
                self._set_timer(work)
                continue
            items = work.begin_call(first)
            task = start_own_task(self._handle([item.record for item in items]))
            self._running[task] = _Call(work, items, self._clock.now_s(), self._now_s())
            task.add_done_callback(self._on_task_ended)
            if self._limits.parallel > 1 and work.may_start():  # it gets another turn, after the other partitions
                self._scheduled[work] = None

    def _on_task_ended(self, task: asyncio.Task[None]) -> None:
        """Note which records of a call are done, and start more calls. An unexpected exception stops the executor.

        `NotDone` is expected: it names the records that must run again. A released call has given its slot to the next
        one already, when its handler returned, and has only stored its result since.
        """
        call = self._running.pop(task)
        work = call.work
        was_released = task in self._released
        self._released.discard(task)
        self._cancelled.discard(task)
        self._call_ended.set()
        if task.cancelled():  # the next owner of the partition handles its records again
            if not was_released:
                work.free_slot(call.items)
        elif (error := task.exception()) is not None and not isinstance(error, NotDone):
            self.failure = self.failure or error
            self._failed.set()
        else:
            _settle(call, error, was_released=was_released)
        earlier_count = len(self._running)
        self._reschedule(work)
        if self._released and not was_released and len(self._running) == earlier_count:  # no call has started
            self._on_last_call()  # released calls need not hold their results back for further ones

    def _set_timer(self, work: PartitionWork) -> None:
        """Make sure that a partition is looked at again when something is due in it, and drop an outdated timer.

        That is a batch that has waited long enough, the end of a backoff, or the next round of tries during an outage.
        """
        work.waiting.plan_round(work.now_ms())
        due_ms = work.compute_due_ms(is_scheduled=work in self._scheduled)
        timer = self._timers.get(work)
        if timer is not None and timer.due_ms == due_ms:
            return
        if timer is not None:
            self._timers.pop(work).task.cancel()
        if due_ms is not None and self.failure is None:
            self._timers[work] = _Timer(due_ms, start_own_task(self._reschedule_when_due(work)))

    async def _reschedule_when_due(self, work: PartitionWork) -> None:
        """Sleep until the timer of a partition is due, then end the waits that are over, and start calls."""
        timer = self._timers[work]
        timer.has_started = True  # for `is_idle`: a test may advance its clock only when this task sleeps
        while (left_ms := timer.due_ms - work.now_ms()) > 0:
            await self._clock.sleep(left_ms / 1000)
        waits_for_server = bool(work.waiting.away_keys)  # they have failed because Redis or the database was away
        can_serve = waits_for_server and await self._watch.can_serve()
        del self._timers[work]
        work.waiting.advance(work.now_ms(), self._iter_accused(work.partition), can_serve=can_serve)
        self._reschedule(work)

    def _iter_accused(self, partition: TopicPartition) -> Iterator[Key]:
        """Yield the keys of a partition whose next error of `outage_on` would use an attempt, as others succeed."""
        keys: list[Any] = self._watch.list_accused()
        for key_partition, key in keys:
            if key_partition == partition:
                yield key

    def _forget_failures(self, works: Collection[PartitionWork]) -> None:
        """Let `OutageWatch` forget the failed keys of removed partitions, and report that these wait no more."""
        partitions = {work.partition for work in works}
        keys: list[Any] = list(self._watch.failed_keys)
        for partition, key in keys:
            if partition in partitions:
                self._watch.forget((partition, key))
        if any(work.waiting.waits for work in works):
            self._on_wait()

    def _has_calls_left(self, works: Collection[PartitionWork]) -> bool:
        """Return whether one of these partitions has a call that runs, or one that may still start."""
        if self._list_tasks(works):
            return True
        return self.failure is None and any(work.choose() for work in works)

    def _list_tasks(self, works: Collection[PartitionWork]) -> list[asyncio.Task[None]]:
        """Return the tasks of the running calls of these partitions."""
        return [task for task, call in self._running.items() if call.work in works]

    async def _wait_for_end_of_call(self) -> None:
        """Wait until the next call has ended, in any partition."""
        self._call_ended.clear()
        await self._call_ended.wait()


def _stop_key(call: _Call) -> None:
    """Start no record with the key of a call until that has ended."""
    if not call.stops_key:
        call.stops_key = True
        call.work.stop_key(call.items[0].key)


def _settle(call: _Call, not_done: NotDone | None, *, was_released: bool) -> None:
    """Finish the records of a call that has ended, or put them back."""
    work = call.work
    if call.is_in_vain:
        not_done = NotDone([], [item.record for item in call.items])
    if not was_released:
        if done_items := work.end_call(call.items, call.began_s, not_done):
            work.backlog.finish(done_items)
    elif not_done is None:
        work.backlog.finish(call.items)
    else:
        work.put_back_released(call.items, not_done)
    if call.stops_key:
        work.resume_key(call.items[0].key)


def _collect_committable(works: Collection[PartitionWork]) -> dict[TopicPartition, int]:
    """Return the offset to commit for each of these partitions whose first record is done."""
    offsets = {work.partition: work.backlog.committable for work in works}
    return {partition: offset for partition, offset in offsets.items() if offset is not None}


def _describe_waits(work: PartitionWork) -> Iterator[WaitingKey]:
    """Yield the keys of a partition whose first record has failed, the longest wait first."""
    for key, wait in work.waiting.waits.items():
        yield describe_wait(work, key, wait)


def describe_wait(work: PartitionWork, key: Key, wait: Wait) -> WaitingKey:
    """Return what reports show of a key whose first record has failed. An offset that stands in for a key is hidden."""
    return WaitingKey(
        partition=work.partition,
        offset=wait.offset,
        key=key if isinstance(key, bytes) else None,
        since_ms=wait.since_ms,
        attempts=wait.attempts,
        reason=wait.reason,
        record_count=work.backlog.count_records(key),
        is_outage=wait.outcome is not FailureOutcome.COUNTS,
        backoff_left_ms=max(0, wait.due_ms - work.now_ms()),
        refusal=wait.refusal,
        is_inherited=wait.is_inherited,
    )
