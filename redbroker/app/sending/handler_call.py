"""What a handler sends belongs to its call: also in helpers, in tasks that it starts, and in threads.

    await invoices.send(…)          with `exactly_once`, it joins the transaction of the handler
    invoices.send(…)                without `await`, as in a synchronous function: sent when that has returned
    asyncio.run(invoices.send(…))   in a thread: sent in the event loop of the app

A context variable has the call, because tasks and `asyncio.to_thread` copy it. For pools, see `thread_pools.py`.
For a send without `await` outside of a call, see `pending_calls.py`.
"""

import asyncio
import contextlib
import functools
import inspect
import os
import threading
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Concatenate, NamedTuple, Protocol

from redbroker.base.background import get_running_loop_or_none
from redbroker.client.config import warn_once
from redbroker.client.errors import DeliveryError
from redbroker.client.producer.delivery import Delivery

if TYPE_CHECKING:
    from redbroker.app.sending.app_loop import AppLoop
    from redbroker.app.sending.result_buffer import Results
    from redbroker.app.sending.time_limit import TimeLimit
    from redbroker.base.durations import StartTime
    from redbroker.client.types import EncodedHeaders, Sent


STEPS_TO_BEGIN = 3
"""Iterations of the event loop until a task that the handler has started, also by `wait_for`, begins to send."""
SENT_BY_CHILD = (
    "A child process cannot send in the transaction of its parent's handler (exactly_once=True or inbox=). Fix: return"
    " the result to the handler, and send it there."
)
SENT_AFTER_TRANSACTION = (
    "Work in a thread pool sends after its handler has returned, and so outside of the handler's transaction"
    " (exactly_once=True or inbox=). Fix: let the handler wait for the result of that work."
)


class StoredSend:
    """One record or job that the attempts of a handler have in common.

    `outcome` is None unless it is stored or on its way. A record has its `Delivery` there, and then its `Sent`.
    """

    __slots__ = ("outcome",)

    def __init__(self) -> None:
        self.outcome: Any = None

    async def find_position(self) -> Sent | None:
        """Return where an earlier attempt has stored this record, or None. If it is on its way, wait for that."""
        if isinstance(self.outcome, Delivery):  # it is stored also if the task that has sent it was cancelled
            try:
                self.outcome = await self.outcome
            except DeliveryError:
                self.outcome = None
                return None
        sent: Sent | None = self.outcome
        await asyncio.sleep(0)  # otherwise a loop of skipped sends would block the event loop
        return sent


class NotedSends(Protocol):
    """Finds the sends that earlier attempts have stored: see `handlers/call/send_memory.py`."""

    def claim(
        self,
        options: tuple[Any, ...],
        key: bytes | None,
        value: bytes | None,
        headers: EncodedHeaders,
        *,
        is_late: bool,
    ) -> StoredSend: ...


class OutboxSends(Protocol):
    """Stores what a handler with `inbox=` sends through `sender`, in its database transaction."""

    job_ids: set[str]

    @property
    def sender(self) -> object: ...
    async def add_record(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        headers: Any,
        start: StartTime | None,
        **unsupported: int | None,
    ) -> Sent: ...
    async def add_job(self, queue: Any, value: Any, **options: Any) -> Any: ...
    def bind_to_record[T](self, send: Callable[[], Coroutine[Any, Any, T]]) -> Callable[[], Coroutine[Any, Any, T]]: ...
    def close(self, reason: str) -> None: ...


class InboxCounts(Protocol):
    """The part of a subscription's or queue's `Counts` that the inbox and sends change."""

    inbox_skipped: int
    sends_running: int
    sends_ended: int


class StartedThread(NamedTuple):
    """A thread that a call with a transaction has started. `outbox_sends` are those of that call.

    Each of `reports` stands for something that the thread has done outside of the transaction, and takes its name.
    """

    thread: threading.Thread
    outbox_sends: OutboxSends | None
    reports: set[Callable[[str], None]]


class HandlerCall:
    """Tracks the sends of one call of a handler, so that its record is done only when all of them are stored.

    With `exactly_once`, `results` collects the sent records until the handler's transaction stores them.
    """

    __slots__ = (
        "_all_sends_ended",
        "_has_returned",
        "_running_count",
        "_unawaited_sends",
        "context",
        "count_sends",
        "counts",
        "failure_variables",
        "has_ended",
        "has_failed",
        "has_pool_work",
        "limit",
        "may_run_again",
        "noted_sends",
        "on_send",
        "outbox_sends",
        "results",
        "set_counts",
        "started_threads",
        "storage_url",
    )
    is_in_child = False

    def __init__(
        self,
        results: Results | None = None,
        counts: InboxCounts | None = None,
        context: Any = None,
        storage_url: str | None = None,
        may_run_again: bool = False,
        noted_sends: NotedSends | None = None,
    ) -> None:
        self.noted_sends = noted_sends  # lets a retry of a handler skip what is stored. A job has none
        self.may_run_again = may_run_again  # without using an attempt, if a refused send makes it fail
        self.storage_url = storage_url  # where its record or job comes from
        self.results = results
        self.counts = counts
        self.context = context  # the `Context`, `BatchContext` or `Job`, if the function gets one
        self.outbox_sends: OutboxSends | None = None  # with `inbox=`
        self.on_send: Callable[[], None] | None = None  # reports a send after the commit of `Inbox.is_new`
        self.limit: TimeLimit | None = None  # enforces the handler's `timeout_s`
        self.count_sends: Callable[[int], None] = _ignore  # as in `TimeLimit`
        self.has_ended = False  # unlike `has_returned`, only after `finish`
        self.has_failed = False
        self.has_pool_work = False  # whether it has submitted work to a thread pool
        self.started_threads: list[StartedThread] | None = None  # see `thread_pools.py`
        self.failure_variables: dict[ContextVar[Any], Any] | None = None  # see `error_context.py`
        self.set_counts: Counter[str] | None = None  # how often it has opened which job set
        self._unawaited_sends: dict[object, Coroutine[Any, Any, Any]] = {}  # sends that are not awaited yet
        self._running_count = 0  # sends that have begun and not ended
        self._has_returned = False  # later sends belong to tasks that the handler has started, and may never end
        self._all_sends_ended: asyncio.Future[None] | None = None  # for `finish`: no send runs any more

    @property
    def has_returned(self) -> bool:
        """Whether the handler has returned, has failed or was cancelled."""
        return self._has_returned

    @property
    def has_transaction(self) -> bool:
        """Whether its sends are stored together or not at all: with `exactly_once` or `inbox=`."""
        return self.results is not None or self.outbox_sends is not None

    def end_on_send(self) -> None:
        """Call `on_send` only for the sends made so far. Those of hooks are safe: they also run for a repeat."""
        if self.on_send is not None and self._unawaited_sends:
            self.on_send()
        self.on_send = None

    def has_open_sends(self) -> bool:
        """Return whether `finish` has a send to run, or to wait for. Work in a thread pool may begin one any time."""
        return bool(self._unawaited_sends or self._running_count or self.has_pool_work)

    def add[T](self, calls: AppLoop, send: Callable[[], Coroutine[Any, Any, T]], name: str) -> Coroutine[Any, Any, T]:
        """Return a coroutine that sends. If the handler does not await it, `finish` does. `name` is its method."""
        if self._has_returned:  # a task that outlives the handler sends on its own
            if self.on_send is not None:
                self.on_send()
            if IS_POOL_WORK.get() and self.has_transaction and not self.has_failed:
                send = functools.partial(_send_after_transaction, send)
            return calls.pending.watch(name, calls.run_async(send))
        if self.outbox_sends is not None:
            send = self.outbox_sends.bind_to_record(send)
        key = object()
        coroutine = self._run_send(key, calls, send)
        self._unawaited_sends[key] = coroutine
        return coroutine

    async def _run_send[T](self, key: object, calls: AppLoop, send: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a send in the event loop of the app. Until the handler has returned, count it for `finish`."""
        self._unawaited_sends.pop(key, None)
        # In another event loop, such as that of `asyncio.run` in a thread: call this method again in the app's.
        if calls.claimed_loop not in (None, asyncio.get_running_loop()):
            return await calls.run_async(functools.partial(self._run_send, key, calls, send))
        if self.on_send is not None:  # only now, because a send without `await` begins later than its call
            self.on_send()
        is_counted = not self._has_returned
        if is_counted:
            self._running_count += 1
        if self.counts is not None:  # for the watch for stalls
            self.counts.sends_running += 1
        self.count_sends(1)  # the handler's time limit pauses while a send is stuck
        try:
            return await send()
        finally:
            self.count_sends(-1)
            if self.counts is not None:
                self.counts.sends_running -= 1
                self.counts.sends_ended += 1
            if is_counted:
                self._running_count -= 1
            if self._all_sends_ended is not None and not self._running_count and not self._all_sends_ended.done():
                self._all_sends_ended.set_result(None)

    async def finish(self) -> None:
        """Run the sends that the handler has not awaited, and wait until all its sends are stored.

        Call it when the handler has returned. Raises the errors of sends without `await`.
        """
        if self._unawaited_sends:
            # The handler may have passed a send to a new task. Let such tasks begin, so that no send is awaited twice.
            for _ in range(STEPS_TO_BEGIN):
                await asyncio.sleep(0)
        self._has_returned = True
        for send in list(self._unawaited_sends.values()):
            if inspect.getcoroutinestate(send) == inspect.CORO_CREATED:
                await send
        if self._running_count:
            self._all_sends_ended = asyncio.get_running_loop().create_future()
            await self._all_sends_ended

    def discard(self) -> None:
        """End the call, and close the sends that have not begun. A handler that has failed may have left some."""
        self.has_ended = True
        self._has_returned = True
        while self._unawaited_sends:
            _, send = self._unawaited_sends.popitem()
            if inspect.getcoroutinestate(send) == inspect.CORO_CREATED:
                send.close()
        if self.started_threads:
            self._report_threads(self.started_threads)

    def _report_threads(self, started_threads: list[StartedThread]) -> None:
        """Report the sends and writes of threads that have begun and ended within this call, and so worked for it."""
        self.started_threads = None
        for thread, _, reports in started_threads:
            if not thread.is_alive():
                for report in reports:
                    report(thread.name)


CURRENT_CALL: ContextVar[HandlerCall | None] = ContextVar("redbroker_handler_call", default=None)
"""The call of a handler to which the running code belongs, if there is one."""
IS_POOL_WORK = ContextVar("redbroker_is_pool_work", default=False)
"""Whether the running code has got its call from a thread pool."""
STARTED_THREAD: ContextVar[StartedThread | None] = ContextVar("redbroker_started_thread", default=None)
"""The running thread, if a call with a transaction has started it without a `context=`."""


async def _send_after_transaction[T](send: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Send outside of the current call. An error would lose the record: the handler has not waited for it."""
    warn_once(SENT_AFTER_TRANSACTION)
    with CURRENT_CALL.set(None):
        return await send()


def waits_without_limit(storage_url: str, *, has_own_limit: bool) -> bool:
    """Return whether a send to this storage has no time limit, because a running handler or job makes it.

    The exception is a send to another storage than that of its record or job, if the user has set a limit for that one
    (`has_own_limit`). Without its own storage, the work could not end anyway.
    """
    call = CURRENT_CALL.get()
    if call is None or call.has_ended:
        return False
    return not has_own_limit or call.storage_url in (None, storage_url)


def can_give_up_send() -> bool:
    """Return whether the running code is a function that could catch the error of a send, or else run again."""
    call = CURRENT_CALL.get()
    return call is not None and call.may_run_again and not call.has_returned


@contextlib.contextmanager
def pause_time_limit() -> Iterator[None]:
    """Keep the block from counting for `timeout_s` of the current call, if there is one."""
    call = CURRENT_CALL.get()
    limit = None if call is None else call.limit
    with contextlib.ExitStack() as stack:
        if limit is not None:
            limit.pause()
            stack.callback(limit.resume)
        yield


@contextlib.contextmanager
def count_as_send() -> Iterator[None]:
    """Pause the time limit of the current call if the block is slow, as for a send. Any thread can use this."""
    call = CURRENT_CALL.get()
    count_sends = _ignore if call is None else call.count_sends
    count_sends(1)
    try:
        yield
    finally:
        count_sends(-1)


def _ignore(change: int) -> None:
    """Do nothing, because the call has no time limit."""


class Sends(Protocol):
    """An object with methods that have `@runs_in_app_loop`: the app, a topic, a queue or a context."""

    @property
    def _calls(self) -> AppLoop | None: ...


def get_app_loop(owner: Sends) -> AppLoop | None:
    """Return the `AppLoop` that runs calls in the event loop of the owner's app; None if it belongs to no app."""
    return owner._calls


def runs_in_app_loop[S: Sends, **P, T](
    method: Callable[Concatenate[S, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[S, P], Coroutine[Any, Any, T]]:
    """Decorate an async method that sends, so that it runs in the app's event loop, whichever loop awaits it.

    Within a handler, it belongs to the handler's call, which runs it even if it is not awaited. Elsewhere,
    `pending_calls.py` deals with a forgotten `await`.
    """
    name = method.__qualname__

    @functools.wraps(method)
    def send(self: S, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        calls = self._calls
        if calls is None:  # the object belongs to no app
            return method(self, *args, **kwargs)
        call = CURRENT_CALL.get()
        if call is not None:  # within a handler
            return call.add(calls, functools.partial(method, self, *args, **kwargs), name)
        if calls.loop is not None and calls.loop is get_running_loop_or_none():
            return calls.pending.watch(name, method(self, *args, **kwargs))
        return calls.pending.watch(name, calls.run_async(functools.partial(method, self, *args, **kwargs)))

    return inspect.markcoroutinefunction(send)


def runs_if_dropped[S: Sends, **P, T](
    method: Callable[Concatenate[S, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[S, P], Coroutine[Any, Any, T]]:
    """Decorate an async method that changes something, but is no send of a handler, so that it runs without `await`."""

    @functools.wraps(method)
    def call(self: S, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        calls = self._calls
        if calls is None:
            return method(self, *args, **kwargs)
        return calls.pending.watch(method.__qualname__, method(self, *args, **kwargs))

    return inspect.markcoroutinefunction(call)


def _after_fork() -> None:
    """Detach a child process from the handler's call that it has inherited, because that call ends in the parent.

    With `exactly_once` or `inbox=`, sends of the child raise. Otherwise they no longer belong to a handler.
    """
    call = CURRENT_CALL.get()
    if call is not None:
        call.noted_sends = None  # the parent would not learn of them
    if call is not None and call.results is not None:
        call.results.close(SENT_BY_CHILD)
    elif call is not None and call.outbox_sends is not None:
        call.outbox_sends.close(SENT_BY_CHILD)
    else:
        CURRENT_CALL.set(None)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
