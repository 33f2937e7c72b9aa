"""Threads for handlers that are not async. They do not delay the end of the process.

`asyncio.to_thread` uses threads that Python joins at the end of the process, even if a call never returns. These
threads are daemons: a call that still runs then is abandoned. A new thread starts only if all are busy.

A thread ends after a call that has failed. Otherwise the next call would find what the failed one has left in the
variables of this thread, such as a database session of SQLAlchemy whose transaction is broken.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import queue
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

from redbroker.base.python_internals import lacks_executor
from redbroker.client.errors import as_exception

T = TypeVar("T")
Job = Callable[[], bool]
"""A call. Returns whether it has succeeded."""
TEST_THREAD = contextvars.ContextVar[Callable[[Job], None] | None]("redbroker_test_thread", default=None)
"""Within `with app.test()`: passes a call to the thread of the test."""


class ContextExecutor(ThreadPoolExecutor):
    """Runs each call in the context of its caller, as `asyncio.to_thread` does."""

    def submit(self, call: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Run a call in a thread."""
        return super().submit(contextvars.copy_context().run, call, *args, **kwargs)


def keep_context(loop: asyncio.AbstractEventLoop) -> None:
    """Let `run_in_executor(None, …)` keep the context, so that sends join the transaction of the handler.

    An executor that the program has set stays.
    """
    if lacks_executor(loop):
        loop.set_default_executor(ContextExecutor(thread_name_prefix="asyncio"))


class Threads:
    """Runs calls for one event loop. The caller limits how many run at once."""

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[Job | None] = queue.SimpleQueue()
        self._started = 0
        self._idle = 0
        self.late = 0
        """Calls that still run although the task that waited for them was cancelled."""

    async def run(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run the call in the caller's context, and return its result. A cancellation does not stop the call."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Any] = loop.create_future()
        in_context = functools.partial(contextvars.copy_context().run, call, *args, **kwargs)

        def job() -> bool:
            result = None
            error = None
            try:
                result = in_context()
            except BaseException as raised:
                error = raised
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(self._ended, future, result, error)
            return error is None

        if (in_test := TEST_THREAD.get()) is not None:
            in_test(job)
            return await future
        if self._idle:
            self._idle -= 1
        else:
            self._started += 1
            threading.Thread(target=self._work, name="redbroker-handler", daemon=True).start()
        self._jobs.put(job)
        try:
            return await future
        except asyncio.CancelledError:
            self.late += future.cancelled()
            raise

    async def run_with_loop(self, finish: Callable[[Any], Awaitable[Any]], call: Callable[..., Any], *args: Any) -> Any:
        """`run`, with a function as last argument. It waits while this task runs `finish` in the thread's context."""
        loop = asyncio.get_running_loop()
        outcome = Future[Any]()
        asked: asyncio.Future[Any] = loop.create_future()

        def wait(work: Any) -> Any:
            loop.call_soon_threadsafe(asked.set_result, (work, contextvars.copy_context()))
            return outcome.result()

        thread = asyncio.create_task(self.run(call, *args, wait))
        try:
            await asyncio.wait([thread, asked], return_when=asyncio.FIRST_COMPLETED)
            if asked.done():
                work, context = asked.result()
                tokens = [variable.set(value) for variable, value in context.items()]
                try:
                    outcome.set_result(await finish(work))
                except BaseException as error:
                    outcome.set_exception(error)
                    if isinstance(error, GeneratorExit):  # Python deletes the coroutine of a closed event loop
                        raise
                    if not isinstance(error, Exception):  # the thread would turn a cancellation into a failure
                        await asyncio.gather(thread, return_exceptions=True)
                        raise
                finally:
                    for token in tokens:
                        with contextlib.suppress(ValueError):  # that happens in any context
                            token.var.reset(token)
            return await thread
        finally:
            thread.cancel()
            outcome.cancel()

    def close(self) -> None:
        """End each thread after its current call. `run` must not be called any more."""
        for _ in range(self._started):
            self._jobs.put(None)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None and job():
            pass

    def _ended(self, future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
        if error is None:
            self._idle += 1
        else:
            self._started -= 1
        if future.done():
            self.late -= 1
        elif error is None:
            future.set_result(result)
        else:
            future.set_exception(as_exception(error))
