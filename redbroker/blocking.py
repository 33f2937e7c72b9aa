"""The SDK for synchronous scripts, Django and Flask: the same names, without async.

    from redbroker.blocking import Producer

    with Producer("redis://localhost:6379") as producer:
        sent = producer.send("orders", b"value", key=b"key")

Each class wraps the async one. All clients of a process share one thread, which runs their event loop and ends when
the last client is closed. A call from any thread runs in that loop, and the caller waits for its result. Ctrl-C cancels
the call and raises KeyboardInterrupt.

Clients that are still open when the interpreter exits are closed then. In that case, the last records that a consumer
returned do not count as processed.
"""

import contextlib
import functools
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Future
from types import TracebackType
from typing import Any, Concatenate, Unpack, cast

from redbroker.app.wiring.admin import Admin as AsyncAdmin
from redbroker.app.wiring.connection import Connection
from redbroker.app.wiring.consumer import Consumer as AsyncConsumer
from redbroker.app.wiring.producer import Producer as AsyncProducer
from redbroker.base.durations import Duration
from redbroker.base.secret import hide_locals
from redbroker.client.blocking_client import Blocking
from redbroker.client.consumer.commits import Offsets
from redbroker.client.consumer.work import Work as AsyncWork
from redbroker.client.consumer.work import WorkLoop
from redbroker.client.keywords import ConnectionSettings, ConsumerSettings, ProducerSettings
from redbroker.client.loop_call import LoopCall
from redbroker.client.loop_thread import ClientClosed
from redbroker.client.producer.delivery import UnreadErrors
from redbroker.client.producer.transactions import Transaction as AsyncTransaction
from redbroker.client.types import ConsumerRecord, Sent

__all__ = ["Admin", "Consumer", "Producer"]


OUTSTANDING_MAX = 10_000
"""Records that `send_nowait` accepts while none of them is done; the next call waits."""


def from_async[A, **P, T](
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Return the blocking version of an async client's method, with the same arguments, result and docstring."""
    name = method.__name__

    def blocking(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = self._call_by_name(name, args, kwargs)
        return result

    functools.update_wrapper(blocking, method, updated=())  # without the mark of a coroutine function
    return blocking


def from_sync[A, **P, T](method: Callable[Concatenate[A, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Return the blocking version of an async client's synchronous method.

    The method still runs in the thread of the event loop, because async clients are not thread-safe. `from_async` does
    that for both kinds of methods; this function only has other type annotations.
    """
    return from_async(cast(Any, method))


class Producer(Blocking):
    """Sends records without async. Several threads can share one producer.

    It has the arguments, settings and errors of `redbroker.Producer`. The end of the block delivers all records, and
    raises the error of a failed one that you have not read.

        with Producer("redis://localhost:6379", linger_ms=5) as producer:
            sent = producer.send("orders", b"1 x tea", key=b"table-4")
    """

    async_class = AsyncProducer

    @hide_locals
    def __init__(
        self,
        storage: str | Connection | None = None,
        config: Mapping[str, Any] | None = None,
        **settings: Unpack[ProducerSettings],
    ) -> None:
        super().__init__(storage, config, **settings)

    send = from_async(AsyncProducer.send)
    flush = from_async(AsyncProducer.flush)
    partitions_for = from_async(AsyncProducer.partitions_for)
    counts = from_sync(AsyncProducer.counts)

    def transaction(self) -> Transaction:
        """Return a transaction for a `with` block: consumers see all its records at its end, or none if it raises.

            with producer.transaction() as t:
                t.send("orders", b"1 x tea")

        The end of the block raises `Aborted` if nothing was stored and the block can be repeated, and `Fenced` if
        another producer has the same `transactional_id`.
        """
        return Transaction(self)

    def _reset(self) -> None:
        super()._reset()
        self._limit = SendLimit(OUTSTANDING_MAX, self._client.config.buffer_bytes)

    def send_nowait(self, topic: str, value: Any = None, **fields: Any) -> Future[Sent]:
        """Send one record in the background, with the arguments of `send`, and return a future.

        Its `result()` returns the `Sent`, or raises the error that `send` would raise. If you do not read that error,
        `flush` or `close` raises it. The call blocks while 10,000 records or `buffer_bytes` are neither stored nor
        failed. Records that one thread sends to a partition keep their order.

            futures = [producer.send_nowait("orders", line) for line in lines]
            offsets = [future.result().offset for future in futures]
        """
        limit = self._limit
        nbytes = len(value) if isinstance(value, (bytes, str)) else 0
        client = self._client
        future = SendFuture()

        def finish(call: LoopCall[Sent]) -> None:
            limit.release(nbytes)
            future.finish(call, client._state.unread_errors)

        limit.acquire(nbytes)
        try:
            send = functools.partial(client.send, topic, value, **fields)
            future.start(self._require_portal().create_call(send, finish))
        except BaseException:
            limit.release(nbytes)
            raise
        return future


class SendFuture(Future[Sent]):
    """What `Producer.send_nowait` returns: a future that knows whether its error was read."""

    _call: LoopCall[Sent] | None = None  # while it runs
    _unread_errors: UnreadErrors | None = None  # where its error counts, until that is read

    def start(self, call: LoopCall[Sent]) -> None:
        """Start the call that sends the record."""
        self._call = call
        call.start()

    def finish(self, call: LoopCall[Sent], unread_errors: UnreadErrors) -> None:
        """Take the outcome of the call, which has ended. An error counts in `unread_errors` until it is read."""
        self._call = None
        if not self.set_running_or_notify_cancel():
            return
        try:
            sent = call.take_result()
        except BaseException as error:
            self._error = error
            self._unread_errors = unread_errors
            unread_errors.add(self, error, record_count=1)
            self.set_exception(error)
        else:
            self.set_result(sent)

    def cancel(self) -> bool:
        """End the wait for the record, unless it is done. If the producer has accepted it, it is still stored."""
        call = self._call
        is_cancelled = super().cancel()
        if is_cancelled and call is not None:
            call.cancel()
        return is_cancelled

    def result(self, timeout: float | None = None) -> Sent:
        """Wait for the record, and return its `Sent` or raise its error."""
        error = self.exception(timeout)
        if error is not None:
            raise error
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Wait for the record, and return its error; None if it is stored."""
        error = super().exception(timeout)
        if error is not None:
            unread_errors = vars(self).pop("_unread_errors", None)  # in one step, because several threads may read it
            if unread_errors is not None:
                unread_errors.remove_one(self, was_last=True)
        return error

    def make_unread_error(self) -> BaseException:
        """Return the error, for `flush` or `close`."""
        return self._error


class Transaction:
    """A `with` block whose records are stored all together, or not at all. `Producer.transaction` returns it."""

    def __init__(self, producer: Producer) -> None:
        self._call = producer._call
        self._transaction: AsyncTransaction = producer._call_by_name("transaction", args=(), kwargs={})

    def __enter__(self) -> Transaction:
        self._call(self._transaction.__aenter__)
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._call(self._transaction.__aexit__, error_type, error, None)

    def send(self, topic: str, value: Any = None, **fields: Any) -> None:
        """Add one record, with the arguments of `Producer.send`. Does not wait until it is stored.

        Raises `BufferFullError`, `SerializationError`, or `DeliveryError` if the topic does not accept the record.
        """
        self._call(self._add, topic, value, fields)

    def _add(self, topic: str, value: Any, fields: Mapping[str, Any]) -> None:
        """Add a record in the event loop. Its `Delivery` is not returned, because `_call` would await it."""
        self._transaction.send(topic, value, **fields)


class SendLimit:
    """Makes sending threads wait while too many records or bytes are neither stored nor failed.

    If no record is outstanding, a record of any size is accepted. Otherwise one above the limit would wait forever.
    """

    def __init__(self, records_max: int, nbytes_max: int) -> None:
        self._records_max = records_max
        self._nbytes_max = nbytes_max
        self._records = 0
        self._nbytes = 0
        self._changed = threading.Condition()

    def acquire(self, nbytes: int) -> None:
        """Wait until a record of this size is within the limits, and count it."""
        with self._changed:
            self._changed.wait_for(lambda: self._accepts(nbytes))
            self._records += 1
            self._nbytes += nbytes

    def _accepts(self, nbytes: int) -> bool:
        if not self._records:  # accept any size, or a record above the limit would wait forever
            return True
        return self._records < self._records_max and self._nbytes + nbytes <= self._nbytes_max

    def release(self, nbytes: int) -> None:
        """Stop counting a record of this size, which is stored or has failed, and wake the threads that wait."""
        with self._changed:
            self._records -= 1
            self._nbytes -= nbytes
            self._changed.notify_all()


class Consumer(Blocking):
    """Reads records without async. It has the arguments, settings and errors of `redbroker.Consumer`.

        with Consumer("orders", storage="redis://localhost:6379", group_id="billing") as consumer:
            for record in consumer:
                print(record.value)

    `getmany` is many times faster than the `for` loop, which needs one call into the event loop per record. A rebalance
    listener runs in the event loop's thread.

    Any thread may `close` the consumer. Then the `for` loop ends, other calls raise RuntimeError, and the records that
    the reading thread got last do not count as processed.
    """

    async_class = AsyncConsumer
    cancels_calls = True
    _finishes_close = True  # so that it commits, and leaves its group

    @hide_locals
    def __init__(
        self,
        *topics: str,
        storage: str | Connection | None = None,
        config: Mapping[str, Any] | None = None,
        **settings: Unpack[ConsumerSettings],
    ) -> None:
        super().__init__(*topics, storage=storage, config=config, **settings)

    subscribe = from_sync(AsyncConsumer.subscribe)
    unsubscribe = from_async(AsyncConsumer.unsubscribe)
    assign = from_sync(AsyncConsumer.assign)
    assignment = from_sync(AsyncConsumer.assignment)
    pause = from_sync(AsyncConsumer.pause)
    default_to_beginning = from_sync(AsyncConsumer.default_to_beginning)
    default_to_offset = from_sync(AsyncConsumer.default_to_offset)
    resume = from_sync(AsyncConsumer.resume)
    position = from_async(AsyncConsumer.position)
    polled_to = from_sync(AsyncConsumer.polled_to)
    seek = from_async(AsyncConsumer.seek)
    seek_to_beginning = from_async(AsyncConsumer.seek_to_beginning)
    seek_to_end = from_async(AsyncConsumer.seek_to_end)
    seek_to_default = from_async(AsyncConsumer.seek_to_default)
    seek_to_time = from_async(AsyncConsumer.seek_to_time)
    beginning_offsets = from_async(AsyncConsumer.beginning_offsets)
    end_offsets = from_async(AsyncConsumer.end_offsets)
    offsets_for_times = from_async(AsyncConsumer.offsets_for_times)
    commit = from_async(AsyncConsumer.commit)
    committed = from_async(AsyncConsumer.committed)
    at_end = from_sync(AsyncConsumer.at_end)
    health = from_sync(AsyncConsumer.health)
    skipped = from_sync(AsyncConsumer.skipped)

    def commit_nowait(self, offsets: Offsets | None = None) -> Future[None]:
        """Commit these offsets, or the records returned so far, in the background. Return a future for the result.

        If the commit fails, the future has the `KafkaError`, and it is also logged.
        """

        async def work() -> None:
            await self._client.commit_nowait(offsets)

        return self._require_portal().start_task_soon(work)

    def transactions(self, producer: Producer, max_records: int | None = None) -> Iterator[Work]:
        """Read records, send others, and commit both together: each record has its effect exactly once.

            for work in consumer.transactions(producer, max_records=500):
                for record in work:
                    work.send("invoices", record.value, key=record.key)

        The end of the body commits. After an exception or `break`, nothing is stored, and the records are read again;
        to keep them, call `work.commit()` before. Inside the loop, do not commit or poll with the consumer.

        The loop raises `Fenced` if another consumer has the same `group_instance_id`, and the error of a record that
        can never be stored. If another thread closes the consumer, the loop ends.
        """
        work_loop: WorkLoop = self._call_by_name("transactions", args=(producer._client, max_records), kwargs={})
        try:
            while True:
                yield Work(self, self._call(work_loop.__anext__))
        except ClientClosed:
            pass
        finally:
            if self._portal is not None:
                self._call(work_loop.leave)

    _reader_thread_id: int | None = None
    """The id of the thread that got the last records; None while a call reads, or after it was interrupted."""
    _getmany = from_async(AsyncConsumer.getmany)
    _getchunk = from_async(AsyncConsumer.getchunk)

    def getmany(self, max_records: int | None = None, timeout_ms: Duration = 1_000) -> list[ConsumerRecord]:
        """Return up to `max_records` records (default: `max_poll_records`), in order per partition.

        Blocks up to `timeout_ms` for the first record; the list is empty if none has arrived. Records of earlier calls
        then count as finished. Raises `KafkaError` if a record cannot be decoded or a position is lost, and
        RuntimeError if the consumer is closed.
        """
        with self._track_reader():
            return self._getmany(max_records, timeout_ms)

    def getchunk(self, timeout_ms: Duration = 1_000) -> Sequence[ConsumerRecord]:
        """Return some records of one partition, as many as are decoded together.

        Blocks up to `timeout_ms` for the first record; the result is empty if none has arrived. Raises `KafkaError` if
        a record cannot be decoded or a position is lost, and RuntimeError if the consumer is closed.
        """
        with self._track_reader():
            return self._getchunk(timeout_ms)

    def __iter__(self) -> Iterator[ConsumerRecord]:
        self._require_portal()
        return self

    def __next__(self) -> ConsumerRecord:
        if self._portal is None:
            raise StopIteration
        try:
            with self._track_reader():
                record: ConsumerRecord = self._call_by_name("__anext__", args=(), kwargs={})
                return record
        except ClientClosed:
            raise StopIteration from None

    @contextlib.contextmanager
    def _track_reader(self) -> Iterator[None]:
        """Wrap a poll, and remember which thread has received its records. `_close` needs that to decide on the commit.

        If the poll raises, as after Ctrl-C, no thread is remembered. Its records may never have reached the
        application, so closing must not count them as finished.
        """
        self._reader_thread_id = None
        yield
        self._reader_thread_id = threading.get_ident()

    def close(self) -> None:
        """Close the consumer. May be called twice.

        It commits the last records, unless it is called in `except`, or in a `finally` that an exception passes.
        """
        self._close(sys.exception())

    def _close(self, error: BaseException | None) -> None:
        """Close the consumer, as a `with` block does that ends with `error`.

        The async consumer counts the last polled records as finished only if it is closed without an error. If the
        closing thread has not received these records itself, they may be unprocessed, so an error is passed in any
        case.
        """
        if self._reader_thread_id != threading.get_ident():
            error = error or ClientClosed("The last records are not processed.")
        super()._close(error)


class Work:
    """The records of one transaction of `Consumer.transactions`. Iterate over them, and `send` the results."""

    def __init__(self, consumer: Consumer, work: AsyncWork) -> None:
        self._consumer = consumer
        self._work = work
        self.send = work.send

    def __len__(self) -> int:
        return len(self._work)

    def __iter__(self) -> Iterator[ConsumerRecord]:
        return iter(self._work)

    def commit(self) -> None:
        """Commit the results and offsets now, and not at the end of the loop's body.

        Call it before `break` and `return`.
        """
        self._consumer._call(self._work.commit)


class Admin(Blocking):
    """Manages topics and groups without async.

    Each method blocks until it is done, and raises `KafkaError` if it fails. It has the arguments and methods of
    `redbroker.Admin`.

        with Admin("redis://localhost:6379") as admin:
            admin.create_topic("orders", partitions=12)
    """

    async_class = AsyncAdmin

    @hide_locals
    def __init__(
        self,
        storage: str | Connection | None = None,
        config: Mapping[str, Any] | None = None,
        **settings: Unpack[ConnectionSettings],
    ) -> None:
        super().__init__(storage, config, **settings)

    create_topic = from_async(AsyncAdmin.create_topic)
    delete_topic = from_async(AsyncAdmin.delete_topic)
    list_topics = from_async(AsyncAdmin.list_topics)
    describe_topic = from_async(AsyncAdmin.describe_topic)
    add_partitions = from_async(AsyncAdmin.add_partitions)
    configs = from_async(AsyncAdmin.configs)
    alter_configs = from_async(AsyncAdmin.alter_configs)
    trim = from_async(AsyncAdmin.trim)
    erase_key = from_async(AsyncAdmin.erase_key)
    list_groups = from_async(AsyncAdmin.list_groups)
    describe_group = from_async(AsyncAdmin.describe_group)
    wait_for_group = from_async(AsyncAdmin.wait_for_group)
    offsets = from_async(AsyncAdmin.offsets)
    seek = from_async(AsyncAdmin.seek)
    delete_group = from_async(AsyncAdmin.delete_group)
    describe_cluster = from_async(AsyncAdmin.describe_cluster)
