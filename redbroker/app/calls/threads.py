"""Threads for handlers that are not async. They do not delay the end of the process.

`asyncio.to_thread` uses threads that Python joins at the end of the process, even if a call never returns. These
threads are daemons: a call that still runs then is abandoned. A new thread starts only if all are busy.

A thread ends after a call that has failed. Otherwise the next call would find what the failed one has left in the
variables of this thread, such as a database session of SQLAlchemy whose transaction is broken.
"""

import asyncio
import contextlib
import contextvars
import functools
import queue
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any, Protocol

from redbroker.app.calls.error_context import note_failure_context
from redbroker.app.calls.timed_out_calls import TimedOutCalls
from redbroker.base.background import start_own_task
from redbroker.base.tracebacks import release_frames
from redbroker.client.errors import to_ordinary_exception

QueuedCall = Callable[[], bool]
"""A call that waits for a thread. It returns whether it has succeeded."""
TEST_THREAD = contextvars.ContextVar[Callable[[QueuedCall], None] | None]("redbroker_test_thread", default=None)
"""Within `with app.test()`: passes a call to the thread of the test."""


class Held(Protocol):
    """Something that must not be given back while a thread runs, such as the permit of a call under a limit."""

    def hold(self) -> None: ...
    def release(self) -> None: ...


HELD_BY_THREADS = contextvars.ContextVar[Held | None]("redbroker_held_by_threads", default=None)
"""Each call of `Threads.run` holds this until its thread has really ended, also after a cancellation."""


class Threads:
    """Runs calls for one event loop. The caller limits how many run at once."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[QueuedCall | None] = queue.SimpleQueue()
        self._thread_count = 0
        self._idle_count = 0
        self._living_threads = set[threading.Thread]()
        self.timed_out_calls = TimedOutCalls()
        self.late_call_count = 0
        """Calls that still run although the task that waited for them was cancelled."""

    @property
    def is_any_alive(self) -> bool:
        """Whether a thread has not ended. After `close`, it then runs a call. This needs no event loop."""
        return bool(self._living_threads)

    async def run(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run a call in a thread with the caller's context, and return its result or raise its exception.

        A cancellation ends the wait, but does not stop the call. Until that ends, it counts in `late_call_count`.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Any] = loop.create_future()
        context = contextvars.copy_context()
        in_context = functools.partial(context.run, call, *args, **kwargs)
        held = HELD_BY_THREADS.get()  # such as a permit under a limit, which is kept until the call really ends
        if held is not None:
            held.hold()

        def queued_call() -> bool:
            result = None
            error = None
            try:
                result = in_context()
            except BaseException as raised:
                error = raised
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                if held is not None:
                    loop.call_soon_threadsafe(held.release)
                loop.call_soon_threadsafe(self._deliver_outcome, future, result, error)
            return error is None

        if run_in_test_thread := TEST_THREAD.get():  # within `with app.test()`, the test's own thread runs it
            run_in_test_thread(queued_call)
            return await future
        if self._idle_count:
            self._idle_count -= 1
        else:
            self._thread_count += 1
            thread = threading.Thread(target=self._run_calls, name="redbroker-handler", daemon=True)
            self._living_threads.add(thread)
            thread.start()
        self._calls.put(queued_call)
        try:
            return await future
        except asyncio.CancelledError:
            note_failure_context(context)
            if future.cancelled():  # otherwise the call has ended just before
                self.late_call_count += 1
            raise

    async def run_with_loop(self, finish: Callable[[Any], Awaitable[Any]], call: Callable[..., Any], *args: Any) -> Any:
        """Run `call(*args, finish_in_loop)` in a thread, and return its result.

        The thread can call `finish_in_loop(work)` once. That blocks it while this task awaits `finish(work)` with the
        thread's context variables, and then returns the result or raises the exception. So synchronous hooks in the
        thread can surround a coroutine that runs in the event loop.
        """
        loop = asyncio.get_running_loop()
        outcome = Future[Any]()  # the result or exception of `finish`, for which the thread waits
        request: asyncio.Future[Any] = loop.create_future()  # from the thread: the work, and its context

        def finish_in_loop(work: Any) -> Any:
            loop.call_soon_threadsafe(request.set_result, (work, contextvars.copy_context()))
            return outcome.result()

        context = contextvars.copy_context()
        thread_task = start_own_task(self.run(context.run, call, *args, finish_in_loop))
        try:
            await asyncio.wait([thread_task, request], return_when=asyncio.FIRST_COMPLETED)
            if request.done():
                work, thread_context = request.result()
                tokens = [variable.set(value) for variable, value in thread_context.items()]
                try:
                    outcome.set_result(await finish(work))
                except BaseException as error:
                    outcome.set_exception(error)
                    if isinstance(error, GeneratorExit):  # the event loop is closed, so nothing can be awaited
                        raise
                    if not isinstance(error, Exception):
                        # Let the hooks in the thread end, but raise a cancellation from here: `thread_task` would
                        # turn it into an ordinary exception.
                        await asyncio.gather(thread_task, return_exceptions=True)
                        raise
                finally:
                    for token in tokens:
                        # `reset` raises if Python garbage collects this coroutine in another context.
                        with contextlib.suppress(ValueError):
                            token.var.reset(token)
            return await thread_task
        except asyncio.CancelledError:
            note_failure_context(context)
            raise
        finally:
            thread_task.cancel()
            outcome.cancel()

    def close(self) -> None:
        """End each thread after its current call. `run` must not be called any more."""
        for _ in range(self._thread_count):
            self._calls.put(None)

    def _run_calls(self) -> None:
        """Run queued calls in this thread, until one fails or `close` sends None."""
        while queued_call := self._calls.get():
            has_succeeded = queued_call()
            if not has_succeeded:
                break
        self._living_threads.discard(threading.current_thread())

    def _deliver_outcome(self, future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
        """Pass the result or error of a call to the task that waits for it, and count its thread as idle or ended."""
        if error is None:
            self._idle_count += 1
        else:
            self._thread_count -= 1  # a thread ends after a failed call
        if future.done():  # the waiting task was cancelled, and has counted this call as late
            self.late_call_count -= 1
            if error is not None:
                release_frames(error)
        elif error is None:
            future.set_result(result)
        else:
            future.set_exception(to_ordinary_exception(error))
