"""Notifies the runner of a job when that job waits for the result of another one: in a task, a thread or a child."""

import asyncio
import functools
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Any, Literal

from redbroker.app.calls.threads import StandInExecutor
from redbroker.base.python_internals import has_standard_executor

WaitEvent = Literal["began", "answered", "gave_up", "polled"]
OnResultWait = Callable[[WaitEvent, str, str], None]
"""It gets the event, and the queue and the id of the awaited job. Any event loop can call it."""

ON_RESULT_WAIT = ContextVar[OnResultWait | None]("redbroker_on_result_wait", default=None)
ON_EXECUTOR_WAIT = ContextVar[OnResultWait | None]("redbroker_on_executor_wait", default=None)
"""Becomes `ON_RESULT_WAIT` of the calls that the job passes to `run_in_executor`: see `WaitReportingExecutor`."""
IN_LENT_SLOT = ContextVar("redbroker_in_lent_slot", default=False)
"""Whether the current job runs in the slot of one that waits."""


def report_poll(queue: str, job_id: str) -> None:
    """Within a job, report that it has read the status of an unfinished job, or of the set with this final job."""
    report = ON_RESULT_WAIT.get()
    if report is not None:
        report("polled", queue, job_id)


async def report_result_wait(queue: str, job_id: str, wait: Awaitable[bytes | None]) -> bytes | None:
    """Await `wait`, which returns the result of a job or None. Within a job, report its beginning and its end."""
    report = ON_RESULT_WAIT.get()
    if report is None:
        return await wait
    result = None
    report("began", queue, job_id)
    try:
        result = await wait
    finally:
        report("gave_up" if result is None else "answered", queue, job_id)
    return result


class WaitReportingExecutor(StandInExecutor):
    """Reports to the job that has submitted a call when that call waits for another job.

    Like asyncio's executor, it does not pass the caller's context on, so nothing else changes for the call.
    """

    def submit[T](self, call: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Run a call in a thread."""
        on_wait = ON_EXECUTOR_WAIT.get()
        if on_wait is None:
            return super().submit(call, *args, **kwargs)
        return super().submit(_call_with_listener, on_wait, functools.partial(call, *args, **kwargs))


def _call_with_listener[T](on_wait: OnResultWait, call: Callable[[], T]) -> T:
    token = ON_RESULT_WAIT.set(on_wait)
    try:
        return call()
    finally:
        ON_RESULT_WAIT.reset(token)  # the thread's next call belongs to another caller


def listen_to_executor_waits(on_wait: OnResultWait) -> None:
    """Call `on_wait` when a call that the current task passes to `loop.run_in_executor(None, …)` waits for a job.

    This replaces asyncio's default executor. It has no effect on uvloop, or if the program has set an executor.
    """
    ON_EXECUTOR_WAIT.set(on_wait)
    loop = asyncio.get_running_loop()
    if has_standard_executor(loop):  # the threads of the former one end when their calls are done
        loop.set_default_executor(WaitReportingExecutor(thread_name_prefix="asyncio"))
