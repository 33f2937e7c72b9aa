"""Runs handlers with `Retry(keep_order=True)`: a failed record waits in memory, in front of the others with its key.

    handler raises RetryLater ──► its key is delayed ──► backoff ──► the same record runs again
                                  other keys go on, and the record is not done, so no commit passes it

A record that waits has no running handler. So it does not count for `parallel` and `concurrency`, it is not stuck, and
`remove` does not wait for it. The next owner of its partition reads it again, and begins with its first attempt.

What is read after such a record stays in memory, or has to be repeated by the next owner. `AHEAD_RECORDS_MAX` and
`HELD_BYTES_MAX` limit both. At either limit, the partition is full until its oldest records are done.
"""

from __future__ import annotations

import asyncio
import bisect
import heapq
import logging
from collections.abc import Callable, Collection, Coroutine, Hashable
from dataclasses import dataclass, field
from typing import Any

from redbroker.app.handlers.keyed_executor import AHEAD_RECORDS_MAX, Item, KeyedExecutor, KeyedQueue
from redbroker.base.background import cancel_and_wait
from redbroker.base.earlier_names import get_earlier_logger_name
from redbroker.base.types import TopicPartition, format_record_position
from redbroker.client.clock import Clock
from redbroker.client.types import ConsumerRecord

log = logging.getLogger(get_earlier_logger_name("redbroker.app.handlers.runner"))

HELD_BYTES_MAX = 8 * 1024 * 1024
"""Bytes of the records of delayed keys, and of results that cannot be stored yet, at which a partition is full."""

Queue = KeyedQueue[ConsumerRecord]


class RetryLater(BaseException):
    """Ends an attempt whose record must be handled again, as `record`, after `delay_s`.

    Like a cancellation, it is no `Exception`: spans do not report it, and the delivery of the record does not count.
    """

    def __init__(self, record: ConsumerRecord, delay_s: float) -> None:
        super().__init__()
        self.record = record
        self.delay_s = delay_s


@dataclass(slots=True)
class Backoff:
    """The wait of the record at `offset` for its next attempt. `due_ms` is 0 until `timer` has begun to sleep."""

    offset: int
    timer: asyncio.Task[None]
    due_ms: int = 0


@dataclass(slots=True)
class Delays:
    """What failed records hold back in one partition.

    keys           those with a failed record. A key stays here until it has no record left
    backoffs       of the keys whose first record waits for its next attempt
    failed_s       when each failed record that is not done has first failed, by offset, the oldest first
    record_bytes   the size of each record of `keys` that is not done, by offset
    result_bytes   a heap with the offset and size of results that wait until an earlier record is done
    nbytes         the sum of both
    is_removed     whether `remove` has begun, so that no backoff begins any more
    warned_offset  the last record for which the log has said that all keys wait
    """

    keys: set[Hashable] = field(default_factory=set)
    backoffs: dict[Hashable, Backoff] = field(default_factory=dict)
    failed_s: dict[int, float] = field(default_factory=dict)
    record_bytes: dict[int, int] = field(default_factory=dict)
    result_bytes: list[tuple[int, int]] = field(default_factory=list)
    nbytes: int = 0
    is_removed: bool = False
    warned_offset: int | None = None

    def hold_record(self, offset: int, record: ConsumerRecord) -> None:
        """Count a record of a delayed key, until `forget_record`."""
        size = measure_record(record)
        self.record_bytes[offset] = size
        self.nbytes += size

    def forget_record(self, offset: int) -> None:
        """Stop counting a record, if it was counted."""
        self.failed_s.pop(offset, None)
        self.nbytes -= self.record_bytes.pop(offset, 0)

    def hold_results(self, offset: int, size: int) -> None:
        """Count the results of a record, until `forget_results` passes its offset."""
        heapq.heappush(self.result_bytes, (offset, size))
        self.nbytes += size

    def forget_results(self, committable_offset: int) -> None:
        """Stop counting the results that the next commit stores."""
        while self.result_bytes and self.result_bytes[0][0] < committable_offset:
            _, size = heapq.heappop(self.result_bytes)
            self.nbytes -= size


class OrderedExecutor(KeyedExecutor[ConsumerRecord]):
    """A `KeyedExecutor` whose `handle` can raise `RetryLater`. Its handlers must not call `release`.

    Of the keys that can start, the one with the oldest record does. So with `parallel=1`, a partition is in order,
    except for its delayed keys.

    in_flight_max    does not count the records of delayed keys
    measure_results  returns the bytes that a finished record keeps in memory until its offset is committed
    """

    def __init__(
        self,
        handle: Callable[[ConsumerRecord], Coroutine[Any, Any, None]],
        *,
        parallel: int,
        in_flight_max: int,
        concurrency: int,
        last_sequential_offset: Callable[[TopicPartition], int],
        on_room: Callable[[TopicPartition], None],
        measure_results: Callable[[ConsumerRecord], int],
        clock: Clock,
    ) -> None:
        super().__init__(
            handle,
            parallel=parallel,
            in_flight_max=AHEAD_RECORDS_MAX,
            concurrency=concurrency,
            last_sequential_offset=last_sequential_offset,
            on_room=on_room,
        )
        self._undelayed_max = in_flight_max
        self._measure_results = measure_results
        self._clock = clock
        self._delays: dict[Queue, Delays] = {}
        self.given_up_count = 0
        """How often a failed record was left to the next owner of its partition."""

    @property
    def held_back(self) -> int:
        """The number of records in flight whose key is delayed, over all partitions."""
        return sum(len(delays.record_bytes) for delays in self._delays.values())

    @property
    def retrying_s(self) -> float:
        """How long ago the oldest failed record that is not done has first failed; 0 if there is none."""
        first_failures_s = [next(iter(delays.failed_s.values())) for delays in self._delays.values() if delays.failed_s]
        return self._now_s() - min(first_failures_s) if first_failures_s else 0.0

    @property
    def is_idle(self) -> bool:
        """Whether no handler runs or is due."""
        now_ms = self._clock.now_ms()
        backoffs = (backoff for delays in self._delays.values() for backoff in delays.backoffs.values())
        return not self._running and all(backoff.due_ms > now_ms for backoff in backoffs)

    def find_failed_before(self, record: ConsumerRecord) -> int | None:
        """Return the offset of the oldest earlier record of the partition that has failed and is not done, or None."""
        partition = TopicPartition(record.topic, record.partition)
        queue = self._queues.get(partition)
        if queue is None or queue not in self._delays:
            return None
        return min((offset for offset in self._delays[queue].failed_s if offset < record.offset), default=None)

    def submit(self, partition: TopicPartition, offset: int, key: Hashable, record: ConsumerRecord) -> None:
        """Queue a record, as `KeyedExecutor.submit` does. It also waits while an earlier one of its key is retried."""
        super().submit(partition, offset, key, record)
        queue = self._queues[partition]
        delays = self._delays.get(queue)
        if delays is None:
            delays = self._delays[queue] = Delays()
        if key in delays.keys:
            delays.hold_record(offset, record)
        if self._is_at_limit(queue):
            self.full_partitions.add(partition)
            self._log_limit(queue)
        elif self._count_undelayed(queue) >= self._undelayed_max:
            self.full_partitions.add(partition)

    async def remove(self, partitions: Collection[TopicPartition], drain_s: float) -> dict[TopicPartition, int]:
        """Stop handling these partitions, and return the offset to commit for each. No backoff is waited for."""
        queues = [queue for queue in self._delays if queue.partition in partitions]
        timers = []
        for queue in queues:
            delays = self._delays[queue]
            delays.is_removed = True
            if delays.backoffs:
                self._give_up(queue, min(backoff.offset for backoff in delays.backoffs.values()))
            for backoff in delays.backoffs.values():
                backoff.timer.cancel()
                timers.append(backoff.timer)
            delays.backoffs.clear()
        offsets = await super().remove(partitions, drain_s)
        for queue in queues:
            self._delays.pop(queue, None)
        await cancel_and_wait(*timers)
        return offsets

    # --- inside --------------------------------------------------------------------------------------------------

    def _on_handler_ended(
        self, queue: Queue, key: Hashable, item: Item[ConsumerRecord], task: asyncio.Task[None]
    ) -> None:
        """Delay the key if the handler has asked for a retry. Otherwise count what its record still holds."""
        error = None if task.cancelled() else task.exception()
        if isinstance(error, RetryLater):
            self._forget_handler(queue, task)
            self._delay(queue, key, Item(item.offset, error.record), error.delay_s)
        else:
            delays = self._delays[queue]
            delays.forget_record(item.offset)
            if not queue.items_by_key[key]:
                delays.keys.discard(key)
            if result_bytes := self._measure_results(item.record):
                delays.hold_results(item.offset, result_bytes)
            super()._on_handler_ended(queue, key, item, task)
            delays.forget_results(queue.offsets.committable)
        self._report_room(queue)

    def _forget_handler(self, queue: Queue, task: asyncio.Task[None]) -> None:
        """Note that a handler has ended, although its record stays in flight."""
        del self._running[task]
        self._cancelled.discard(task)
        queue.running_count -= 1
        self._changed.set()

    def _delay(self, queue: Queue, key: Hashable, item: Item[ConsumerRecord], delay_s: float) -> None:
        """Put a failed record in front of the others with its key, begin its backoff, and start other handlers."""
        delays = self._delays[queue]
        items = queue.items_by_key[key]
        items.appendleft(item)
        delays.failed_s.setdefault(item.offset, self._now_s())
        if key not in delays.keys:
            delays.keys.add(key)
            for offset, record in items:
                delays.hold_record(offset, record)
        if delays.is_removed:
            self._give_up(queue, item.offset)
        else:
            timer = asyncio.create_task(self._continue_after(queue, key, delay_s))
            delays.backoffs[key] = Backoff(item.offset, timer)
        self._schedule(queue)
        self._start_handlers()

    async def _continue_after(self, queue: Queue, key: Hashable, delay_s: float) -> None:
        """Sleep for the backoff of a key, and then let its first record start again. This is the task `timer`."""
        backoffs = self._delays[queue].backoffs
        if key not in backoffs:  # an eager task factory runs this before `_delay` has stored the task
            await asyncio.sleep(0)
        backoffs[key].due_ms = self._clock.now_ms() + round(delay_s * 1000)
        await self._clock.sleep(delay_s)
        del backoffs[key]
        self._free_key(queue, key)

    def _free_key(self, queue: Queue, key: Hashable) -> None:
        """Let the next record of this key start, before all keys whose next record is newer."""
        items_by_key = queue.items_by_key
        if items_by_key[key]:
            bisect.insort(queue.startable_keys, key, key=lambda startable: items_by_key[startable][0].offset)
        else:
            del items_by_key[key]
        self._schedule(queue)
        self._start_handlers()

    def _give_up(self, queue: Queue, offset: int) -> None:
        """Leave the failed record at `offset` to the partition's next owner, and so all later ones, too."""
        self.in_flight -= queue.drop_after(offset - 1)
        self.given_up_count += 1
        log.warning(
            "%s waits for a retry. The next owner of the partition handles it again, and all records after it.",
            format_record_position(queue.partition.topic, queue.partition.partition, offset),
        )

    def _count_undelayed(self, queue: Queue) -> int:
        """Return the number of records in flight whose key is not delayed."""
        return queue.in_flight - len(self._delays[queue].record_bytes)

    def _is_at_limit(self, queue: Queue) -> bool:
        """Return whether a partition may read no further past its oldest record that is not done."""
        return queue.offsets.uncommittable_count >= AHEAD_RECORDS_MAX or self._delays[queue].nbytes >= HELD_BYTES_MAX

    def _has_room(self, queue: Queue) -> bool:
        """Return whether a full partition may be read again."""
        return self._count_undelayed(queue) <= self._undelayed_max // 2 and not self._is_at_limit(queue)

    def _report_room(self, queue: Queue) -> None:
        """Call `on_room` if a full partition may be read again. Log if only a limit prevents that."""
        if queue.partition not in self.full_partitions:
            return
        if self._has_room(queue):
            self.full_partitions.remove(queue.partition)
            self._on_room(queue.partition)
        elif self._is_at_limit(queue):
            self._log_limit(queue)

    def _log_limit(self, queue: Queue) -> None:
        """Warn that all keys of a partition wait, once for each failed record that they wait for."""
        delays = self._delays[queue]
        if not delays.backoffs:
            return
        oldest_offset = queue.offsets.oldest
        if oldest_offset == delays.warned_offset:
            return
        oldest_record_waits = any(backoff.offset == oldest_offset for backoff in delays.backoffs.values())
        if oldest_record_waits:
            delays.warned_offset = oldest_offset
            log.warning(
                "%s waits for a retry, and its partition has reached the limit of keep_order: %d records or %d MiB."
                " So its other keys wait, too.",
                format_record_position(queue.partition.topic, queue.partition.partition, oldest_offset),
                AHEAD_RECORDS_MAX,
                HELD_BYTES_MAX // 2**20,
            )


def measure_record(record: ConsumerRecord) -> int:
    """Return the bytes of the key, value and headers of a record that is not decoded."""
    parts = [record.key, record.value, *(value for _, value in record.headers)]
    return sum(len(part) for part in parts if isinstance(part, bytes))
