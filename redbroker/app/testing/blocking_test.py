"""`app.test()` for tests without async, such as those of Django and Flask.

    with app.test() as t:
        client.post("/orders")              # a view sends a job, which waits
        assert t.jobs(confirm) == [{"order": 1}]
        t.settle()                          # runs it

The app's event loop runs in another thread. Synchronous functions run in the thread of the test, while that is in a
method of `t`. So they see its database transaction, and never run beside it.

While a request waits for its reply, the jobs of that queue run, too. If the thread of the test is elsewhere then, as in
FastAPI's `TestClient`, their synchronous functions get other threads.
"""

import contextlib
import contextvars
import functools
import queue
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Sequence
from concurrent.futures import Future
from datetime import datetime
from typing import TYPE_CHECKING, Any, Protocol

from anyio.from_thread import start_blocking_portal

from redbroker.app.calls.log_fields import CURRENT
from redbroker.app.calls.threads import TEST_THREAD
from redbroker.app.topics.declared import TopicOf
from redbroker.base.background import get_running_loop_or_none
from redbroker.base.durations import Duration
from redbroker.client.types import ConsumerRecord, Sent

if TYPE_CHECKING:
    from redbroker.app.calls.runner import Runner
    from redbroker.app.sending.app_loop import AppLoop
    from redbroker.app.wiring.jobs import FunctionQueue, JobFunction
    from redbroker.client.clock import ManualClock


class AsyncTest(Protocol):
    """`AppTest`, which describes its methods."""

    clock: ManualClock

    @property
    def failures(self) -> list[tuple[ConsumerRecord, Exception]]: ...
    async def __aenter__(self) -> Any: ...
    async def _stop(self) -> None: ...
    async def send(
        self, topic: Any, value: Any, *, key: Any, headers: Any, timestamp_ms: int | None, delay: Any, at: Any
    ) -> Sent: ...
    async def advance(self, seconds: Duration) -> None: ...
    async def settle(self) -> None: ...
    def backlog(self) -> contextlib.AbstractAsyncContextManager[None]: ...
    async def records(self, topic: Any) -> list[ConsumerRecord]: ...
    async def sent(self, topic: Any) -> list[Any]: ...
    async def jobs(
        self, function: JobFunction[..., Any, Any], *, queue: str | FunctionQueue | None = None
    ) -> list[dict[str, Any]]: ...


class BlockingAppTest:
    """Runs an app in memory for a test without async. It is the `t` of `with app.test() as t`.

    Jobs run only during `send`, `settle` and `advance`, and at both ends of a `backlog`. Those of a queue also run
    while code waits for a `request` of it. As with `AppTest`, a failure that the test has not looked at is raised at
    the end of the block.
    """

    def __init__(self, test: AsyncTest, runners: Callable[[], Sequence[Runner]], app_loops: Sequence[AppLoop]) -> None:
        """Start the app."""
        if get_running_loop_or_none() is not None:
            raise RuntimeError("This would block the event loop of the test. Fix: `async with app.test() as t`.")
        self._test = test
        self._runners = runners
        self.clock = test.clock
        # The synchronous functions that wait for the test's thread. None only wakes it, because a call has ended.
        self._functions: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._context = contextvars.copy_context()
        self._context.run(TEST_THREAD.set, self._start_function)
        self._is_thread_lent = False  # whether the test's thread runs functions now
        self._runs_all_jobs = False
        self._awaited_queues = Counter[str]()
        self._thread_id = threading.get_ident()
        with contextlib.ExitStack() as stack:
            self._portal = stack.enter_context(start_blocking_portal())
            for app_loop in app_loops:
                stack.callback(setattr, app_loop, "blocking_test", app_loop.blocking_test)
                app_loop.blocking_test = self
            self._run_with_jobs(test.__aenter__)
            self._stack = stack.pop_all()

    @property
    def failures(self) -> list[tuple[ConsumerRecord, Exception]]:
        """Each failed attempt so far, as its record and its exception. Once read, these do not fail the test."""
        return self._test.failures

    def _close(self) -> None:
        """Stop the app. Jobs that wait do not run."""
        with self._stack:
            self._run_in_app_loop(self._test._stop, runs_functions=True)

    def send[K, V](
        self,
        topic: str | TopicOf[K, V],
        value: V | None,
        *,
        key: K | None = None,
        headers: Any = (),
        timestamp_ms: int | None = None,
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> Sent:
        """Send a record, and return when all handlers and jobs have finished.

        t.send("orders", Order(id=1), key="42")

        Raises `SerializationError` if key or value does not have its type, the error that has stopped the app if there
        is one, and TimeoutError if handlers still run after 10 s.
        """
        return self._run_with_jobs(
            lambda: self._test.send(
                topic, value, key=key, headers=headers, timestamp_ms=timestamp_ms, delay=delay, at=at
            )
        )

    def settle(self) -> None:
        """Run all jobs and handlers that are due, also for what they send.

        Raises the error that has stopped the app, or TimeoutError if they still run after 10 s.
        """
        self._run_with_jobs(self._test.settle)

    def advance(self, seconds: Duration) -> None:
        """Move the test's clock forward. Each retry and each delayed event or job on the way runs at its own time.

        t.advance("5m")

        Raises the error that has stopped the app, or TimeoutError if handlers still run 10 s after the last step.
        """
        self._run_with_jobs(lambda: self._test.advance(seconds))

    @contextlib.contextmanager
    def backlog(self) -> Iterator[None]:
        """Stop all handlers, jobs and streams during the block. At its end, start them, and wait until they catch up.

            with t.backlog():
                t.send("orders", Order(id=1), key="42")  # is only stored

        The app then finds all records at once, as after a deploy. Raises the error that has stopped the app,
        TimeoutError if it does not catch up, and RuntimeError within another backlog.
        """
        backlog = self._test.backlog()
        self._run_with_jobs(backlog.__aenter__)
        try:
            yield
        except BaseException as error:
            self._run_with_jobs(functools.partial(backlog.__aexit__, type(error), error, error.__traceback__))
            raise
        self._run_with_jobs(functools.partial(backlog.__aexit__, None, None, None))

    def records(self, topic: str | TopicOf[Any, Any]) -> list[ConsumerRecord]:
        """Return all records of a topic, partition by partition, with the declared types."""
        return self._run_in_app_loop(lambda: self._test.records(topic))

    def sent(self, topic: str | TopicOf[Any, Any]) -> list[Any]:
        """Return the values of all records of a topic."""
        return self._run_in_app_loop(lambda: self._test.sent(topic))

    def jobs(
        self, function: "JobFunction[..., Any, Any]", *, queue: "str | FunctionQueue | None" = None
    ) -> list[dict[str, Any]]:
        """Return the arguments of a function's jobs in its own queue, or in `queue`, whether they have run or not."""
        return self._run_in_app_loop(lambda: self._test.jobs(function, queue=queue))

    def _run_with_jobs[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a call of the async test, and return its result. Jobs can run only during such a call.

        The runners are resumed before the call, and paused again after it.
        """

        async def with_jobs() -> T:
            self._runs_all_jobs = True
            try:
                await self._update_pauses()
                return await work()
            finally:
                self._runs_all_jobs = False
                await self._update_pauses()

        return self._run_in_app_loop(with_jobs, runs_functions=True)

    @contextlib.asynccontextmanager
    async def _resume_queues(self, queues: Collection[str]) -> AsyncIterator[None]:
        """Let the jobs of these queues run during the block, in which code waits for one of them."""
        self._awaited_queues.update(list(queues))
        try:
            await self._update_pauses()
            yield
        finally:
            self._awaited_queues.subtract(list(queues))
            await self._update_pauses()

    async def _update_pauses(self) -> None:
        """Resume the runners whose jobs may run now, and pause the others."""
        for runner in self._runners():
            await runner.pause(not (self._runs_all_jobs or self._awaited_queues[runner.queue_name]))

    def _start_function(self, function: Callable[[], object]) -> None:
        """Queue a synchronous handler or job for the test's thread, which runs it while it waits in a call of the test.

        If a request waits for the job's queue while that thread is elsewhere, the job could never run. It gets a new
        thread.
        """
        fields = CURRENT.get()  # the log fields of the call. The group of a job is its queue
        group = None if fields is None else fields.describe(*fields.arguments).get("group")
        if group and self._awaited_queues[group] and not self._is_thread_lent:
            threading.Thread(target=function, name="redbroker-handler", daemon=True).start()
        else:
            self._functions.put(function)

    @contextlib.contextmanager
    def _lend_thread(self) -> Iterator[None]:
        """If this is the test's thread, record that it is available for synchronous handlers and jobs during the block.

        The block must call `_run_functions_until`. `_start_function` then needs no other thread for them.
        """
        if threading.get_ident() != self._thread_id:
            yield
            return
        was_lent = self._is_thread_lent
        self._is_thread_lent = True
        try:
            yield
        finally:
            self._is_thread_lent = was_lent

    def _run_in_app_loop[T](self, work: Callable[[], Coroutine[Any, Any, T]], *, runs_functions: bool = False) -> T:
        """Run a call in the app's event loop, block until it ends, and return its result.

        With `runs_functions`, this thread meanwhile runs the app's synchronous handlers and jobs.
        """

        async def call() -> T:
            return await work()

        if not runs_functions:
            return self._context.copy().run(self._portal.start_task_soon, call).result()
        self._thread_id = threading.get_ident()
        with self._lend_thread():
            result = self._context.copy().run(self._portal.start_task_soon, call)
            self._run_functions_until(result)
        return result.result()

    def _run_functions_until(self, result: Future[Any]) -> None:
        """Run the app's synchronous handlers and jobs until `result` is done, if this is the thread of the test."""
        if threading.get_ident() != self._thread_id:
            return
        # None wakes the loop below when the call has ended.
        result.add_done_callback(lambda _: self._functions.put(None))
        while not result.done():
            function = self._functions.get()
            if function is not None:
                function()
