"""The event loop in which an app runs, for calls from other threads and event loops.

If the app does not run in this process, the first call of a thread starts it in another one, without its handlers,
workers and streams. That thread ends with the process, or when the app starts to run.

An app that stops accepts no new calls. Those that have begun may finish within a time limit, then they fail:

    finish_calls ─► the producer closes ─► cancel_calls ─► stopped: the next call starts the app in a thread
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
import time
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, Literal, Protocol, TypeVar

from redbroker.base.background import Tasks, stop
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.python_internals import forget_pool_thread
from redbroker.client import blocking
from redbroker.client.forks import after_fork, check_fork

T = TypeVar("T")

PATIENCE_S = 2.0
"""How long a call repeats an attempt to connect that has failed, unless `max_block_ms` is set: a web request waits."""
START_S = 10.0
"""How long a call waits while the app starts and no attempt has failed."""
PAUSE_S = 0.1
BLOCKED_S = 30.0
"""How long a call waits until the event loop begins with it."""
LOOK_S = 0.005
"""How often an app that stops looks for calls that still run."""
CANCEL_S = 5.0
"""How long it waits for cancelled calls."""
NOT_RUNNING = (
    "The app is not running, so it cannot send. Fix: start it with `async with app`, `app.run()` or `app.lifespan`, or"
    " call `.blocking.send(…)`, which needs none of them."
)
NOT_ITS_LOOP = (
    "The event loop in which the app has started does not run now, so the app cannot send. Fix: start the app in the"
    " event loop that uses it. In pytest, the fixture that starts it needs the same loop scope as the tests."
)
BLOCKED = (
    f"The event loop of the app is blocked for {BLOCKED_S:g} s, so it cannot send. It may wait for this call. Fix: use"
    " `await asyncio.to_thread(…)` for the function that makes it."
)


class RunningError(RuntimeError):
    """The app runs already."""


class StoppedError(RuntimeError):
    """The app has stopped during a call."""

    def __init__(self) -> None:
        super().__init__(
            "The app has stopped before this call ended, so what it sends may be stored or not. Fix: stop other threads"
            " before the app, or repeat the call."
        )


class ThreadedApp(Protocol):
    """The part of `Host` that this module uses."""

    def only_sending(self, *, for_thread: bool) -> AbstractAsyncContextManager[None]: ...
    def forget_parent(self) -> Any: ...


class SendingApp:
    """What `SendingThread` opens: the app, without its handlers."""

    def __init__(self, app: ThreadedApp) -> None:
        self._app = app
        self._opening: asyncio.Task[Any] | None = None
        self._running: AbstractAsyncContextManager[Any] | None = None

    async def __aenter__(self) -> None:
        self._opening = asyncio.current_task()
        running = self._app.only_sending(for_thread=True)
        try:
            await running.__aenter__()
            self._running = running
        finally:
            self._opening = None

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await stop(self._opening)
        running = self._running
        self._running = None
        if running is not None:
            await running.__aexit__(kind, error, trace)


class SendingThread(blocking.Blocking):
    """Runs an app in the thread that all blocking clients share."""

    async_class = SendingApp

    def begin(self) -> Future[None]:
        """Try to open the app, and return at once. May be repeated after a failure."""
        if self._portal is None:
            self._portal = blocking.LOOP.acquire()
            blocking.OPEN.add(self)
        return contextvars.Context().run(self._portal.start_task_soon, self._client.__aenter__)


class AppLoop:
    """Runs calls of other threads in the event loop of an app."""

    def __init__(self, app: ThreadedApp, patience_s: float | None) -> None:
        self._app = app
        self._patience_s = patience_s
        self.thread = SendingThread(app)
        self._reset()
        APPS.add(self)

    def _reset(self) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        """None while the app does not run."""
        self.home: asyncio.AbstractEventLoop | None = None
        """The same, also while the app starts and stops."""
        self._thread = 0  # of `home`. With gevent, each greenlet has a number of its own
        self._changed = threading.Condition()
        self._user: Literal["app", "thread"] | None = None
        self._closing = False
        self._opening = False
        self._tasks = Tasks()  # the calls that run
        self._unfinished = 0  # calls that a stop waits for, also those that have not begun to run
        self._failures = 0
        self._error: BaseException | None = None

    def after_fork(self) -> None:
        """The app of the parent process does not run in its child."""
        if self._user or self._opening:
            blocking.BEFORE_FORK.append(self._app.forget_parent())
        self._reset()

    # --- called by the app, in its event loop --------------------------------------------------------------------

    async def claim(self, *, for_thread: bool) -> None:
        """The app starts in this event loop. If it only sends for other threads, that ends first.

        Raises RuntimeError if the app runs already.
        """
        check_fork()
        while True:
            with self._changed:
                if self._user is None:
                    self._user = "thread" if for_thread else "app"
                    self._closing = False
                    self.home, self._thread = asyncio.get_running_loop(), threading.get_ident()
                    return
                if self._user == "app" or for_thread:
                    raise RunningError("The app is running already. Fix: start it once.")
                self._closing = True  # new calls wait until the app has started
            await asyncio.to_thread(self.thread.close)

    def started(self) -> None:
        """The app has started in this event loop."""
        with self._changed:
            self.loop = self.home
            self._changed.notify_all()

    async def finish_calls(self, timeout_s: float) -> float:
        """The app begins to stop: accept no more calls, and wait for those that send. Returns the time that is left."""
        with self._changed:
            self.loop = None
        end_s = time.monotonic() + timeout_s
        while self._unfinished and time.monotonic() < end_s:  # noqa: ASYNC110 - threads change it
            await asyncio.sleep(LOOK_S)
        return max(0.0, end_s - time.monotonic())

    async def cancel_calls(self) -> None:
        """End the calls that still run. Those whose record has just failed can say so."""
        await self._tasks.wait(LOOK_S)
        self._tasks.cancel()
        await self._tasks.wait(CANCEL_S)

    def stopped(self) -> None:
        """The app has stopped, or could not start."""
        with self._changed:
            self.loop = None
            self.home = None
            self._user = None
            self._thread = 0
            self._changed.notify_all()

    # --- called by other threads ---------------------------------------------------------------------------------

    def run(self, work: Callable[[], Coroutine[Any, Any, T]], *, only_reads: bool = False) -> T:
        """Run a call in the event loop of the app, and return its result.

        `only_reads`: if the app stops, the call begins again when the app has started.
        """
        check_fork()
        while True:
            try:
                return self._wait(*self._enter(work, only_reads=only_reads))
            except StoppedError:
                if not only_reads:
                    raise

    async def run_async(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """The same for a call of any event loop. It does not start the app. Raises RuntimeError while that stops."""
        check_fork()
        with self._changed:
            if self.home not in (None, asyncio.get_running_loop()):
                if self.loop is None:
                    raise RuntimeError(NOT_RUNNING)
                result, begun = self._begin(self.loop, work, only_reads=False)
            else:
                result = None
        if result is None:
            return await work()
        limit = asyncio.get_running_loop().call_later(BLOCKED_S, lambda: begun.is_set() or result.cancel())
        try:
            return await asyncio.wrap_future(result)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if begun.is_set() or (task is not None and task.cancelling()):
                raise
            raise RuntimeError(BLOCKED) from None
        finally:
            limit.cancel()

    def _begin(
        self, loop: asyncio.AbstractEventLoop, work: Callable[[], Coroutine[Any, Any, T]], *, only_reads: bool
    ) -> tuple[Future[T], threading.Event]:
        """Begin a call, with `_changed` locked. Returns its result, and an event that is set when it runs."""
        if not loop.is_running():
            raise RuntimeError(NOT_ITS_LOOP)
        begun = threading.Event()

        async def call() -> T:
            begun.set()
            task = asyncio.current_task()
            assert task is not None
            self._tasks.add(task)
            try:
                if only_reads and self.loop is None:
                    raise StoppedError
                return await work()
            except asyncio.CancelledError:
                if self.loop is loop:  # the caller has cancelled it
                    raise
                raise StoppedError from None
            finally:
                self._tasks.discard(task)

        result = asyncio.run_coroutine_threadsafe(call(), loop)
        if not only_reads:
            self._unfinished += 1
            result.add_done_callback(self._finished)
        return result, begun

    def _finished(self, _: Future[Any]) -> None:
        with self._changed:
            self._unfinished -= 1

    def _wait(self, result: Future[T], begun: threading.Event) -> T:
        try:
            if not begun.wait(BLOCKED_S) and not result.done():
                raise RuntimeError(BLOCKED)
            return result.result()
        except BaseException:
            result.cancel()
            raise

    def _enter(
        self, work: Callable[[], Coroutine[Any, Any, T]], *, only_reads: bool
    ) -> tuple[Future[T], threading.Event]:
        """`_begin` when the app runs. Starts it in a thread if it does not run."""
        began_s = time.monotonic()
        error = None
        patience_s = PATIENCE_S if self._patience_s is None else self._patience_s
        with self._changed:
            if threading.get_ident() == self._thread and self.home is not None and self.home.is_running():
                raise RuntimeError(
                    "This call would block the event loop of the app. Fix: `await queue.send(…)`, without `.blocking`."
                )
            seen = self._failures
            while self.loop is None or self._closing:
                waited_s = time.monotonic() - began_s
                if self._failures > seen:
                    seen = self._failures
                    error = self._error
                if error is not None and (waited_s >= patience_s or not is_temporary(error)):
                    raise error.with_traceback(None)
                if waited_s >= max(START_S, patience_s):
                    raise KafkaError(
                        ErrorCode.REQUEST_TIMED_OUT, f"The app has not started within {waited_s:.0f} s. See its log."
                    )
                if not (self._closing or self._user or self._opening):
                    self._open()
                self._changed.wait(PAUSE_S)
            return self._begin(self.loop, work, only_reads=only_reads)

    def _open(self) -> None:
        """Start the app in a thread."""
        self._opening = True
        try:
            self.thread.begin().add_done_callback(self._opened)
        except BaseException:
            self._opening = False
            raise

    def _opened(self, attempt: Future[None]) -> None:
        with self._changed:
            self._opening = False
            error = None if attempt.cancelled() else attempt.exception()
            if error is not None and not isinstance(error, RunningError):
                self._failures = self._failures + 1
                self._error = error
            self._changed.notify_all()


def is_temporary(error: BaseException) -> bool:
    """Whether another attempt to connect can succeed."""
    return isinstance(error, KafkaError) and (error.retriable or error.code is ErrorCode.BROKER_NOT_AVAILABLE)


APPS: weakref.WeakSet[AppLoop] = weakref.WeakSet()


@after_fork
def _after_fork() -> None:
    """Reset all apps in the child process."""
    for each in list(APPS):
        each.after_fork()
    if APPS:  # the import alone changes nothing
        forget_pool_thread()
