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
from redbroker.base.background import stop
from redbroker.base.types import TopicPartition
from redbroker.client.clock import Clock

R = TypeVar("R")


class BatchExecutor(Generic[R]):
    """Calls `handle` once per batch. Its methods are those of `KeyedExecutor`, and it counts records, not batches.

    most       records in flight per partition at which it is `full`; at least two batches
    alone_to   returns the offset up to which each record of a partition is a batch of its own
    """

    def __init__(
        self,
        handle: Callable[[list[R]], Coroutine[Any, Any, None]],
        *,
        size: int,
        wait_ms: int,
        most: int,
        concurrency: int,
        alone_to: Callable[[TopicPartition], int],
        on_room: Callable[[TopicPartition], None],
        clock: Clock,
    ) -> None:
        self._size = size
        self._wait_ms = wait_ms
        self._most = most
        self._alone_to = alone_to
        self._on_room = on_room
        self._clock = clock
        self._batches = KeyedExecutor(handle, parallel=1, most=1, concurrency=concurrency, on_room=self._ended)
        self._waiting: dict[TopicPartition, deque[tuple[int, float, R]]] = {}  # offset, time of arrival, record
        self._begun: dict[TopicPartition, int] = {}  # size of the batch that `_batches` has
        self._timers: dict[TopicPartition, asyncio.Task[None]] = {}  # of partitions with waiting records and no batch
        self._removing: set[TopicPartition] = set()
        self.full: set[TopicPartition] = set()
        self.has_cancelled = self._batches.has_cancelled
        self.committable = self._batches.committable
        self.wait_for_failure = self._batches.wait_for_failure

    @property
    def failure(self) -> BaseException | None:
        return self._batches.failure

    @property
    def oldest_s(self) -> float:
        return self._batches.oldest_s

    @property
    def in_flight(self) -> int:
        return sum(map(len, self._waiting.values())) + sum(self._begun.values())

    @property
    def is_idle(self) -> bool:
        """Whether no batch runs or is due."""
        return not self._begun and all(self._left_ms(each) > 0 for each in self._timers)

    def submit(self, partition: TopicPartition, offset: int, key: Hashable, record: R) -> None:
        """Queue a record. All records of a partition are handled in order, whatever their key is."""
        if self._batches.failure is not None:
            raise self._batches.failure
        if partition in self._removing:  # its commit would also cover the records that were dropped
            return
        waiting = self._waiting.get(partition)
        if waiting is None:
            waiting = self._waiting[partition] = deque()
        waiting.append((offset, self._clock.now_s(), record))
        begun = self._begun.get(partition, 0)
        if len(waiting) + begun >= self._most:
            self.full.add(partition)
        if not begun and len(waiting) >= self._size:
            self._begin(partition)
        elif not begun and len(waiting) == 1:  # also without a wait: the other records of this poll come first
            self._timers[partition] = asyncio.create_task(self._begin_when_due(partition))

    def all_done(self, partition: TopicPartition) -> bool:
        """Whether every submitted record of this partition is done."""
        waits = partition in self._removing or self._waiting.get(partition)
        return not waits and self._batches.all_done(partition)

    async def remove(self, partitions: Collection[TopicPartition], drain_s: float) -> dict[TopicPartition, int]:
        """Drop the waiting records, and let running batches finish within `drain_s`. Returns the offsets to commit."""
        self._removing.update(partitions)
        for partition in partitions:
            self._waiting.pop(partition, None)
            self.full.discard(partition)
        await stop(*(self._timers.pop(each, None) for each in partitions))
        offsets = await self._batches.remove(partitions, drain_s)
        for partition in partitions:
            self._begun.pop(partition, None)
        self._removing.difference_update(partitions)
        return offsets

    async def close(self, drain_s: float) -> dict[TopicPartition, int]:
        """`remove` all partitions."""
        return await self.remove([*self._waiting, *self._removing], drain_s)

    # --- inside --------------------------------------------------------------------------------------------------

    def _left_ms(self, partition: TopicPartition) -> int:
        """The time until the waiting records are a batch."""
        waiting = self._waiting[partition]
        offset, arrived_s, _ = waiting[0]
        if len(waiting) >= self._size or offset <= self._alone_to(partition):
            return 0
        return self._wait_ms - round((self._clock.now_s() - arrived_s) * 1000)

    async def _begin_when_due(self, partition: TopicPartition) -> None:
        while (left_ms := self._left_ms(partition)) > 0:
            await self._clock.sleep(left_ms / 1000)
        del self._timers[partition]
        self._begin(partition)

    def _begin(self, partition: TopicPartition) -> None:
        if timer := self._timers.pop(partition, None):
            timer.cancel()
        if self._batches.failure is not None:
            return
        waiting = self._waiting[partition]
        size = 1 if waiting[0][0] <= self._alone_to(partition) else min(self._size, len(waiting))
        taken = [waiting.popleft() for _ in range(size)]
        self._begun[partition] = size
        self._batches.submit(partition, taken[-1][0], partition, [record for _, _, record in taken])

    def _ended(self, partition: TopicPartition) -> None:
        """The batch of a partition has ended."""
        self._begun.pop(partition, None)
        waiting = self._waiting.get(partition, ())
        if partition in self.full and len(waiting) < self._most:
            self.full.remove(partition)
            self._on_room(partition)
        if waiting and self._left_ms(partition) <= 0:
            self._begin(partition)
        elif waiting:
            self._timers[partition] = asyncio.create_task(self._begin_when_due(partition))
