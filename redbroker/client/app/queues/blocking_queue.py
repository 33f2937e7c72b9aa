"""A queue for code without async, such as Django and Flask: `queue.blocking`.

Its calls run in the event loop of the app, see `AppLoop`.
"""

from __future__ import annotations

import time
from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypedDict, TypeVar, Unpack

from redbroker.arguments import check_numbers

if TYPE_CHECKING:
    from redbroker.client.app.app_loop import LoopedApp
    from redbroker.client.app.queues.durations import Duration
    from redbroker.client.app.queues.levels import Priority
    from redbroker.client.app.queues.sent_job import SentJob

__all__ = ["BlockingQueue", "BlockingSentJob"]

V = TypeVar("V")
Sent = TypeVar("Sent", contravariant=True)


class SendOptions(TypedDict, total=False):
    """The arguments of `Queue.send`."""

    key: str | bytes | None
    headers: Any
    delay: Duration | None
    at: datetime | None
    unique: str | None
    priority: Priority
    result: bool
    every: Duration | None
    tz: str


class AsyncQueue(Protocol[Sent]):
    """The part of `Queue` that this module uses."""

    async def send(self, value: Sent, **options: Unpack[SendOptions]) -> SentJob: ...
    async def cancel(self, unique: str) -> bool: ...


class BlockingSentJob:
    """A job that is stored; see `SentJob`."""

    def __init__(self, app: LoopedApp, job: SentJob) -> None:
        self._app, self._job = app, job
        self.id, self.is_new = job.id, job.is_new

    def result(self, timeout_s: float = 30.0) -> Any:
        """What the worker's function returned, as `SentJob.result`."""
        check_numbers(timeout_s=timeout_s)
        end_s = time.monotonic() + timeout_s
        return self._app.calls.run(lambda: self._job.result(max(0.0, end_s - time.monotonic())), only_reads=True)

    def __repr__(self) -> str:
        return repr(self._job)


class BlockingQueue(Generic[V]):
    """A queue without async. Any thread can use it.

    sent = emails.blocking.send(Email("ann"), delay="30m")
    """

    def __init__(self, queue: AsyncQueue[V], app: LoopedApp) -> None:
        self._queue, self._app = queue, app

    def send(self, value: V, **options: Unpack[SendOptions]) -> BlockingSentJob:
        """Send a job, and return when it is stored; see `Queue.send`."""
        return BlockingSentJob(self._app, self._app.calls.run(lambda: self._queue.send(value, **options)))

    def cancel(self, unique: str) -> bool:
        """Cancel a job that waits, or delete a schedule; see `Queue.cancel`."""
        return self._app.calls.run(lambda: self._queue.cancel(unique))
