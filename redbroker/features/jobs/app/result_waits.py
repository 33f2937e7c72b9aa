"""Notifies the runner of a job when that job waits for the result of another one: in a task, a thread or a child."""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Literal

WaitEvent = Literal["began", "answered", "gave_up", "polled"]
OnResultWait = Callable[[WaitEvent, str, str], None]
"""It gets the event, the queue, and the id of the awaited job or ticket of a request. Any event loop can call it."""

ON_RESULT_WAIT = ContextVar[OnResultWait | None]("redbroker_on_result_wait", default=None)
IN_LENT_SLOT = ContextVar("redbroker_in_lent_slot", default=False)
"""Whether the current job runs in the slot of one that waits."""


def report_poll(queue: str, job_id: str) -> None:
    """Within a job, report that it has read the status of an unfinished job, or of the set with this final job."""
    report = ON_RESULT_WAIT.get()
    if report is not None:
        report("polled", queue, job_id)


async def report_result_wait[R](queue: str, job_id: str, wait: Awaitable[R | None]) -> R | None:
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
