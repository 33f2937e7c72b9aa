"""`Delivery`, which `send_nowait` returns for each record, and `BatchResult`, which the records of a batch share.

    Delivery = (BatchResult, index of the record) ◄── completed once by the partition queue

A batch holds no deliveries. So a delivery that the caller drops is freed at once, the garbage collector never visits
it, and a batch is completed in one step, however many records it has. Only waiting costs memory: a future or a callback
for each wait.
"""

import asyncio
import threading
from array import array
from bisect import bisect_right
from collections.abc import Callable, Generator, Mapping, Sequence
from contextvars import Context, copy_context
from itertools import count, repeat
from typing import Any, NamedTuple, Protocol

from redbroker.base.errors import KafkaError
from redbroker.base.python_internals import FutureMixin
from redbroker.client.errors import DeliveryError, ProducerRecord
from redbroker.client.types import EncodedHeaders, Sent

__all__ = ["WHOLE_BATCH", "BatchResult", "Delivery", "UnreadErrors"]

UNREAD_FAILURES_MAX = 16
"""So many failed batches are kept with their records. Further ones are only counted."""


class Delivery(tuple["BatchResult", int], FutureMixin):
    """The delivery of one record: `await` it for a `Sent`, or a `DeliveryError` that carries the record.

        delivery = producer.send_nowait("orders", b"1 x tea")
        sent = await delivery

    It works wherever an `asyncio.Future` does: `gather`, `wait`, `wait_for`, `shield`, callbacks. Several tasks may
    await it; if one of them is cancelled, the others still wait. `cancel` ends the wait of all of them, but the record
    is still stored, once; `gather` and `wait_for` call it when they end early. If you do not read its error, the
    producer's `flush` or `close` raises it.

    For `asyncio.wait`, type checkers require `asyncio.ensure_future(delivery)`.
    """

    __slots__ = ()

    def __await__(self) -> Generator[Any, None, Sent]:
        """Wait until the record is stored, and return its `Sent`. Raises `DeliveryError` if it has failed."""
        result, index = self
        if not (result.done or index in result.cancelled):
            waiter = result.create_waiter(index)
            try:
                yield from waiter
            except BaseException:
                result.remove_watchers(index, lambda watcher: watcher is waiter)
                raise
        return self.result()

    def done(self) -> bool:
        """Return whether the record is stored or has failed, or this delivery is cancelled."""
        result, index = self
        return result.done or index in result.cancelled

    def cancelled(self) -> bool:
        """Return whether `cancel` was called before the record was stored or had failed."""
        result, index = self
        return index in result.cancelled

    def cancel(self, msg: Any = None) -> bool:
        """End the wait of every task that awaits this delivery.

        The record is still stored. Returns False if it is done.
        """
        if self.done():
            return False
        result, index = self
        result.cancel(index, msg)
        return True

    def result(self) -> Sent:
        """Return the `Sent` with the record's partition and offset, without waiting.

        Raises `DeliveryError` if the record has failed, CancelledError after `cancel`, and InvalidStateError if it is
        not done.
        """
        result, index = self
        # `exception` handles all cases. This condition only saves calling it for each record that was stored.
        if result.failed or result.cancelled or not result.done:
            error = self.exception()
            if error is not None:
                raise error
        return result.get_sent(index)

    def exception(self) -> DeliveryError | None:
        """Return the `DeliveryError` of the record; None if it is stored.

        Raises CancelledError after `cancel`, and InvalidStateError if it is not done.
        """
        result, index = self
        if index in result.cancelled:
            message = result.cancelled[index]
            raise asyncio.CancelledError() if message is None else asyncio.CancelledError(message)
        if not result.done:
            raise asyncio.InvalidStateError("The record is neither stored nor has it failed.")
        own_result, own_index = result.locate(index)
        own_result.mark_read(own_index)
        return result.make_error(index)

    def _has_failed(self) -> bool:
        """Return whether the record has failed. After a split of its batch, that is known before it is `done`."""
        result, index = self
        own_result, _ = result.locate(index)
        return own_result.failed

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
        # A callback is stored as the tuple (function, delivery, context); other watchers are not tuples.
        return result.remove_watchers(index, lambda watcher: isinstance(watcher, tuple) and watcher[0] == fn)

    def get_loop(self) -> asyncio.AbstractEventLoop:
        """Return the producer's event loop."""
        result, _ = self
        return result.loop

    def __repr__(self) -> str:
        result, index = self
        if not self.done():
            state = "pending"
        elif self.cancelled():
            state = "cancelled"
        else:
            state = str(result.make_error(index) or result.get_sent(index))
        return f"<Delivery {state}>"


Columns = tuple[Sequence[bytes | None], Sequence[bytes | None] | None, Mapping[int, EncodedHeaders]]
"""Values, keys (None: no record has one) and headers of a batch's records, by index."""

new_tuple = tuple.__new__  # skips the argument handling of a named tuple's own constructor
NONE_CANCELLED: dict[int, Any] = {}
"""The empty `cancelled` that all results share until their first `cancel`. It is never changed."""
WHOLE_BATCH = -1
"""Instead of the index of a record: wait for the whole batch."""


class Halves(NamedTuple):
    """The results into which a batch was split. `middle` is the index of the first record of the second one."""

    first: BatchResult
    second: BatchResult
    middle: int


class BatchResult:
    """Where the records of one batch are stored, or why they failed; each record is known by its index.

    Timestamps are kept in runs, because records sent together have the same one: `timestamps_ms[n]` holds from the
    record `run_starts[n]` on.

    If a batch is split, the deliveries of its records still have this result. It ends when both halves have ended, and
    reads the outcome of each record from them.
    """

    __slots__ = (
        "_base_offset",
        "_columns",
        "_error",
        "_halves",
        "_source",
        "_unread",
        "_watchers",
        "_whole",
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
        self.cancelled = NONE_CANCELLED  # the message of each cancelled delivery, by index
        self._base_offset = -1
        self._error: KafkaError | None = None
        self._columns: Columns = ((), None, {})
        self._watchers: dict[int, Any] | None = None  # by index: one watcher, or a list of them
        self._halves: Halves | None = None
        self._source: tuple[BatchResult, int] | None = None  # whose outcome a placeholder will copy
        self._unread: tuple[UnreadErrors, set[int]] | None = None  # who tracks its errors, and their indexes
        self._whole: BatchResult | None = None  # the result of which this one is a half, until this one ends

    def make_delivery_factory(self, start: int) -> Callable[[], Delivery]:
        """Return a function whose calls give the `Delivery` of record `start`, then of the next one, and so on.

        That function is called for every record. It is built from iterators, so that a call runs no Python code.
        """
        return map(Delivery, zip(repeat(self), count(start))).__next__

    def set_timestamp(self, index: int, timestamp_ms: int) -> None:
        """Set the timestamp of the record at `index` and of those after it.

        Only changes are stored: `timestamps_ms[n]` applies from the record with the index `run_starts[n]` on.
        """
        if not self.timestamps_ms or self.timestamps_ms[-1] != timestamp_ms:
            self.run_starts.append(index)
            self.timestamps_ms.append(timestamp_ms)

    def split(self, middle: int) -> Halves:
        """Return new results, without timestamps, for the records before the index `middle` and for the others."""
        first = BatchResult(self.loop, self.topic, self.partition)
        second = BatchResult(self.loop, self.topic, self.partition)
        first._whole = self
        second._whole = self
        self._halves = Halves(first, second, middle)
        return self._halves

    def follow(self, source: BatchResult, index: int) -> None:
        """Let this placeholder, which has a single record, end as the record at `index` of `source` does."""
        self._source = source, index
        source.watch(index, self)

    def locate(self, index: int) -> tuple[BatchResult, int]:
        """Return the result of the batch that has a record now, and its index there. Usually it is this one.

        It is another one if the record got this result as a placeholder before it was in a batch, or after a split.
        """
        if self._source is not None:
            source, source_index = self._source
            return source.locate(source_index)
        if self._halves is None:
            return self, index
        first, second, middle = self._halves
        return first.locate(index) if index < middle else second.locate(index - middle)

    # --- completing ----------------------------------------------------------------------------------------------

    def complete(self, base_offset: int) -> None:
        """Mark the records as stored from `base_offset` on, and notify the futures and callbacks that wait for them.

        With acks=0, the offset is unknown, and `base_offset` is -1.
        """
        self._base_offset = base_offset
        self._finish()

    def fail(self, error: KafkaError, columns: Columns) -> None:
        """Mark all records as failed, and notify their watchers.

        Each `DeliveryError` carries its record from `columns`.
        """
        self.failed = True
        self._error = error
        self._columns = columns
        self._finish()

    def cancel(self, index: int, message: Any) -> None:
        """Mark the delivery of one record as cancelled, and end every wait for it."""
        if self.cancelled is NONE_CANCELLED:  # all results share that empty dict, so it must not be changed
            self.cancelled = {}
        self.cancelled[index] = message
        if self._watchers is not None:
            self._notify(index, self._watchers.pop(index, []))

    def _copy_result(self, other: BatchResult, index: int) -> None:
        """Complete or fail this result, which has a single record, as the record at `index` of `other` has ended.

        A record that was sent before its topic was known got this result as a placeholder. `other` is the result of the
        batch that the record was added to later.
        """
        other, index = other.locate(index)
        self.partition = other.partition
        self.set_timestamp(0, other.get_timestamp_ms(index))
        if other._error is None:
            self.complete(other.get_sent(index).offset)
        else:
            values, keys, headers = other._columns
            key = None if keys is None else keys[index]
            columns = ((values[index],), (key,), {0: headers.get(index, ())})  # of a batch with only this record
            self.fail(other._error, columns)

    def _finish(self) -> None:
        """Mark the batch as done, and notify all watchers. If it is a half of a split batch, that may be done, too."""
        self.done = True
        watchers = self._watchers
        self._watchers = None
        for index, watching in (watchers or {}).items():
            self._notify(index, watching)
        whole = self._whole
        self._whole = None
        if whole is not None:
            whole._finish_after_halves()

    def _finish_after_halves(self) -> None:
        """Finish this result if both of its halves have ended. It counts as `failed` if any record has failed."""
        assert self._halves is not None
        first, second, _ = self._halves
        if first.done and second.done:
            self.failed = first.failed or second.failed
            self._finish()

    def _notify(self, index: int, watching: Any) -> None:
        """Notify the watchers of the record at `index` that it is done. `watching` is one watcher, or a list of them.

        A watcher is a tuple with a callback, which is scheduled; another `BatchResult`, which copies the record's
        outcome; or a future, which is completed.
        """
        # This can run for each record, so it compares classes instead of calling `isinstance`.
        watchers = watching if watching.__class__ is list else (watching,)
        for watcher in watchers:
            watcher_class = watcher.__class__
            if watcher_class is tuple:
                callback, delivery, context = watcher
                self.loop.call_soon(callback, delivery, context=context)
            elif watcher_class is BatchResult:
                watcher._copy_result(self, index)
            elif not watcher.done():
                watcher.set_result(None)

    # --- waiting -------------------------------------------------------------------------------------------------

    def watch(self, index: int, watcher: Any) -> None:
        """Register `watcher` to be notified when the record at `index` is done. If the batch is done, notify it now.

        A watcher is a future, a callback as the tuple (function, delivery, context), or another `BatchResult` that will
        copy the record's outcome. To save memory, a single watcher is stored as it is, and only several in a list.
        """
        if self.done:
            self._notify(index, watcher)
            return
        if self._watchers is None:
            self._watchers = {}
        existing = self._watchers.setdefault(index, watcher)
        if existing.__class__ is list:
            existing.append(watcher)
        elif existing is not watcher:
            self._watchers[index] = [existing, watcher]

    def create_waiter(self, index: int) -> asyncio.Future[None]:
        """Return a new future that is done when the record is stored or has failed. The caller may cancel it."""
        waiter: asyncio.Future[None] = self.loop.create_future()
        self.watch(index, waiter)
        return waiter

    def is_watched(self, index: int) -> bool:
        """Return whether a task or a callback waits for the record at `index`, and so learns its outcome.

        It may also wait at a placeholder result that will copy this outcome, or at the batch that was split into this
        one and another (`_whole`).
        """
        watching = (self._watchers or {}).get(index, [])
        for watcher in watching if isinstance(watching, list) else [watching]:
            if isinstance(watcher, BatchResult):
                if watcher.is_watched(0):
                    return True
            elif isinstance(watcher, tuple) or not watcher.done():  # a callback, or a future that is not cancelled
                return True
        if self._whole is None:
            return False
        assert self._whole._halves is not None
        first, _, middle = self._whole._halves
        return self._whole.is_watched(index if self is first else middle + index)

    def remove_watchers(self, index: int, matches: Callable[[Any], bool]) -> int:
        """Remove the futures and callbacks of the record at `index` that `matches` selects. Return how many."""
        if self._watchers is None or index not in self._watchers:
            return 0
        watching = self._watchers.pop(index)
        if watching.__class__ is not list:  # a single watcher is stored without a list
            watching = [watching]
        kept = [watcher for watcher in watching if not matches(watcher)]
        if kept:
            self._watchers[index] = kept
        return len(watching) - len(kept)

    # --- reading -------------------------------------------------------------------------------------------------

    def track_errors(self, errors: UnreadErrors, error: KafkaError, record_count: int) -> None:
        """Let the records of this batch, which fails with `error`, count in `errors` until their errors are read."""
        self._unread = errors, set(range(record_count))
        errors.add(self, error, record_count)

    def mark_read(self, index: int) -> None:
        """Note that a caller has got the error of the record at `index`, if it has one."""
        if self._unread is None:
            return
        errors, indexes = self._unread
        if index in indexes:
            indexes.remove(index)
            errors.remove_one(self, was_last=not indexes)

    def make_unread_error(self) -> BaseException:
        """Return the error of the first record whose error no caller has read."""
        assert self._unread is not None
        _, indexes = self._unread
        error = self.make_error(min(indexes))
        assert error is not None
        return error

    def get_sent(self, index: int) -> Sent:
        """Return where a record is stored. Call it only after `complete`."""
        if self._halves is not None:  # the batch was split
            half, half_index = self.locate(index)
            return half.get_sent(half_index)
        offset = -1 if self._base_offset < 0 else self._base_offset + index
        return new_tuple(Sent, (self.topic, self.partition, offset, self.get_timestamp_ms(index)))

    def make_error(self, index: int) -> DeliveryError | None:
        """Return a new `DeliveryError` that carries the record at `index`; None if that has not failed."""
        if self._halves is not None:  # the batch was split
            half, half_index = self.locate(index)
            return half.make_error(half_index)
        if self._error is None:
            return None
        values, keys, headers = self._columns
        record = ProducerRecord(
            topic=self.topic,
            value=values[index],
            key=None if keys is None else keys[index],
            headers=headers.get(index, ()),
            partition=self.partition,
            timestamp_ms=self.get_timestamp_ms(index) if self.timestamps_ms else None,
        )
        return DeliveryError(self._error.code, self._error.message, record)

    def get_timestamp_ms(self, index: int) -> int:
        """Return the timestamp of the record at `index`.

        Consecutive records with the same timestamp form a run: `timestamps_ms[n]` applies from record `run_starts[n]`
        on.
        """
        timestamps_ms = self.timestamps_ms
        if len(timestamps_ms) == 1:
            return timestamps_ms[0]
        run = bisect_right(self.run_starts, index) - 1
        return timestamps_ms[run]


class Failure(Protocol):
    """Records that have failed together: a `BatchResult`, or a future of the blocking producer."""

    def make_unread_error(self) -> BaseException: ...


class UnreadErrors:
    """The failed records of a producer whose errors no caller has read, since its last `flush`.

    The threads of a blocking producer read errors while its event loop adds more.
    """

    def __init__(self) -> None:
        self.count = 0
        self._failures: list[Failure] = []  # the oldest first
        self._omitted_error: BaseException | None = None  # of the last failure that had no room there
        self._lock = threading.Lock()

    def add(self, failure: Failure, error: BaseException, record_count: int) -> None:
        """Count the records of a failure."""
        with self._lock:
            self.count += record_count
            if len(self._failures) < UNREAD_FAILURES_MAX:
                self._failures.append(failure)
            else:
                self._omitted_error = error

    def remove_one(self, failure: Failure, *, was_last: bool) -> None:
        """Stop counting one record of a failure, because its error is read. `was_last`: all its errors are read now."""
        with self._lock:
            self.count -= 1
            if was_last and failure in self._failures:
                self._failures.remove(failure)

    def make_error(self) -> BaseException | None:
        """Return the oldest unread error that is kept, with a note that says how many there are; None if none is."""
        with self._lock:
            if not self.count:
                return None
            error = self._failures[0].make_unread_error() if self._failures else self._omitted_error
            assert error is not None
            error.add_note(f"Sends that have failed, and whose errors the program has not read: {self.count:,}.")
            return error
