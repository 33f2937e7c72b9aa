"""Runs handlers concurrently, in order per key; reports per partition the offset that may be committed.

    submit ──► queue per key ──► at most `parallel` handlers per partition and `concurrency` in all, one per key
                                     │ done, in any order
    committable ◄── per partition: every record below this offset is done

Records that must be handled in order share a key: the partition, or the partition and the record's key. A partition
with `most` records in flight, queued ones included, is `full`: the caller pauses it until half of them are done.
Therefore a slow handler does not delay other partitions.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Hashable
from typing import Any, Generic, NamedTuple, TypeVar

from redbroker.base.background import stop
from redbroker.base.timeouts import timeout
from redbroker.base.types import TopicPartition

R = TypeVar("R")


class OffsetTracker:
    """The records in flight of one partition, and the offset below which all are done."""

    __slots__ = ("_done", "_in_flight", "_next")

    def __init__(self) -> None:
        self._in_flight: deque[int] = deque()
        self._done: set[int] = set()
        self._next = -1

    def begin(self, offset: int) -> None:
        """Add a record. Offsets must increase."""
        self._in_flight.append(offset)

    def done(self, offset: int) -> None:
        """Mark a record as done, in any order."""
        self._done.add(offset)
        while self._in_flight and self._in_flight[0] in self._done:
            self._next = self._in_flight.popleft() + 1
            self._done.discard(self._next - 1)

    @property
    def oldest(self) -> int:
        """The lowest offset that is not done; there must be one."""
        return self._in_flight[0]

    @property
    def all_done(self) -> bool:
        """Whether every record that was added is done."""
        return not self._in_flight

    @property
    def committable(self) -> int:
        """The offset to commit: everything below it is done. -1 until the first record is done."""
        return self._next


class Item(NamedTuple, Generic[R]):
    """One record in flight."""

    offset: int
    record: R


class KeyedQueue(Generic[R]):
    """The records in flight of one partition, queued per key."""

    __slots__ = (
        "in_flight",
        "last_started",
        "offsets",
        "partition",
        "queues",
        "released",
        "running",
        "scheduled",
        "sequential_to",
        "startable",
    )

    def __init__(self, partition: TopicPartition, sequential_to: int) -> None:
        self.partition = partition
        self.offsets = OffsetTracker()
        self.in_flight = 0
        self.sequential_to = sequential_to  # one record at a time until this offset is done
        self.last_started = -1  # highest offset whose handler has started
        self.queues: dict[Hashable, deque[Item[R]]] = {}  # by key, also of keys whose handler runs
        self.startable: deque[Hashable] = deque()  # keys with a record and no running handler
        self.running = 0
        self.released = 0
        self.scheduled = False  # whether the executor's `_partitions` contains it

    def drop_after(self, offset: int) -> int:
        """Remove the queued records after `offset`; returns their number."""
        dropped = 0
        for items in self.queues.values():
            while items and items[-1].offset > offset:
                items.pop()
                dropped += 1
        self.startable = deque(key for key in self.startable if self.queues[key])
        self.in_flight -= dropped
        return dropped


class KeyedExecutor(Generic[R]):
    """Calls `handle` once per record. The record is done when `handle` returns.

    An exception of `handle` stops the executor: `submit` and `wait_for_failure` raise it, and no later offset of that
    partition becomes committable.

    parallel        handlers that run at once per partition
    most            records in flight per partition at which it is `full`
    concurrency     handlers that run at once over all partitions; default: `most`
    sequential_to   returns the offset up to which a partition runs one handler at a time
    on_room         called with a partition that is no longer full
    """

    def __init__(
        self,
        handle: Callable[[R], Coroutine[Any, Any, None]],
        *,
        parallel: int,
        most: int,
        concurrency: int | None = None,
        sequential_to: Callable[[TopicPartition], int] = lambda _: -1,
        on_room: Callable[[TopicPartition], None] = lambda _: None,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        if parallel < 1 or most < parallel:
            raise ValueError(f"parallel = {parallel} and most = {most} are wrong: 1 <= parallel <= most.")
        self._handle = handle
        self._parallel = parallel
        self._most = most
        self._now_s = now_s
        self._concurrency = concurrency or most
        self._sequential_to = sequential_to
        self._on_room = on_room
        self._queues: dict[TopicPartition, KeyedQueue[R]] = {}
        self._partitions: deque[KeyedQueue[R]] = deque()  # may start a handler; each starts one in turn
        self._running: dict[asyncio.Task[None], tuple[KeyedQueue[R], Hashable, float]] = {}  # oldest first
        self._released: set[asyncio.Task[None]] = set()
        self._cancelled: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        self.full: set[TopicPartition] = set()
        """Partitions to pause until `on_room` is called with them."""
        self.in_flight = 0
        """Records submitted and not done, over all partitions."""
        self.failure: BaseException | None = None

    @property
    def oldest_s(self) -> float:
        """How long the longest-running handler has been running, in seconds; 0 if none runs."""
        for *_, started_s in self._running.values():
            return self._now_s() - started_s
        return 0.0

    @property
    def is_idle(self) -> bool:
        """Whether no handler runs or is due."""
        return not self.in_flight

    def has_cancelled(self, task: asyncio.Task[Any]) -> bool:
        """Whether `remove` cancelled this handler's task."""
        return task in self._cancelled

    def submit(self, partition: TopicPartition, offset: int, key: Hashable, record: R) -> None:
        """Queue a record. Its handler starts when the records of the same key before it are done."""
        self._raise_failure()
        queue = self._queues.get(partition)
        if queue is None:
            queue = self._queues[partition] = KeyedQueue(partition, self._sequential_to(partition))
        queue.offsets.begin(offset)
        self.in_flight += 1
        queue.in_flight += 1
        if queue.in_flight >= self._most:
            self.full.add(partition)
        items = queue.queues.get(key)
        if items is None:
            items = queue.queues[key] = deque()
            queue.startable.append(key)
        items.append(Item(offset, record))
        self._schedule(queue)
        self._start()

    def release(self) -> None:
        """Let the next handler start, also for the same key. The record of this task is done when the task ends."""
        task = asyncio.current_task()
        assert task is not None
        queue, key, _ = self._running[task]
        self._released.add(task)
        queue.released += 1
        self._continue(queue, key)

    def committable(self) -> dict[TopicPartition, int]:
        """The offset to commit per partition: every record below it is done."""
        return {
            partition: queue.offsets.committable
            for partition, queue in self._queues.items()
            if queue.offsets.committable >= 0
        }

    def all_done(self, partition: TopicPartition) -> bool:
        """Whether every submitted record of this partition is done."""
        return self._queues[partition].offsets.all_done

    async def wait_for_failure(self) -> None:
        """Wait until a handler fails, and raise its exception."""
        while self.failure is None:
            await self._change()
        self._raise_failure()

    async def remove(self, partitions: Collection[TopicPartition], drain_s: float) -> dict[TopicPartition, int]:
        """Stop handling these partitions; returns the offset to commit for each.

        Handlers that have started may finish within `drain_s`, then they are cancelled. Queued records before the last
        started one are handled, too: without them, later records that are done could not be committed.
        """
        removed = {partition: self._queues[partition] for partition in partitions if partition in self._queues}
        for queue in removed.values():
            self.in_flight -= queue.drop_after(queue.last_started if drain_s > 0 else -1)
        self._changed.set()
        with contextlib.suppress(TimeoutError):
            async with timeout(drain_s):
                while any(queue.running or (queue.startable and self.failure is None) for queue in removed.values()):
                    await self._change()
        for queue in removed.values():
            self.in_flight -= queue.drop_after(-1)
        late = {task for task, (queue, *_) in self._running.items() if queue in removed.values()}
        self._cancelled |= late
        await stop(*late)
        for partition in removed:
            self._queues.pop(partition, None)
            self.full.discard(partition)
        return {
            partition: queue.offsets.committable
            for partition, queue in removed.items()
            if queue.offsets.committable >= 0
        }

    async def close(self, drain_s: float) -> dict[TopicPartition, int]:
        """`remove` all partitions."""
        return await self.remove(list(self._queues), drain_s)

    # --- inside --------------------------------------------------------------------------------------------------

    def _schedule(self, queue: KeyedQueue[R]) -> None:
        """Let the partition start its next handler in turn, unless it has none or runs enough."""
        if not queue.startable or queue.scheduled:
            return
        if queue.running - queue.released < (1 if queue.offsets.oldest <= queue.sequential_to else self._parallel):
            queue.scheduled = True
            self._partitions.append(queue)

    def _start(self) -> None:
        while (
            self._partitions and len(self._running) - len(self._released) < self._concurrency and self.failure is None
        ):
            queue = self._partitions.popleft()
            queue.scheduled = False
            if not queue.startable:  # `remove` has dropped its records
                continue
            key = queue.startable.popleft()
            item = queue.queues[key].popleft()
            queue.last_started = max(queue.last_started, item.offset)
            task = asyncio.get_running_loop().create_task(self._handle(item.record))
            self._running[task] = queue, key, self._now_s()
            queue.running += 1
            task.add_done_callback(functools.partial(self._ended, queue, key, item))
            self._schedule(queue)

    def _ended(self, queue: KeyedQueue[R], key: Hashable, item: Item[R], task: asyncio.Task[None]) -> None:
        """A handler has ended."""
        del self._running[task]
        self._cancelled.discard(task)
        if task.cancelled():
            pass  # the record is not done: the next owner of the partition handles it again
        elif error := task.exception():
            self.failure = self.failure or error
        else:
            queue.offsets.done(item.offset)
        queue.running -= 1
        queue.in_flight -= 1
        self.in_flight -= 1
        if queue.in_flight <= self._most // 2 and queue.partition in self.full:
            self.full.remove(queue.partition)
            self._on_room(queue.partition)
        if task in self._released:
            self._released.remove(task)
            queue.released -= 1
            self._schedule(queue)
            self._start()
        else:
            self._continue(queue, key)
        self._changed.set()

    def _continue(self, queue: KeyedQueue[R], key: Hashable) -> None:
        """The key goes to the end of the queue, so busy keys do not delay others."""
        if queue.queues.get(key):
            queue.startable.append(key)
        else:
            queue.queues.pop(key, None)
        self._schedule(queue)
        self._start()

    async def _change(self) -> None:
        """Wait until a handler has ended or records were dropped."""
        self._changed.clear()
        await self._changed.wait()

    def _raise_failure(self) -> None:
        if self.failure is not None:
            raise self.failure
