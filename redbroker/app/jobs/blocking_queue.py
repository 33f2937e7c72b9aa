"""A queue for code without async, such as Django and Flask: `queue.blocking`.

Its calls run in the event loop of the app, see `AppLoop`.
"""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypedDict, TypeVar, Unpack

from redbroker.app.jobs.sent_job import BlockingSentJob

if TYPE_CHECKING:
    from redbroker.app.jobs.sent_job import SentJob
    from redbroker.app.sending.sender import Sender
    from redbroker.base.durations import Duration
    from redbroker.jobs.records import Priority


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
    result: bool | Duration
    every: Duration | None
    tz: str


class AsyncQueue(Protocol[Sent]):
    """The part of `Queue` that this module uses."""

    async def send(self, value: Sent, **options: Unpack[SendOptions]) -> SentJob: ...
    async def cancel(self, unique: str) -> bool: ...


class BlockingQueue(Generic[V]):
    """A queue without async. Any thread can use it.

    sent = emails.blocking.send(Email("ann"), delay="30m")
    """

    def __init__(self, queue: AsyncQueue[V], app: Sender) -> None:
        self._queue = queue
        self._app = app

    def send(self, value: V, **options: Unpack[SendOptions]) -> BlockingSentJob:
        """Send a job, and return when it is stored; see `Queue.send`."""
        return BlockingSentJob(self._app, self._app.calls.run(lambda: self._queue.send(value, **options)))

    def cancel(self, unique: str) -> bool:
        """Cancel a job that waits, or delete a schedule; see `Queue.cancel`."""
        return self._app.calls.run(lambda: self._queue.cancel(unique))
