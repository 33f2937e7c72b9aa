"""Runs handlers concurrently, in order per key; reports per partition the offset that may be committed.

    submit ──► queue per key ──► at most `parallel` handlers per partition and `concurrency` in all, one per key
                                     │ done, in any order
    committable ◄── per partition: every record below this offset is done

Records that must be handled in order share a key: the partition, or the partition and the record's key. A partition
with `in_flight_max` records, queued ones included, is full: the caller pauses it until half of them are done.
Therefore a slow handler does not delay other partitions.

A handler that waits for an outage suspends itself. It keeps its key and its share of `parallel`, but does not run.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Hashable
from typing import Any, Generic, NamedTuple, TypeVar

from redbroker.base.background import cancel_and_wait
from redbroker.base.timeouts import timeout
from redbroker.base.types import TopicPartition

R = TypeVar("R")
T = TypeVar("T")

NO_OFFSET = -1
"""Is below every offset, so no record is at or before it."""
AHEAD_RECORDS_MAX = 10_000
"""Records from one that waits in memory, at which a partition is full. The rest of a poll may follow."""


class OffsetTracker:
    """The records in flight of one partition, and the offset below which all are done."""

    __slots__ = ("_committable", "_done", "_in_flight")

    def __init__(self) -> None:
        self._in_flight: deque[int] = deque()
        self._done: set[int] = set()
        self._committable = NO_OFFSET

    def begin(self, offset: int) -> None:
        """Add a record. Offsets must increase."""
        self._in_flight.append(offset)

    def done(self, offset: int) -> None:
        """Mark a record as done, in any order, and advance `committable` to the first one that is not done."""
        self._done.add(offset)
        while self._in_flight and self._in_flight[0] in self._done:
            finished_offset = self._in_flight.popleft()
            self._done.discard(finished_offset)
            self._committable = finished_offset + 1

    @property
    def oldest(self) -> int:
        """The lowest offset that is not done; there must be one."""
        return self._in_flight[0]

    @property
    def all_done(self) -> bool:
        """Whether every record that was added is done."""
        return not self._in_flight

    @property
    def uncommittable_count(self) -> int:
        """The number of records from the oldest one that is not done, including later ones that are done."""
        return len(self._in_flight)

    @property
    def committable(self) -> int:
        """The offset to commit: everything below it is done. `NO_OFFSET` until the first record is done."""
        return self._committable


class Item(NamedTuple, Generic[R]):
    """One record in flight."""

    offset: int
    record: R


class KeyedQueue(Generic[R]):
    """The records in flight of one partition, queued per key."""

    __slots__ = (
        "in_flight",
        "is_removed",
        "is_scheduled",
        "items_by_key",
        "last_sequential_offset",
        "last_started_offset",
        "offsets",
        "partition",
        "released_count",
        "running_count",
        "startable_keys",
    )

    def __init__(self, partition: TopicPartition, last_sequential_offset: int) -> None:
        self.partition = partition
        self.offsets = OffsetTracker()
        self.in_flight = 0
        self.last_sequential_offset = last_sequential_offset  # one record at a time until this offset is done
        self.last_started_offset = NO_OFFSET  # highest offset whose handler has started
        self.items_by_key: dict[Hashable, deque[Item[R]]] = {}  # also has keys whose handler runs
        self.startable_keys: deque[Hashable] = deque()  # keys with a record and no running handler
        self.running_count = 0  # handlers whose task has not ended
        self.released_count = 0  # those of them that no longer count for the limits: see `KeyedExecutor.release`
        self.is_scheduled = False  # whether the executor's `_scheduled_queues` contains it
        self.is_removed = False  # whether the executor's `remove` has begun

    def drop_after(self, offset: int) -> int:
        """Remove the queued records after `offset`, and return their number. Running handlers are not affected."""
        dropped_count = 0
        for items in self.items_by_key.values():
            while items and items[-1].offset > offset:
                items.pop()
                dropped_count += 1
        self.startable_keys = deque(key for key in self.startable_keys if self.items_by_key[key])
        self.in_flight -= dropped_count
        return dropped_count


class KeyedExecutor(Generic[R]):
    """Calls `handle` once per record. The record is done when `handle` returns.

    An exception of `handle` stops the executor: `submit` and `wait_for_failure` raise it, and no later offset of that
    partition becomes committable.

    parallel                handlers that run at once per partition
    in_flight_max           records in flight at which a partition is in `full_partitions`
    concurrency             handlers that run at once over all partitions; default: `in_flight_max`
    last_sequential_offset  returns the offset up to which a partition runs one handler at a time
    on_room                 called with a partition that is no longer full
    """

    def __init__(
        self,
        handle: Callable[[R], Coroutine[Any, Any, None]],
        *,
        parallel: int,
        in_flight_max: int,
        concurrency: int | None = None,
        last_sequential_offset: Callable[[TopicPartition], int] = lambda _: NO_OFFSET,
        on_room: Callable[[TopicPartition], None] = lambda _: None,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        if parallel < 1 or in_flight_max < parallel:
            raise ValueError(f"parallel = {parallel} is wrong: 1 <= parallel <= in_flight_max, {in_flight_max}.")
        self._handle = handle
        self._parallel = parallel
        self._in_flight_max = in_flight_max
        self._now_s = now_s
        self._concurrency = concurrency or in_flight_max
        self._last_sequential_offset = last_sequential_offset
        self._on_room = on_room
        self._queues: dict[TopicPartition, KeyedQueue[R]] = {}
        self._scheduled_queues: deque[KeyedQueue[R]] = deque()  # may start a handler; each starts one in turn
        # The queue, key, start time and record of each handler, oldest first. Plain tuples: there is one per record.
        self._running: dict[asyncio.Task[None], tuple[KeyedQueue[R], Hashable, float, R]] = {}
        self._suspended: dict[asyncio.Task[None], tuple[KeyedQueue[R], int, R]] = {}  # queue, offset and record
        self._resuming_count = 0  # suspended handlers that only wait for their share of `concurrency`
        self._released: set[asyncio.Task[None]] = set()
        self._cancelled: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        self.full_partitions: set[TopicPartition] = set()
        """Partitions to pause until `on_room` is called with them."""
        self.in_flight = 0
        """Records submitted and not done, over all partitions."""
        self.failure: BaseException | None = None

    @property
    def oldest_s(self) -> float:
        """How long the longest-running handler has been running, in seconds; 0 if none runs."""
        if not self._running:
            return 0.0
        _, _, started_s, _ = next(iter(self._running.values()))
        return self._now_s() - started_s

    @property
    def is_idle(self) -> bool:
        """Whether no handler runs or is due."""
        return not self.in_flight or bool(self._suspended and not self._running)

    @property
    def suspended_count(self) -> int:
        """The number of handlers that are in `suspend`."""
        return len(self._suspended)

    @property
    def held_back(self) -> int:
        """The number of records that wait because one with their key has failed. Only `OrderedExecutor` has some."""
        return 0

    def list_running(self) -> list[tuple[asyncio.Task[None], R]]:
        """Return the task and the record of each handler that has not ended, the oldest first."""
        return [(task, record) for task, (_, _, _, record) in self._running.items()]

    def list_first_waiting(self) -> list[R]:
        """Return the first record of each key that waits for its handler."""
        records = [record for _, _, record in self._suspended.values()]
        for queue in self._queues.values():
            records += [items[0].record for items in queue.items_by_key.values() if items]
        return records

    def list_queued(self, partition: TopicPartition) -> list[R]:
        """Return the records of a partition whose handler has not started, in the order of their offsets."""
        items = [item for items in self._queues[partition].items_by_key.values() for item in items]
        return [item.record for item in sorted(items, key=lambda item: item.offset)]

    def list_begun(self, partition: TopicPartition) -> list[R]:
        """Return the records of a partition whose handler runs or is suspended."""
        running = [record for queue, _, _, record in self._running.values() if queue.partition == partition]
        return running + [record for queue, _, record in self._suspended.values() if queue.partition == partition]

    def is_too_far_ahead(self, partition: TopicPartition) -> bool:
        """Return whether a partition may read no further past its oldest record that is not done."""
        return self._queues[partition].offsets.uncommittable_count >= AHEAD_RECORDS_MAX

    def has_cancelled(self, task: asyncio.Task[Any]) -> bool:
        """Return whether `remove` has cancelled this handler's task."""
        return task in self._cancelled

    def submit(self, partition: TopicPartition, offset: int, key: Hashable, record: R) -> None:
        """Queue a record. Its handler starts when the records of the same key before it are done.

        Raises the exception that has stopped the executor, if there is one.
        """
        self._raise_failure()
        queue = self._queues.get(partition)
        if queue is None:
            queue = self._queues[partition] = KeyedQueue(partition, self._last_sequential_offset(partition))
        queue.offsets.begin(offset)
        self.in_flight += 1
        queue.in_flight += 1
        if queue.in_flight >= self._in_flight_max or (self._suspended and self.is_too_far_ahead(partition)):
            self.full_partitions.add(partition)
        items = queue.items_by_key.get(key)
        if items is None:
            items = queue.items_by_key[key] = deque()
            queue.startable_keys.append(key)
        items.append(Item(offset, record))
        self._schedule(queue)
        self._start_handlers()

    def release(self) -> None:
        """Let the next handler start, also for the same key, while the calling handler's task still runs.

        From now on, that task does not count for `parallel` and `concurrency`. Its record is done when it ends.
        """
        task = asyncio.current_task()
        assert task is not None
        queue, key, _, _ = self._running[task]
        self._released.add(task)
        queue.released_count += 1
        self._free_key(queue, key)

    async def suspend(self, offset: int, wait: Callable[[], Awaitable[T]]) -> T:
        """Await `wait()` in the task of a handler, whose records from `offset` on are not done, and return its result.

        Meanwhile the handler does not count for `concurrency` and `oldest_s`, and `remove` cancels it at once.
        """
        task = asyncio.current_task()
        assert task is not None
        queue, key, _, record = self._running.pop(task)
        self._suspended[task] = queue, offset, record
        if queue.is_removed:
            self._cancel_suspended(task)
        self._changed.set()
        self._start_handlers()
        try:
            await asyncio.sleep(0)  # a cancellation arrives here, also if `wait` returns at once
            result = await wait()
            await self._wait_for_concurrency()
            return result
        finally:
            del self._suspended[task]
            self._running[task] = queue, key, self._now_s(), record

    def begin_again(self, record: R) -> None:
        """Let the calling handler count as one that has started now, with this record."""
        task = asyncio.current_task()
        assert task is not None
        queue, key, _, _ = self._running.pop(task)
        self._running[task] = queue, key, self._now_s(), record

    def committable(self) -> dict[TopicPartition, int]:
        """Return the offset to commit for each partition with a finished record: every record below it is done."""
        return {
            partition: queue.offsets.committable
            for partition, queue in self._queues.items()
            if queue.offsets.committable >= 0
        }

    def all_done(self, partition: TopicPartition) -> bool:
        """Return whether every submitted record of this partition is done."""
        return self._queues[partition].offsets.all_done

    async def wait_for_failure(self) -> None:
        """Wait until a handler fails, and raise its exception."""
        while self.failure is None:
            await self._wait_for_change()
        self._raise_failure()

    async def remove(self, partitions: Collection[TopicPartition], drain_s: float) -> dict[TopicPartition, int]:
        """Stop handling these partitions, and return the offset to commit for each.

        Handlers that have started may finish within `drain_s`, then they are cancelled. Queued records before the last
        started one are handled, too: without them, later records that are done could not be committed. Suspended
        handlers are cancelled at once.
        """
        removed = {partition: self._queues[partition] for partition in partitions if partition in self._queues}
        for queue in removed.values():
            last_kept_offset = queue.last_started_offset if drain_s > 0 else NO_OFFSET
            self.in_flight -= queue.drop_after(last_kept_offset)
            queue.is_removed = True
        for task, (queue, _, _) in self._suspended.items():
            if queue.is_removed:
                self._cancel_suspended(task)
        self._changed.set()
        with contextlib.suppress(TimeoutError):
            async with timeout(drain_s):
                while any(self._has_work(queue) for queue in removed.values()):
                    await self._wait_for_change()
        for queue in removed.values():
            self.in_flight -= queue.drop_after(NO_OFFSET)
        late_tasks = {task for task, (queue, _, _, _) in self._running.items() if queue in removed.values()}
        late_tasks |= {task for task, (queue, _, _) in self._suspended.items() if queue in removed.values()}
        self._cancelled |= late_tasks
        await cancel_and_wait(*late_tasks)
        for partition in removed:
            self._queues.pop(partition, None)
            self.full_partitions.discard(partition)
        return {
            partition: queue.offsets.committable
            for partition, queue in removed.items()
            if queue.offsets.committable >= 0
        }

    async def close(self, drain_s: float) -> dict[TopicPartition, int]:
        """Stop all partitions, let running handlers finish within `drain_s`, and return the offsets to commit."""
        return await self.remove(list(self._queues), drain_s)

    # --- inside --------------------------------------------------------------------------------------------------

    def _has_work(self, queue: KeyedQueue[R]) -> bool:
        """Return whether a handler of this partition runs or can still start. After a failure, none starts."""
        if queue.running_count:
            return True
        return bool(queue.startable_keys) and self.failure is None

    def _has_room(self, queue: KeyedQueue[R]) -> bool:
        """Return whether a full partition may be read again."""
        if self._suspended and self.is_too_far_ahead(queue.partition):
            return False
        return queue.in_flight <= self._in_flight_max // 2

    def _cancel_suspended(self, task: asyncio.Task[None]) -> None:
        """Leave the record of a suspended handler to the next owner of its partition, and so all later ones, too."""
        queue, offset, _ = self._suspended[task]
        self.in_flight -= queue.drop_after(offset)
        self._cancelled.add(task)
        task.cancel()

    async def _wait_for_concurrency(self) -> None:
        """Wait until a suspended handler may run again. It has precedence over handlers that have not started."""
        self._resuming_count += 1
        try:
            while len(self._running) - len(self._released) >= self._concurrency:
                await self._wait_for_change()
        finally:
            self._resuming_count -= 1

    def _schedule(self, queue: KeyedQueue[R]) -> None:
        """Add a partition's queue to `_scheduled_queues`, where it waits to start its next handler.

        Do nothing if it has no record that can start, is there already, or runs as many handlers as it may.
        """
        if not queue.startable_keys or queue.is_scheduled:
            return
        must_run_sequentially = queue.offsets.oldest <= queue.last_sequential_offset
        limit = 1 if must_run_sequentially else self._parallel
        # A handler that has called `release` still runs, but lets the next one start, so it does not count.
        counted_handlers = queue.running_count - queue.released_count
        if counted_handlers < limit:
            queue.is_scheduled = True
            self._scheduled_queues.append(queue)

    def _start_handlers(self) -> None:
        """Start handlers round-robin for the scheduled partitions, until `concurrency` run or none is scheduled.

        Handlers that have called `release` do not count for `concurrency`.
        """
        while self._scheduled_queues and self.failure is None:
            if len(self._running) - len(self._released) + self._resuming_count >= self._concurrency:
                return
            queue = self._scheduled_queues.popleft()
            queue.is_scheduled = False
            if not queue.startable_keys:  # `remove` has dropped its records
                continue
            key = queue.startable_keys.popleft()
            item = queue.items_by_key[key].popleft()
            queue.last_started_offset = max(queue.last_started_offset, item.offset)
            task = asyncio.get_running_loop().create_task(self._handle(item.record))
            self._running[task] = queue, key, self._now_s(), item.record
            queue.running_count += 1
            task.add_done_callback(functools.partial(self._on_handler_ended, queue, key, item))
            self._schedule(queue)

    def _on_handler_ended(self, queue: KeyedQueue[R], key: Hashable, item: Item[R], task: asyncio.Task[None]) -> None:
        """Note whether the record is done or has failed, report a partition that has room again, and start more."""
        del self._running[task]
        self._cancelled.discard(task)
        if task.cancelled():
            pass  # the record is not done: the next owner of the partition handles it again
        elif error := task.exception():
            self.failure = self.failure or error
        else:
            queue.offsets.done(item.offset)
        queue.running_count -= 1
        queue.in_flight -= 1
        self.in_flight -= 1
        if self.full_partitions and self._has_room(queue) and queue.partition in self.full_partitions:
            self.full_partitions.remove(queue.partition)
            self._on_room(queue.partition)
        if task in self._released:
            self._released.remove(task)  # `release` has freed its key already
            queue.released_count -= 1
            self._schedule(queue)
            self._start_handlers()
        else:
            self._free_key(queue, key)
        self._changed.set()

    def _free_key(self, queue: KeyedQueue[R], key: Hashable) -> None:
        """Let the next record of this key start. The key goes to the end of the line, so busy keys delay no others."""
        if queue.items_by_key.get(key):
            queue.startable_keys.append(key)
        else:
            queue.items_by_key.pop(key, None)
        self._schedule(queue)
        self._start_handlers()

    async def _wait_for_change(self) -> None:
        """Wait until a handler has ended or records were dropped."""
        self._changed.clear()
        await self._changed.wait()

    def _raise_failure(self) -> None:
        if self.failure is not None:
            raise self.failure
