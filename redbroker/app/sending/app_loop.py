"""The event loop in which an app runs, for calls from other threads and event loops.

If the app does not run in this process, the first call of a thread starts it in another one, without its groups,
workers and streams. That thread ends with the process, or when the app starts to run.

An app that stops accepts no new calls. Those that have begun may finish within a time limit, then they fail:

    finish_calls ─► the producer closes ─► cancel_calls ─► mark_stopped: the next call starts the app in a thread
"""

import asyncio
import contextvars
import logging
import math
import threading
import time
import weakref
from collections.abc import Callable, Collection, Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from types import TracebackType
from typing import Any, Literal, Protocol

from redbroker.app.sending.pending_calls import PendingCalls
from redbroker.base.background import TaskSet, cancel_and_wait, get_running_loop_or_none
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.python_internals import forget_pool_thread
from redbroker.client import blocking_client
from redbroker.client.forks import after_fork, check_fork
from redbroker.client.loop_call import LoopCall
from redbroker.engine.startup import is_outage, is_temporary

log = logging.getLogger(__name__)

PATIENCE_S = 2.0
"""How long a call repeats an attempt to connect that has failed, unless `max_block_ms` is set: a web request waits."""
START_S = 10.0
"""How long a call waits while the app starts and no attempt has failed."""
START_POLL_S = 0.1
START_AGAIN_S = 0.5
BLOCKED_S = 30.0
"""How long a call waits until the event loop begins with it."""
STOP_POLL_S = 0.005
"""How often an app that stops looks for calls that still run."""
CANCEL_S = 5.0
"""How long an app that stops waits for cancelled calls."""

AROUND_BLOCKING_CALL = contextvars.ContextVar[Callable[[], AbstractContextManager[None]] | None](
    "redbroker_around_blocking_call", default=None
)
"""Encloses each `AppLoop.run`, in the caller's thread. With it, a handler with `inbox=` stores its sends there."""
NOT_RUNNING = (
    "The app is not running, so it cannot send. Fix: start it with `async with app`, `app.run()` or `app.lifespan`, or"
    " call `.blocking.send(…)` or `.blocking.request(…)`, which need none of them."
)
LOOP_NOT_RUNNING = (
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


class NotStartedError(TimeoutError):
    """The app has not started within the time limit of a call. Its cause is the error of the last attempt."""


class BlockingTest(Protocol):
    """The part of `BlockingAppTest` that lets jobs run while a call waits for them."""

    def _lend_thread(self) -> AbstractContextManager[None]: ...
    def _run_functions_until(self, result: Future[Any]) -> None: ...
    def _resume_queues(self, queues: Collection[str]) -> AbstractAsyncContextManager[None]: ...


class ThreadedApp(Protocol):
    """The part of `Host` that this module uses."""

    def only_sending(self, *, for_thread: bool) -> AbstractAsyncContextManager[None]: ...
    def forget_parent(self) -> Any: ...


class SendingApp:
    """The async context manager that `SendingThread` opens: it runs the app without its groups, jobs and streams."""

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
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Cancel a start that is in progress, or stop the app if it runs."""
        await cancel_and_wait(self._opening)
        running = self._running
        self._running = None
        if running is not None:
            await running.__aexit__(error_type, error, trace)


class SendingThread(blocking_client.Blocking):
    """Runs an app in the thread that all blocking clients share."""

    async_class = SendingApp
    has_begun = False
    """Whether a blocking call has ever tried to start the app in the thread."""

    def begin(self) -> Future[None]:
        """Begin to start the app in the background thread of the blocking clients, and return the future of that start.

        If the start fails, this method can be called again.
        """
        self.has_begun = True
        if self._portal is None:
            self._portal = blocking_client.LOOP.acquire()
            blocking_client.OPEN_CLIENTS.add(self)
        empty_context = contextvars.Context()  # the app must not inherit the context variables of its first caller
        return empty_context.run(self._portal.start_task_soon, self._client.__aenter__)


class AppLoop:
    """Runs calls of other threads and event loops in the event loop of an app.

    patience_s    how long a call repeats failed attempts to start the app. None means `PATIENCE_S`
    has_no_limit  returns whether the caller is a handler or job, whose patience has no end
    around_start  encloses the wait of a caller for that start
    """

    def __init__(
        self,
        app: ThreadedApp,
        patience_s: float | None,
        *,
        has_no_limit: Callable[[], bool],
        around_start: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self.has_no_limit = has_no_limit
        self._around_start = around_start
        self._app = app
        self._patience_s = patience_s
        self.thread = SendingThread(app)
        self.pending = PendingCalls(self)
        self.blocking_test: BlockingTest | None = None
        """Is set within `with app.test()`."""
        self._reset()
        APP_LOOPS.add(self)

    def _reset(self) -> None:
        """Set the state of an app that has never started."""
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop of the app, while that accepts calls."""
        self.claimed_loop: asyncio.AbstractEventLoop | None = None
        """The event loop of the app, also while the app starts and stops."""
        self._loop_thread_id = 0  # of `claimed_loop`. With gevent, each greenlet has a number of its own
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._claimed_by: Literal["app", "thread"] | None = None  # "thread": it only sends, in `self.thread`
        self._is_thread_stopping = False  # the sending thread stops, so that the whole app can start
        self._is_thread_starting = False  # the sending thread tries to start
        self._running_calls = TaskSet()
        self._unfinished_calls: set[object] = set()  # a stop waits for them, also if they have not begun
        self._start_failure_count = 0
        self._start_error: BaseException | None = None
        self.late_since_s: float | None = None
        """When `start` was called, for as long as the program goes on without the app, because Redis is away."""

    @property
    def is_in_sending_thread(self) -> bool:
        """Whether a blocking call has started the app, in an event loop that the program itself does not use."""
        return self._claimed_by == "thread"

    def after_fork(self) -> None:
        """Reset the state in a child process after a fork: the app of the parent does not run there."""
        if self._claimed_by or self._is_thread_starting:
            blocking_client.KEPT_FROM_PARENT.append(self._app.forget_parent())
        self.pending.in_background.clear()
        self._reset()

    # --- called by the app, in its event loop --------------------------------------------------------------------

    async def claim(self, *, for_thread: bool) -> None:
        """Make the current event loop that of the app. If the app only sends in a thread so far, stop that first.

        `for_thread`: the caller is that sending thread. Raises `RunningError` if the app runs already.
        """
        check_fork()
        while True:
            with self._lock:
                if self._claimed_by is None:
                    self._claimed_by = "thread" if for_thread else "app"
                    self._is_thread_stopping = False
                    self.claimed_loop = asyncio.get_running_loop()
                    self._loop_thread_id = threading.get_ident()
                    return
                if self._claimed_by == "app" or for_thread:
                    raise RunningError("The app is running already. Fix: start it once.")
                self._is_thread_stopping = True  # new calls wait until the app has started
            await asyncio.to_thread(self.thread.close)

    def mark_started(self) -> None:
        """Begin to accept calls in the claimed event loop, and wake the threads that wait for that."""
        with self._lock:
            self.loop = self.claimed_loop
            self._changed.notify_all()

    async def finish_calls(self, timeout_s: float) -> float:
        """Accept no more calls from other threads and event loops, and wait up to `timeout_s` for the accepted ones.

        Calls that only read are not waited for. Return the seconds that are left of `timeout_s`.
        """
        with self._lock:
            self.loop = None
        deadline_s = time.monotonic() + timeout_s
        while self._unfinished_calls and time.monotonic() < deadline_s:  # noqa: ASYNC110 - threads change it
            await asyncio.sleep(STOP_POLL_S)
        return max(0.0, deadline_s - time.monotonic())

    async def cancel_calls(self) -> None:
        """Cancel the calls from other threads and event loops that still run, and wait for their end.

        First wait briefly. A call whose record has just failed then raises that error, rather than `StoppedError`.
        """
        await self._running_calls.wait(STOP_POLL_S)
        self._running_calls.cancel()
        await self._running_calls.wait(CANCEL_S)

    def mark_stopped(self) -> None:
        """Give up the claim on the event loop, because the app has stopped or could not start. Wake waiting threads."""
        with self._lock:
            self.loop = None
            self.claimed_loop = None
            self._claimed_by = None
            self._loop_thread_id = 0
            self._changed.notify_all()

    def start_call[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Begin a call at once, in a task that outlasts a cancellation of the caller. `cancel_calls` ends it."""
        return self._running_calls.keep(asyncio.Task(work, loop=asyncio.get_running_loop(), eager_start=True))

    def running_jobs_of(self, queues: Collection[str]) -> AbstractAsyncContextManager[None]:
        """Return the block for a wait for jobs of these queues. `with app.test()` would not run them otherwise."""
        return nullcontext() if self.blocking_test is None else self.blocking_test._resume_queues(queues)

    # --- called by other threads ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the app in a thread, unless it runs. If Redis is away, return, and keep trying in the background.

        Raises an error that will not end by itself.
        """
        if self.loop is not None or self.late_since_s is not None:
            return
        began_s = time.monotonic()
        if not self._try_to_start():
            self.late_since_s = began_s
            log.warning("The app cannot reach its storage. It keeps trying, and its broadcast handlers then catch up.")
            threading.Thread(target=self._keep_starting, name="redbroker-start", daemon=True).start()

    def _try_to_start(self) -> bool:
        """Return whether the app has started within the patience of a call. Raises an error that is not temporary."""
        try:
            self.run(lambda: asyncio.sleep(0), only_reads=True)
        except Exception as error:
            if is_temporary(error):
                return False
            raise
        return True

    def _keep_starting(self) -> None:
        """Try to start the app until it runs. After an error that is not temporary, leave that to the next `start`."""
        try:
            while not self._try_to_start():
                time.sleep(START_AGAIN_S)
        except Exception:
            log.exception("The app cannot start.")
        finally:
            self.late_since_s = None

    def run[T](
        self,
        work: Callable[[], Coroutine[Any, Any, T]],
        *,
        only_reads: bool = False,
        needs_jobs: bool = False,
        start_limit_s: float = math.inf,
    ) -> T:
        """Run a call in the event loop of the app, block until it ends, and return its result.

        If the app does not run, this starts it in a thread. If it stops during the call, this raises `StoppedError`,
        unless the call `only_reads`: then it begins again when the app has started.

        `needs_jobs` says that the call waits for a job, which in a test may need this very thread.

        With `start_limit_s`, it waits for the start for exactly so long, and then raises `NotStartedError`.
        """
        check_fork()
        around_blocking_call = AROUND_BLOCKING_CALL.get()  # with it, a handler with `inbox=` stores its sends
        test = self.blocking_test if needs_jobs else None
        while True:
            try:
                if around_blocking_call is None and test is None:
                    return self._run_once(work, only_reads, test, start_limit_s)
                with (around_blocking_call or nullcontext)(), test._lend_thread() if test else nullcontext():
                    return self._run_once(work, only_reads, test, start_limit_s)
            except StoppedError:
                if not only_reads:
                    raise

    def _run_once[T](
        self,
        work: Callable[[], Coroutine[Any, Any, T]],
        only_reads: bool,
        test: BlockingTest | None,
        start_limit_s: float,
    ) -> T:
        """Block until a call ends. Cancel it if it does not begin within `BLOCKED_S`, or if the wait is interrupted."""
        ended: Future[None] | None = Future() if test else None  # until then, a test runs jobs in this thread
        with self._lock:
            loop = self.loop
            # Wait for a start. In the app's own thread, the wait instead raises, because it would block the event loop.
            if loop is None or self._is_thread_stopping or threading.get_ident() == self._loop_thread_id:
                with self._around_start():
                    loop = self._wait_until_running(start_limit_s)
            call = self._submit(loop, work, only_reads, ended)
        try:
            if test and ended:
                test._run_functions_until(ended)
            while not call.wait(BLOCKED_S):
                if not call.has_begun:
                    raise RuntimeError(BLOCKED)
        except BaseException:
            call.cancel()
            raise
        return call.take_result()

    async def run_async[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a call in the event loop of the app, and return its result. Any event loop can await this.

        It does not start the app. Raises RuntimeError if the app is starting or stopping in another event loop, or if
        that loop does not begin the call within `BLOCKED_S`.
        """
        check_fork()
        with self._lock:
            if self.claimed_loop not in (None, asyncio.get_running_loop()):
                if self.loop is None:
                    raise RuntimeError(NOT_RUNNING)
                ended: Future[None] = Future()
                call = self._submit(self.loop, work, only_reads=False, ended=ended)
            else:
                call = None  # the app runs in this event loop, or not at all: call `work` directly
        if call is None:
            return await work()
        waiter = asyncio.wrap_future(ended)
        try:
            while not waiter.done():
                await asyncio.wait([waiter], timeout=BLOCKED_S)
                if not call.has_begun and not waiter.done():
                    raise RuntimeError(BLOCKED)
        except BaseException:
            call.cancel()
            waiter.cancel()
            raise
        try:
            return call.take_result()
        except CancelledError:
            raise asyncio.CancelledError from None

    def run_in_background(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Begin a call for which only the stop of the app waits. Raises RuntimeError where `run_async` would."""
        check_fork()
        if self.claimed_loop is get_running_loop_or_none():
            task = self.start_call(work())  # at once, so that no later send overtakes it
            self._unfinished_calls.add(task)
            task.add_done_callback(self._unfinished_calls.discard)
            return
        with self._lock:
            if self.loop is None:
                raise RuntimeError(NOT_RUNNING)
            self._submit(self.loop, work, only_reads=False, ended=None)

    def _submit[T](
        self,
        loop: asyncio.AbstractEventLoop,
        work: Callable[[], Coroutine[Any, Any, T]],
        only_reads: bool,
        ended: Future[None] | None,
    ) -> LoopCall[T]:
        """Schedule a call in `loop`, and return it. A caller that cannot block passes `ended`, which is set at its end.

        The caller must hold `_lock`. Raises RuntimeError if `loop` does not run.
        """
        if not loop.is_running():
            raise RuntimeError(LOOP_NOT_RUNNING)

        async def run_until_stopped() -> T:
            task = asyncio.current_task(loop)
            assert task is not None
            self._running_calls.add(task)
            try:
                if only_reads and self.loop is None:  # the app stops, and does not wait for such a call
                    raise StoppedError
                return await work()
            except asyncio.CancelledError:
                if self.loop is loop:  # the app still accepts calls, so it is the caller that has cancelled this one
                    raise
                raise StoppedError from None
            finally:
                self._running_calls.discard(task)

        def mark_finished(call: LoopCall[T]) -> None:
            self._unfinished_calls.discard(call)
            if ended is not None and ended.set_running_or_notify_cancel():
                ended.set_result(None)

        call = LoopCall(loop, run_until_stopped, mark_finished)
        try:
            if not only_reads:
                self._unfinished_calls.add(call)
            call.start()
        except BaseException:
            self._unfinished_calls.discard(call)
            raise
        return call

    def _wait_until_running(self, limit_s: float = math.inf) -> asyncio.AbstractEventLoop:
        """Block until the app runs, and return its event loop. If nothing is starting the app, start it in a thread.

        The caller must hold `_lock`. Raises the error of a failed start if it is permanent, or if starts have failed
        for `patience_s`. Raises RuntimeError if it is called in the app's own event loop, which it would block.

        A handler or job waits for the end of an outage without a limit. `limit_s` replaces all these times.
        """
        began_s = time.monotonic()
        error = None
        patience_s = PATIENCE_S if self._patience_s is None else self._patience_s
        if limit_s != math.inf:
            patience_s = math.inf
        if (
            threading.get_ident() == self._loop_thread_id
            and self.claimed_loop is not None
            and self.claimed_loop.is_running()
        ):
            raise RuntimeError(
                "This call would block the event loop of the app. Fix: `await` the call, without `.blocking`."
            )
        seen_failure_count = self._start_failure_count  # failures before this call do not count
        while self.loop is None or self._is_thread_stopping:
            waited_s = time.monotonic() - began_s
            if self._start_failure_count > seen_failure_count:
                seen_failure_count = self._start_failure_count
                error = self._start_error
            if waited_s >= limit_s:
                raise NotStartedError from error
            # The caller is a handler or job: no time is ever up, and after an outage error it tries again.
            if limit_s == math.inf and self.has_no_limit() and (error is None or is_outage(error)):
                waited_s = 0.0
                if error is not None:
                    error = None
                    self._changed.wait(START_AGAIN_S)
                    continue
            if error is not None and (waited_s >= patience_s or not is_temporary(error)):
                raise error.with_traceback(None)
            if waited_s >= max(START_S, patience_s):
                raise KafkaError(
                    ErrorCode.REQUEST_TIMED_OUT, f"The app has not started within {waited_s:.0f} s. See its log."
                )
            is_start_underway = self._is_thread_stopping or self._claimed_by or self._is_thread_starting
            if not is_start_underway:
                self._start_in_thread()
            self._changed.wait(START_POLL_S)
        return self.loop

    def _start_in_thread(self) -> None:
        """Begin an attempt to start the app in the sending thread, and return at once."""
        self._is_thread_starting = True
        try:
            self.thread.begin().add_done_callback(self._on_start_attempt_done)
        except BaseException:
            self._is_thread_starting = False
            raise

    def _on_start_attempt_done(self, attempt: Future[None]) -> None:
        """Note the error of an attempt to start in the sending thread, if it has one, and wake the waiting calls."""
        with self._lock:
            self._is_thread_starting = False
            error = None if attempt.cancelled() else attempt.exception()
            # `RunningError` is no failure: the app was started elsewhere meanwhile, and the calls can use it.
            if error is not None and not isinstance(error, RunningError):
                self._start_failure_count += 1
                self._start_error = error
            self._changed.notify_all()


APP_LOOPS: weakref.WeakSet[AppLoop] = weakref.WeakSet()


@after_fork
def _after_fork() -> None:
    """Reset all apps in the child process."""
    for app_loop in list(APP_LOOPS):
        app_loop.after_fork()
    if APP_LOOPS:  # the import alone changes nothing
        forget_pool_thread()
