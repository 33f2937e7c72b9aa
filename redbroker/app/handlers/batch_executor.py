"""Collects the records of each partition into batches, and runs them in a `KeyedExecutor`.

    submit ──► waiting records of the partition ──► one batch at a time per partition ──► KeyedExecutor

A batch is made when the one before it is done, and when `size` records wait or the oldest has waited for `wait_ms`.
So a slow handler gets larger batches. If a partition is removed, its next owner reads the records that have waited.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Hashable
from typing import Any, Generic, TypeVar

from redbroker.app.handlers.keyed_executor import KeyedExecutor
from redbroker.base.background import cancel_and_wait
from redbroker.base.types import TopicPartition
from redbroker.client.clock import Clock

R = TypeVar("R")


class BatchExecutor(Generic[R]):
    """Calls `handle` once per batch. Its methods are those of `KeyedExecutor`, and it counts records, not batches.

    size                   the most records in a batch
    wait_ms                how long the oldest record waits for a full batch
    in_flight_max          records in flight at which a partition is in `full_partitions`; at least two batches
    concurrency            batches that run at once over all partitions
    last_unbatched_offset  returns the offset up to which each record of a partition is a batch of its own
    on_room                called with a partition that is no longer full
    """

    def __init__(
        self,
        handle: Callable[[list[R]], Coroutine[Any, Any, None]],
        *,
        size: int,
        wait_ms: int,
        in_flight_max: int,
        concurrency: int,
        last_unbatched_offset: Callable[[TopicPartition], int],
        on_room: Callable[[TopicPartition], None],
        clock: Clock,
    ) -> None:
        self._size = size
        self._wait_ms = wait_ms
        self._in_flight_max = in_flight_max
        self._last_unbatched_offset = last_unbatched_offset
        self._on_room = on_room
        self._clock = clock
        # To this executor, a batch is one record. With `in_flight_max=1`, one batch makes its partition full, so the
        # executor calls `on_room` after every batch.
        self._batches = KeyedExecutor(
            handle, parallel=1, in_flight_max=1, concurrency=concurrency, on_room=self._on_batch_ended
        )
        self._waiting: dict[TopicPartition, deque[tuple[int, float, R]]] = {}  # offset, time of arrival, record
        self._running_sizes: dict[TopicPartition, int] = {}  # size of the batch that `_batches` has
        self._timers: dict[TopicPartition, asyncio.Task[None]] = {}  # of partitions with waiting records and no batch
        self._removing: set[TopicPartition] = set()
        self.full_partitions: set[TopicPartition] = set()
        self.has_cancelled = self._batches.has_cancelled
        self.committable = self._batches.committable
        self.list_running = self._batches.list_running
        self.suspend = self._batches.suspend
        self.begin_again = self._batches.begin_again
        self.is_too_far_ahead = self._batches.is_too_far_ahead
        self.held_back = 0
        self.wait_for_failure = self._batches.wait_for_failure

    @property
    def failure(self) -> BaseException | None:
        """The exception that has stopped the executor, if there is one."""
        return self._batches.failure

    @property
    def oldest_s(self) -> float:
        """How long the longest-running batch has been running, in seconds; 0 if none runs."""
        return self._batches.oldest_s

    @property
    def in_flight(self) -> int:
        """The number of records that wait for a batch or are in one, over all partitions."""
        waiting_count = sum(len(waiting) for waiting in self._waiting.values())
        return waiting_count + sum(self._running_sizes.values())

    @property
    def is_idle(self) -> bool:
        """Whether no batch runs or is due."""
        return self._batches.is_idle and all(self._ms_until_due(partition) > 0 for partition in self._timers)

    @property
    def suspended_count(self) -> int:
        """The number of batches that are in `suspend`."""
        return self._batches.suspended_count

    def list_queued(self, partition: TopicPartition) -> list[R]:
        """Return the records of a partition that are in no batch yet, in order."""
        return [record for _, _, record in self._waiting.get(partition, ())]

    def list_begun(self, partition: TopicPartition) -> list[R]:
        """Return the records of the call that runs or is suspended in a partition."""
        return [record for batch in self._batches.list_begun(partition) for record in batch]

    def list_first_waiting(self) -> list[R]:
        """Return the first record of each batch that waits for its handler, and of those that are in no batch yet."""
        records = [batch[0] for batch in self._batches.list_first_waiting()]
        for waiting in self._waiting.values():
            if waiting:
                _, _, record = waiting[0]
                records.append(record)
        return records

    def submit(self, partition: TopicPartition, offset: int, key: Hashable, record: R) -> None:
        """Queue a record, and begin a batch if it is full. Raises the exception that has stopped the executor.

        `key` is ignored: all records of a partition are handled in order.
        """
        if self._batches.failure is not None:
            raise self._batches.failure
        # `remove` has dropped the waiting records. If a later one were handled, its commit would skip them.
        if partition in self._removing:
            return
        waiting = self._waiting.get(partition)
        if waiting is None:
            waiting = self._waiting[partition] = deque()
        waiting.append((offset, self._clock.now_s(), record))
        running_size = self._running_sizes.get(partition, 0)
        if len(waiting) + running_size >= self._in_flight_max:
            self.full_partitions.add(partition)
        if running_size:  # the end of that batch begins the next one
            return
        if len(waiting) >= self._size:
            self._begin_batch(partition)
        elif len(waiting) == 1:  # a timer even with `wait_ms=0`, so that the rest of this poll joins the batch
            self._timers[partition] = asyncio.create_task(self._begin_when_due(partition))

    def all_done(self, partition: TopicPartition) -> bool:
        """Return whether every submitted record of this partition is done."""
        if partition in self._removing or self._waiting.get(partition):
            return False
        return self._batches.all_done(partition)

    async def remove(self, partitions: Collection[TopicPartition], drain_s: float) -> dict[TopicPartition, int]:
        """Drop the waiting records, and let running batches finish within `drain_s`. Returns the offsets to commit."""
        self._removing.update(partitions)
        for partition in partitions:
            self._waiting.pop(partition, None)
            self.full_partitions.discard(partition)
        timers = [self._timers.pop(partition, None) for partition in partitions]
        await cancel_and_wait(*timers)
        offsets = await self._batches.remove(partitions, drain_s)
        for partition in partitions:
            self._running_sizes.pop(partition, None)
        self._removing.difference_update(partitions)
        return offsets

    async def close(self, drain_s: float) -> dict[TopicPartition, int]:
        """Stop all partitions, let running batches finish within `drain_s`, and return the offsets to commit."""
        return await self.remove([*self._waiting, *self._removing], drain_s)

    # --- inside --------------------------------------------------------------------------------------------------

    def _ms_until_due(self, partition: TopicPartition) -> int:
        """Return how long the partition's next batch may still wait for more records. 0 or less: it must begin now.

        It does not wait if it is full, or if its first record must run alone because an earlier member did not finish
        it.
        """
        waiting = self._waiting[partition]
        first_offset, arrived_s, _ = waiting[0]
        if len(waiting) >= self._size or first_offset <= self._last_unbatched_offset(partition):
            return 0
        waited_ms = round((self._clock.now_s() - arrived_s) * 1000)
        return self._wait_ms - waited_ms

    async def _begin_when_due(self, partition: TopicPartition) -> None:
        """Sleep until the batch of a partition is due, and begin it. This is the task in `_timers`."""
        while (left_ms := self._ms_until_due(partition)) > 0:
            await self._clock.sleep(left_ms / 1000)
        del self._timers[partition]
        self._begin_batch(partition)

    def _begin_batch(self, partition: TopicPartition) -> None:
        """Cancel the partition's timer, and submit its oldest waiting records as a batch, unless a batch has failed."""
        if timer := self._timers.pop(partition, None):
            timer.cancel()
        if self._batches.failure is not None:
            return
        waiting = self._waiting[partition]
        first_offset, _, _ = waiting[0]
        must_run_alone = first_offset <= self._last_unbatched_offset(partition)
        size = 1 if must_run_alone else min(self._size, len(waiting))
        entries = [waiting.popleft() for _ in range(size)]
        last_offset, _, _ = entries[-1]
        records = [record for _, _, record in entries]
        self._running_sizes[partition] = size
        self._batches.submit(partition, last_offset, key=partition, record=records)

    def _on_batch_ended(self, partition: TopicPartition) -> None:
        """Call `on_room` if the partition is no longer full, and begin its next batch or set the timer for that."""
        self._running_sizes.pop(partition, None)
        waiting = self._waiting.get(partition, ())
        if partition in self.full_partitions and len(waiting) < self._in_flight_max:
            self.full_partitions.remove(partition)
            self._on_room(partition)
        if waiting and self._ms_until_due(partition) <= 0:
            self._begin_batch(partition)
        elif waiting:
            self._timers[partition] = asyncio.create_task(self._begin_when_due(partition))
