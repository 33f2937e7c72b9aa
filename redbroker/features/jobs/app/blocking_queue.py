"""A queue for code without async, such as Django and Flask: `queue.blocking`.

Its calls run in the event loop of the app, see `AppLoop`.
"""

from datetime import datetime
from typing import TYPE_CHECKING, Any, Protocol, TypedDict, Unpack, overload

from redbroker.features.jobs.app.sent_job import BlockingSentJob

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.base.durations import Duration
    from redbroker.features.jobs.app.asking.caller import Caller, Request
    from redbroker.features.jobs.app.sent_job import SentJob
    from redbroker.features.jobs.rules.records import Priority, UniqueUntil


class SendOptions(TypedDict, total=False):
    """The arguments of `Queue.send`."""

    key: str | bytes | None
    headers: Any
    delay: Duration | None
    at: datetime | None
    expires: Duration | datetime | None
    unique: str | None
    unique_until: UniqueUntil
    priority: Priority
    result: bool | Duration
    every: Duration | None
    tz: str
    skip_if_busy: bool
    timeout_s: Duration | None
    soft_timeout_s: Duration | None


class RequestOptions(TypedDict, total=False):
    """The arguments of `Queue.request`, apart from `reply`."""

    timeout: Duration
    key: str | bytes | None
    headers: Any
    priority: Priority


class AsyncQueue[V](Protocol):
    """The part of `Queue` that this module uses."""

    @property
    def _caller(self) -> Caller: ...
    def _build_request(self, value: V, *, reply: object = ..., **options: Unpack[RequestOptions]) -> Request: ...
    async def send(self, value: V, **options: Unpack[SendOptions]) -> SentJob: ...
    async def cancel(self, unique: str) -> bool: ...


class BlockingQueue[V]:
    """A queue for synchronous code, such as Django and Flask: `queue.blocking` returns it. Any thread can use it."""

    def __init__(self, queue: AsyncQueue[V], sender: Sender) -> None:
        self._queue = queue
        self._sender = sender

    def send(self, value: V, **options: Unpack[SendOptions]) -> BlockingSentJob:
        """Send a job, block until it is stored, and return a `BlockingSentJob` with its id.

            sent = emails.blocking.send(Email("ann"), delay="30m")

        The options are those of `Queue.send`. Raises `DeliveryError` if the job cannot be stored, also if its `unique`
        key has more than 1,000 bytes. Raises ValueError if an option is wrong in another way.
        """
        sent = self._sender.calls.run(lambda: self._queue.send(value, **options))
        return BlockingSentJob(self._sender, sent)

    @overload
    def request[R](self, value: V, *, reply: type[R], **options: Unpack[RequestOptions]) -> R: ...
    @overload
    def request(self, value: V, *, reply: object = ..., **options: Unpack[RequestOptions]) -> Any: ...
    def request(self, value: V, *, reply: object = None, **options: Unpack[RequestOptions]) -> Any:
        """Ask the worker of this queue, block until its reply has come, and return what its function has returned.

            price = prices.blocking.request("apple", reply=Price, timeout="2s")

        The options are those of `Queue.request`. Raises one of the queue's `answers`, `RequestFailed` for any other
        error of the function, and `RequestTimeout` after `timeout`.
        """
        return self._queue._caller.ask_blocking(self._queue._build_request(value, reply=reply, **options))

    def cancel(self, unique: str) -> bool:
        """Cancel the waiting jobs, and delete the schedule, with this `unique` key. Return whether there was one.

        A job that runs or is finished is not cancelled. Raises KafkaError if the call fails.
        """
        return self._sender.calls.run(lambda: self._queue.cancel(unique))
