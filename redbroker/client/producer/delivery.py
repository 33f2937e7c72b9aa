"""`Delivery`, which `send_nowait` returns for each record, and `BatchResult`, which the records of a batch share.

    Delivery = (BatchResult, index of the record) ◄── completed once by the partition queue

A batch holds no deliveries. So a delivery that the caller drops is freed at once, the garbage collector never visits
it, and a batch is completed in one step, however many records it has. Only waiting costs memory: a future or a callback
for each wait.
"""

from __future__ import annotations

import asyncio
from array import array
from bisect import bisect_right
from collections.abc import Callable, Generator, Mapping, Sequence
from contextvars import Context, copy_context
from itertools import count, repeat
from typing import Any

from redbroker.base.errors import KafkaError
from redbroker.base.python_internals import LikeFuture
from redbroker.client.errors import DeliveryError, ProducerRecord
from redbroker.client.types import EncodedHeaders, Sent

__all__ = ["WHOLE_BATCH", "BatchResult", "Delivery"]


class Delivery(tuple["BatchResult", int], LikeFuture):
    """The delivery of one record: `await` it for a `Sent`, or a `DeliveryError` that carries the record.

        delivery = producer.send_nowait("orders", b"1 x tea")
        sent = await delivery

    It works wherever an `asyncio.Future` does: `gather`, `wait`, `wait_for`, `shield`, callbacks. Several tasks may
    await it; if one of them is cancelled, the others still wait. `cancel` ends the wait of all of them, but the record
    is still stored, once; `gather` and `wait_for` call it when they end early. Every failure is also logged, once per
    batch.

    For `asyncio.wait`, type checkers require `asyncio.ensure_future(delivery)`.
    """

    __slots__ = ()

    def __await__(self) -> Generator[Any, None, Sent]:
        """Wait until the record is stored or has failed."""
        result, index = self
        if not (result.done or index in result.cancelled):
            waiter = result.waiter(index)
            try:
                yield from waiter
            except BaseException:
                result.remove_watchers(index, lambda each: each is waiter)
                raise
        return self.result()

    def done(self) -> bool:
        """Whether the record is stored or has failed, or this delivery is cancelled."""
        result, index = self
        return result.done or index in result.cancelled

    def cancelled(self) -> bool:
        """Whether `cancel` was called before the record was stored or had failed."""
        result, index = self
        return index in result.cancelled

    def cancel(self, msg: Any = None) -> bool:
        """End the wait of every task that awaits this delivery. The record is still stored. False if it is done."""
        if self.done():
            return False
        result, index = self
        result.cancel(index, msg)
        return True

    def result(self) -> Sent:
        """The record's place in the log. Raises its DeliveryError, CancelledError, or InvalidStateError if not done."""
        result, index = self
        if (result.failed or result.cancelled or not result.done) and (error := self.exception()) is not None:
            raise error
        return result.sent(index)

    def exception(self) -> DeliveryError | None:
        """Why the record failed; None if it is stored. Raises CancelledError, or InvalidStateError if not done."""
        result, index = self
        if index in result.cancelled:
            message = result.cancelled[index]
            raise asyncio.CancelledError() if message is None else asyncio.CancelledError(message)
        if not result.done:
            raise asyncio.InvalidStateError("The record is neither stored nor has it failed.")
        return result.error(index)

    def add_done_callback(self, fn: Callable[[Any], object], /, *, context: Context | None = None) -> None:
        """Call `fn(delivery)` in the next iteration of the event loop after the delivery is done."""
        result, index = self
        context = copy_context() if context is None else context
        if self.done():
            result.loop.call_soon(fn, self, context=context)
        else:
            result.watch(index, (fn, self, context))

    def remove_done_callback(self, fn: Callable[[Any], object], /) -> int:
        """Remove a callback. Returns how many times it was registered."""
        result, index = self
        return result.remove_watchers(index, lambda each: isinstance(each, tuple) and each[0] == fn)

    def get_loop(self) -> asyncio.AbstractEventLoop:
        """The producer's event loop."""
        return self[0].loop

    def __repr__(self) -> str:
        result, index = self
        if not self.done():
            state = "pending"
        elif self.cancelled():
            state = "cancelled"
        else:
            state = str(result.error(index) or result.sent(index))
        return f"<Delivery {state}>"


Columns = tuple[Sequence[bytes | None], Sequence[bytes | None] | None, Mapping[int, EncodedHeaders]]
"""Values, keys (None: no record has one) and headers of a batch's records, by index."""

new_tuple = tuple.__new__  # skips the argument handling of a named tuple's own constructor
NONE_CANCELLED: dict[int, Any] = {}
WHOLE_BATCH = -1
"""Instead of the index of a record: wait for the whole batch."""


class BatchResult:
    """Where the records of one batch are stored, or why they failed; each record is known by its index.

    Timestamps are kept in runs, because records sent together have the same one: `timestamps_ms[n]` holds from the
    record `run_starts[n]` on.
    """

    __slots__ = (
        "_base_offset",
        "_columns",
        "_error",
        "_watchers",
        "cancelled",
        "done",
        "failed",
        "loop",
        "partition",
        "run_starts",
        "timestamps_ms",
        "topic",
    )

    def __init__(self, loop: asyncio.AbstractEventLoop, topic: str, partition: int | None) -> None:
        self.loop = loop
        self.topic = topic
        self.partition = partition
        self.done = False
        self.failed = False
        self.run_starts = array("q")
        self.timestamps_ms = array("q")
        self.cancelled = NONE_CANCELLED
        self._base_offset = -1
        self._error: KafkaError | None = None
        self._columns: Columns = ((), None, {})
        self._watchers: dict[int, Any] | None = None  # by index: one watcher, or a list of them

    def deliveries(self, start: int) -> Callable[[], Delivery]:
        """A function that returns the `Delivery` of record `start`, then of the next one, and so on.

        It runs in C, because it is called for every record.
        """
        return map(Delivery, zip(repeat(self), count(start))).__next__

    def set_timestamp(self, index: int, timestamp_ms: int) -> None:
        """Set the timestamp of the record at `index` and of those after it."""
        if not self.timestamps_ms or self.timestamps_ms[-1] != timestamp_ms:
            self.run_starts.append(index)
            self.timestamps_ms.append(timestamp_ms)

    # --- completing ----------------------------------------------------------------------------------------------

    def complete(self, base_offset: int) -> None:
        """The records are stored from `base_offset` on; -1 if the offset is unknown (acks=0)."""
        self._base_offset = base_offset
        self._finish()

    def fail(self, error: KafkaError, columns: Columns) -> None:
        """No record is stored. Each `DeliveryError` carries its record from `columns`."""
        self.failed = True
        self._error = error
        self._columns = columns
        self._finish()

    def cancel(self, index: int, message: Any) -> None:
        """End every wait for one record."""
        if self.cancelled is NONE_CANCELLED:
            self.cancelled = {}
        self.cancelled[index] = message
        if self._watchers is not None:
            self._notify(index, self._watchers.pop(index, []))

    def _copy(self, other: BatchResult, index: int) -> None:
        """Take the result of one record of another batch for the only record of this one."""
        self.partition = other.partition
        self.set_timestamp(0, other.timestamp_ms(index))
        if other._error is None:
            self.complete(other.sent(index).offset)
        else:
            values, keys, headers = other._columns
            key = None if keys is None else keys[index]
            self.fail(other._error, ((values[index],), (key,), {0: headers.get(index, ())}))

    def _finish(self) -> None:
        self.done = True
        watchers = self._watchers
        self._watchers = None
        for index, watching in (watchers or {}).items():
            self._notify(index, watching)

    def _notify(self, index: int, watching: Any) -> None:
        for each in watching if watching.__class__ is list else (watching,):
            kind = each.__class__
            if kind is tuple:
                callback, delivery, context = each
                self.loop.call_soon(callback, delivery, context=context)
            elif kind is BatchResult:
                each._copy(self, index)
            elif not each.done():
                each.set_result(None)

    # --- waiting -------------------------------------------------------------------------------------------------

    def watch(self, index: int, watcher: Any) -> None:
        """Notify `watcher` when the record is done.

        It is a future, a callback as (function, delivery, context), or the result of another batch, which copies it.
        """
        if self.done:
            self._notify(index, watcher)
            return
        if self._watchers is None:
            self._watchers = {}
        before = self._watchers.setdefault(index, watcher)
        if before.__class__ is list:
            before.append(watcher)
        elif before is not watcher:
            self._watchers[index] = [before, watcher]

    def waiter(self, index: int) -> asyncio.Future[None]:
        """A new future that is done when the record is stored or has failed. The caller may cancel it."""
        waiter: asyncio.Future[None] = self.loop.create_future()
        self.watch(index, waiter)
        return waiter

    def remove_watchers(self, index: int, matches: Callable[[Any], bool]) -> int:
        """Remove the watchers of a record that match. Returns their number."""
        if self._watchers is None or index not in self._watchers:
            return 0
        watching = self._watchers.pop(index)
        if watching.__class__ is not list:
            watching = [watching]
        kept = [each for each in watching if not matches(each)]
        if kept:
            self._watchers[index] = kept
        return len(watching) - len(kept)

    # --- reading -------------------------------------------------------------------------------------------------

    def sent(self, index: int) -> Sent:
        """Where a record is stored; only after `complete`."""
        offset = -1 if self._base_offset < 0 else self._base_offset + index
        return new_tuple(Sent, (self.topic, self.partition, offset, self.timestamp_ms(index)))

    def error(self, index: int) -> DeliveryError | None:
        """Why a record failed; None if it did not."""
        if self._error is None:
            return None
        values, keys, headers = self._columns
        record = ProducerRecord(
            self.topic,
            values[index],
            None if keys is None else keys[index],
            headers.get(index, ()),
            self.partition,
            self.timestamp_ms(index) if self.timestamps_ms else None,
        )
        return DeliveryError(self._error.code, self._error.message, record)

    def timestamp_ms(self, index: int) -> int:
        """The timestamp of a record."""
        timestamps_ms = self.timestamps_ms
        return timestamps_ms[0] if len(timestamps_ms) == 1 else timestamps_ms[bisect_right(self.run_starts, index) - 1]
