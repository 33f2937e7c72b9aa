"""The SDK for plain scripts, Django and Flask: the same names, without async.

    from redbroker.blocking import Producer

    with Producer("redis://localhost:6379") as producer:
        sent = producer.send("orders", b"value", key=b"key")

Each class wraps the async one. All clients of a process share one thread, which runs their event loop and ends when
the last client is closed. A call from any thread runs in that loop, and the caller waits for its result. Ctrl-C cancels
the call and raises KeyboardInterrupt.

Clients that are still open when the interpreter exits are closed then. In that case, the last records that a consumer
returned do not count as processed.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import inspect
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Future
from importlib import import_module
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Concatenate, ParamSpec, TypeVar, Unpack, cast

import anyio

from redbroker.base.durations import Duration
from redbroker.client.consumer.commits import Offsets
from redbroker.client.consumer.consumer import Consumer as AsyncConsumer
from redbroker.client.consumer.work import Work as AsyncWork
from redbroker.client.consumer.work import WorkLoop
from redbroker.client.forks import after_fork, check_fork
from redbroker.client.producer.producer import Producer as AsyncProducer
from redbroker.client.producer.transactions import Transaction as AsyncTransaction
from redbroker.client.types import ConsumerRecord, Sent

if TYPE_CHECKING:
    from redbroker.client.connection import Connection
    from redbroker.client.keywords import ConsumerSettings, ProducerSettings

__all__ = ["Admin", "Consumer", "Producer"]  # noqa: F822

P = ParamSpec("P")
T = TypeVar("T")
A = TypeVar("A")
Self = TypeVar("Self", bound="Blocking")

OUTSTANDING_MAX = 10_000
"""Records that `send_nowait` accepts while none of them is done; the next call waits."""


def from_async(method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    """The blocking version of an async method, with the same arguments and result."""
    name = method.__name__

    def blocking(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = self._wait(name, args, kwargs)
        return result

    functools.update_wrapper(blocking, method)
    return blocking


def from_sync(method: Callable[Concatenate[A, P], T]) -> Callable[Concatenate[Any, P], T]:
    """The same for a method that is not async; it runs in the event loop, too, because clients are not thread-safe."""
    return from_async(cast(Any, method))


class ClientClosed(RuntimeError):
    """Another thread closed the client during a call."""


class Blocking:
    """Base of the blocking clients. Constructors do no I/O: use `with`, or `open` and `close`."""

    async_class: ClassVar[type]
    cancels_calls: ClassVar[bool] = False
    """Whether `close` cancels the calls of other threads, instead of waiting for them."""

    def __init__(self, *args: Any, **settings: Any) -> None:
        self._arguments = args, settings
        self._reset()

    def _reset(self) -> None:
        """Create the async client, which is not open yet. Raises SettingsError for a wrong setting."""
        args, settings = self._arguments
        self._client: Any = self.async_class(*args, **settings)
        self._portal: Portal | None = None
        self._calls: set[Call] = set()

    def open(self: Self) -> Self:
        """Connect, where `with` cannot be used. Raises RuntimeError if the client is open."""
        check_fork()
        if self._portal is not None:
            raise RuntimeError("This client is open already.")
        portal = LOOP.acquire()
        try:
            Call(portal, self._client.__aenter__).wait()
        except BaseException:
            LOOP.release()
            raise
        self._portal = portal
        OPEN.add(self)
        return self

    def close(self) -> None:
        """Close the client; a producer first delivers its records. May be called twice."""
        self._close(None)

    def _close(self, error: BaseException | None) -> None:
        """Close the client as a `with` block does that ends with `error`."""
        check_fork()
        portal = self._portal
        self._portal = None
        if portal is None:
            return
        OPEN.discard(self)
        if self.cancels_calls:
            for call in tuple(self._calls):
                call.cancel()
        kind = None if error is None else type(error)
        try:
            Call(portal, functools.partial(self._client.__aexit__, kind, error, None)).wait()
        finally:
            LOOP.release()

    def __enter__(self: Self) -> Self:
        return self.open()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._close(error)

    @property
    def _opened(self) -> Portal:
        """Runs functions in the event loop. Raises RuntimeError if the client is not open."""
        check_fork()
        portal = self._portal
        if portal is None:
            raise RuntimeError(f"This {type(self).__name__.lower()} is not open: use it inside `with`.")
        return portal

    def _wait(self, name: str, args: Any, kwargs: Any) -> Any:
        """Call a method of the async client in its event loop, and return its result."""
        return self._call(getattr(self._client, name), *args, **kwargs)

    def _call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a function in the event loop of the async client, and return its result."""
        portal = self._opened
        role = type(self).__name__.lower()

        async def work() -> Any:
            result = method(*args, **kwargs)
            return await result if inspect.isawaitable(result) else result

        call = Call(portal, work, f"This {role} was closed by another thread.")
        self._calls.add(call)
        try:
            if self._portal is None and self.cancels_calls:  # closed since then, and `_close` may have missed this call
                call.cancel()
            return call.wait()
        finally:
            self._calls.discard(call)

    def __getattr__(self, name: str) -> Any:
        """Any other attribute of the async client; its methods block."""
        if name.startswith("_"):
            raise AttributeError(name)
        if callable(getattr(self.async_class, name, None)):
            return lambda *args, **kwargs: self._wait(name, args, kwargs)
        return getattr(self._client, name)


class Producer(Blocking):
    """`redbroker.Producer` without async.

    with Producer("redis://localhost:6379", linger_ms=5) as producer:
        producer.send("orders", b"1 x tea", key=b"table-4")
    """

    async_class = AsyncProducer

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
        """A transaction: consumers see all its records when the block ends, or none if it raises.

        with producer.transaction() as t:
            t.send("orders", b"1 x tea")

        Errors are those of the async one.
        """
        return Transaction(self)

    def _reset(self) -> None:
        super()._reset()
        self._limit = SendLimit(OUTSTANDING_MAX, self._client.config.buffer_bytes)

    def send_nowait(self, topic: str, value: Any = None, **fields: Any) -> Future[Sent]:
        """Send one record in the background, with the arguments of `send`. The future's `result()` returns the `Sent`.

        Blocks while 10,000 records or `buffer_bytes` are neither stored nor failed. Records that one thread sends to a
        partition keep their order.
        """
        limit = self._limit
        nbytes = len(value) if isinstance(value, (bytes, str)) else 0
        limit.acquire(nbytes)
        try:
            future = self._opened.start_task_soon(functools.partial(self._client.send, topic, value, **fields))
        except BaseException:
            limit.release(nbytes)
            raise
        future.add_done_callback(lambda _: limit.release(nbytes))
        return future


class Transaction:
    """A transaction of `Producer.transaction`."""

    def __init__(self, producer: Producer) -> None:
        self._call = producer._call
        self._transaction: AsyncTransaction = producer._wait("transaction", (), {})

    def __enter__(self) -> Transaction:
        self._call(self._transaction.__aenter__)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._call(self._transaction.__aexit__, kind, error, None)

    def send(self, topic: str, value: Any = None, **fields: Any) -> None:
        """Add one record, with the arguments of `Producer.send`. Does not wait until it is stored."""
        self._call(self._add, topic, value, fields)

    def _add(self, topic: str, value: Any, fields: Mapping[str, Any]) -> None:
        self._transaction.send(topic, value, **fields)


class SendLimit:
    """Limits the records and bytes that threads have sent and that are not done. One record of any size is accepted."""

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
        return not self._records or (self._records < self._records_max and self._nbytes + nbytes <= self._nbytes_max)

    def release(self, nbytes: int) -> None:
        """A record of this size is done."""
        with self._changed:
            self._records -= 1
            self._nbytes -= nbytes
            self._changed.notify_all()


def __getattr__(name: str) -> Any:
    """`Admin` was here in 0.7.0. Apps need this module, but not all that `Admin` imports."""
    if name != "Admin":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module("redbroker.blocking").Admin


class Consumer(Blocking):
    """`redbroker.Consumer` without async, and `for record in consumer`.

    with Consumer("orders", storage="redis://localhost:6379", group_id="billing") as consumer:
        for record in consumer: ...

    `getmany` is many times faster than the `for` loop, which needs one call into the event loop per record. A rebalance
    listener runs in the event loop's thread.

    Any thread may `close` the consumer. Then the `for` loop ends, other calls raise RuntimeError, and the records that
    the reading thread got last do not count as processed.
    """

    async_class = AsyncConsumer
    cancels_calls = True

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
        """Commit the records returned so far in the background. An error is also logged."""

        async def work() -> None:
            await self._client.commit_nowait(offsets)

        return self._opened.start_task_soon(work)

    def transactions(self, producer: Producer, max_records: int | None = None) -> Iterator[Work]:
        """Read records, send others, and commit both together: each record has its effect exactly once.

            for work in consumer.transactions(producer, max_records=500):
                for record in work:
                    work.send("invoices", record.value, key=record.key)

        The rules are those of the async one. If another thread closes the consumer, the loop ends.
        """
        loop: WorkLoop = self._wait("transactions", (producer._client, max_records), {})
        try:
            while True:
                yield Work(self, self._call(loop.__anext__))
        except ClientClosed:
            pass
        finally:
            if self._portal is not None:
                self._call(loop.leave)

    _reader = 0  # the thread that got the last records; 0 while a call reads, or after it was interrupted
    _getmany = from_async(AsyncConsumer.getmany)
    _getchunk = from_async(AsyncConsumer.getchunk)

    def getmany(self, max_records: int | None = None, timeout_ms: Duration = 1_000) -> list[ConsumerRecord]:
        """Up to `max_records` records (default: `max_poll_records`), in order per partition. Empty after a timeout."""
        with self._reading():
            return self._getmany(max_records, timeout_ms)

    def getchunk(self, timeout_ms: Duration = 1_000) -> Sequence[ConsumerRecord]:
        """Some records of one partition, as many as are decoded together. Empty after a timeout."""
        with self._reading():
            return self._getchunk(timeout_ms)

    def __iter__(self) -> Iterator[ConsumerRecord]:
        _ = self._opened
        return self

    def __next__(self) -> ConsumerRecord:
        if self._portal is None:
            raise StopIteration
        try:
            with self._reading():
                record: ConsumerRecord = self._wait("__anext__", (), {})
                return record
        except ClientClosed:
            raise StopIteration from None

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        """Remember the reading thread, but not if the call is interrupted: its records may be lost."""
        self._reader = 0
        yield
        self._reader = threading.get_ident()

    def _close(self, error: BaseException | None) -> None:
        if self._reader != threading.get_ident():
            error = error or ClientClosed("The last records are not processed.")
        super()._close(error)


class Work:
    """`redbroker.client.consumer.work.Work` without async."""

    def __init__(self, consumer: Consumer, work: AsyncWork) -> None:
        self._consumer = consumer
        self._work = work
        self.send = work.send

    def __len__(self) -> int:
        return len(self._work)

    def __iter__(self) -> Iterator[ConsumerRecord]:
        return iter(self._work)

    def commit(self) -> None:
        """Commit now, and not at the end of the body. Needed before `break` and `return`."""
        self._consumer._call(self._work.commit)


# --- the shared event loop ------------------------------------------------------------------------------------------


class Portal:
    """An event loop in a thread of its own.

    Names of `threading` are looked up at each call: a web server may replace them, for gevent, after it has loaded the
    service.
    """

    def __init__(self) -> None:
        self._started: Future[asyncio.AbstractEventLoop] = Future()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), name="redbroker", daemon=True)
        self._thread.start()
        self._loop = self._started.result()

    async def _run(self) -> None:
        self._ident = threading.get_ident()
        self._stopping = asyncio.Event()
        self._started.set_result(asyncio.get_running_loop())
        await self._stopping.wait()

    def start_task_soon(self, function: Callable[..., Any], *args: Any) -> Future[Any]:
        """Call a function in the event loop. The future has its result, also that of an async function."""
        if threading.get_ident() == self._ident:
            raise RuntimeError("This call would block the event loop in which it runs. Fix: use another thread.")

        async def call() -> Any:
            result = function(*args)
            return await result if inspect.isawaitable(result) else result

        coroutine = call()
        try:
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        except RuntimeError:  # the event loop is closed
            coroutine.close()
            raise

    def close(self) -> None:
        """End the event loop and its thread."""
        self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join()


class Loop:
    """The portal of all clients. Its thread runs while at least one of them is open."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._clients = 0
        self._portal: Portal | None = None
        self.is_last = False
        """The program ends. Functions of `atexit` can still open clients, but not threads that nothing waits for."""

    def acquire(self) -> Portal:
        """Count a client, and return the portal into the event loop. The first client starts the thread."""
        if sys.is_finalizing() or (self.is_last and threading.current_thread() is not threading.main_thread()):
            raise RuntimeError(
                "The program ends, so it cannot connect to Redis any more. Fix: send before the end, and join the"
                " threads that send."
            )
        with self._lock:
            self._portal = self._portal or Portal()
            self._clients += 1
            return self._portal

    def release(self) -> None:
        """A client is closed. The last one ends the thread."""
        with self._lock:
            self._clients -= 1
            if not self._clients and self._portal is not None:
                self._portal.close()
                self._portal = None


class Call:
    """A call in the event loop that any thread can cancel, even before it has started."""

    def __init__(self, portal: Portal, work: Callable[[], Awaitable[Any]], cancelled_message: str = "") -> None:
        self._portal = portal
        self._work = work
        self._cancelled_message = cancelled_message
        self._scope: anyio.CancelScope | None = None
        self._cancelled = False
        self._done = False

    def wait(self) -> Any:
        """Return the result. Raises `ClientClosed` if the call was cancelled. An interrupt cancels it."""
        try:
            return self._portal.start_task_soon(self._run).result()
        except BaseException:
            self.cancel()
            raise

    async def _run(self) -> Any:
        try:
            with anyio.CancelScope() as self._scope:
                if not self._cancelled:
                    return await self._work()
        finally:
            self._done = True
        raise ClientClosed(self._cancelled_message)

    def cancel(self) -> None:
        """Cancel the call, unless it is done."""
        self._cancelled = True
        if not self._done:
            with contextlib.suppress(RuntimeError):  # the event loop has ended, and the call with it
                self._portal.start_task_soon(self._cancel_scope)

    def _cancel_scope(self) -> None:
        if self._scope is not None:
            self._scope.cancel()


LOOP = Loop()
OPEN: set[Blocking] = set()
"""Open clients. They stay open until the end of the process, even if nothing else refers to them."""
BEFORE_FORK: list[Any] = []
"""Keeps the parent process's loops and clients: deleting one would wait for a thread that does not exist here."""


@atexit.register
def close_all() -> None:
    """Close the clients that are still open at the end of the process."""
    LOOP.is_last = True
    for client in list(OPEN):
        with contextlib.suppress(Exception):
            client._close(ClientClosed("The program ended before the client was closed."))


@after_fork
def _after_fork() -> None:
    """Reset all clients in the child process, which does not have the event loop's thread."""
    global LOOP
    BEFORE_FORK.append(LOOP)
    LOOP = Loop()
    for client in list(OPEN):
        BEFORE_FORK.append(client._client)
        client._reset()
    OPEN.clear()
