"""`app.test()` for tests without async, such as those of Django and Flask.

    with app.test() as t:
        client.post("/orders")              # a view sends a job, which waits
        assert t.jobs(confirm) == [{"order": 1}]
        t.settle()                          # runs it

The app's event loop runs in another thread. Plain functions run in the thread of the test, while that is in a method of
`t`. So they see its database transaction, and never run beside it.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import queue
from collections.abc import Callable, Coroutine, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from anyio.from_thread import start_blocking_portal

from redbroker.app.calls.threads import TEST_THREAD
from redbroker.base.background import running_loop

if TYPE_CHECKING:
    from redbroker.app.calls.runner import Runner
    from redbroker.app.jobs.function import JobFunction
    from redbroker.base.durations import Duration
    from redbroker.client.clock import ManualClock
    from redbroker.client.types import ConsumerRecord, Sent


T = TypeVar("T")


class AsyncTest(Protocol):
    """`AppTest`, which describes its methods."""

    clock: ManualClock
    failures: list[tuple[ConsumerRecord, Exception]]

    async def __aenter__(self) -> Any: ...
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...
    async def send(self, topic: str, value: Any, *, key: Any, headers: Any, timestamp_ms: int | None) -> Sent: ...
    async def advance(self, seconds: Duration) -> None: ...
    async def settle(self) -> None: ...
    async def records(self, topic: str) -> list[ConsumerRecord]: ...
    async def sent(self, topic: str) -> list[Any]: ...
    async def jobs(self, function: JobFunction[..., Any, Any]) -> list[dict[str, Any]]: ...


class BlockingAppTest:
    """The `t` of `with app.test() as t`. Jobs run in `send`, `settle` and `advance`."""

    def __init__(self, test: AsyncTest, runners: Callable[[], Sequence[Runner]]) -> None:
        """Start the app."""
        if running_loop() is not None:
            raise RuntimeError("This would block the event loop of the test. Fix: `async with app.test() as t`.")
        self._test = test
        self._runners = runners
        self.clock = test.clock
        self.failures = test.failures
        self._calls: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()  # None: look at the result
        self._context = contextvars.copy_context()
        self._context.run(TEST_THREAD.set, self._calls.put)
        with contextlib.ExitStack() as stack:
            self._portal = stack.enter_context(start_blocking_portal())
            self._run(test.__aenter__)
            self._stack = stack.pop_all()

    def _close(self) -> None:
        """Stop the app. Jobs that wait do not run."""
        with self._stack:
            self._wait(functools.partial(self._test.__aexit__, None, None, None), runs_calls=True)

    def send(
        self, topic: str, value: Any, *, key: Any = None, headers: Any = (), timestamp_ms: int | None = None
    ) -> Sent:
        """Send a record, and return when all handlers and jobs have finished."""
        return self._run(lambda: self._test.send(topic, value, key=key, headers=headers, timestamp_ms=timestamp_ms))

    def settle(self) -> None:
        """Run all jobs and handlers that are due, also for what they send."""
        self._run(self._test.settle)

    def advance(self, seconds: Duration) -> None:
        """Move the clock. Each retry and each delayed job on the way runs at its own time."""
        self._run(lambda: self._test.advance(seconds))

    def records(self, topic: str) -> list[ConsumerRecord]:
        """Return all records of a topic, partition by partition, with the declared types."""
        return self._wait(lambda: self._test.records(topic))

    def sent(self, topic: str) -> list[Any]:
        """Return the values of all records of a topic."""
        return self._wait(lambda: self._test.sent(topic))

    def jobs(self, function: JobFunction[..., Any, Any]) -> list[dict[str, Any]]:
        """Return the arguments of all jobs of a function, by name, whether they have run or not."""
        return self._wait(lambda: self._test.jobs(function))

    def _run(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Wait for a call of the async test, during which jobs begin."""

        async def with_jobs() -> T:
            for each in self._runners():
                await each.pause(False)
            try:
                return await work()
            finally:
                for each in self._runners():
                    await each.pause(True)

        return self._wait(with_jobs, runs_calls=True)

    def _wait(self, work: Callable[[], Coroutine[Any, Any, T]], *, runs_calls: bool = False) -> T:
        async def call() -> T:
            return await work()

        result = self._context.copy().run(self._portal.start_task_soon, call)
        result.add_done_callback(lambda _: self._calls.put(None))
        while runs_calls and not result.done():
            if (plain := self._calls.get()) is not None:
                plain()
        return result.result()
