"""A function of a queue: `@queue.function` returns it.

await resize.send(7, width=100)                 # a job that calls it
await resize.options(delay="30m").send(7)       # with the options of `Queue.send`
resize.blocking.send(7)                         # without async
resize(7)                                       # a call in this process, without a job
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Protocol, TypeVar, Unpack

from redbroker.app.jobs.blocking_queue import AsyncQueue, BlockingQueue, SendOptions
from redbroker.app.jobs.job import Job
from redbroker.app.jobs.sent_job import BlockingSentJob, SentJob
from redbroker.app.jobs.signature import Signature
from redbroker.base.python_internals import returns_coroutine
from redbroker.client.types import ConsumerRecord

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender

__all__ = ["BlockingFunction", "FunctionQueue", "FunctionSender", "JobFunction"]

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
OF_OTHERS = ("delay", "apply_async", "enqueue")
"""How Celery and RQ send a job."""
OPTIONS = frozenset(SendOptions.__annotations__)


class FunctionQueue(AsyncQueue[Any], Protocol):
    """The part of `Queue` that a function uses."""

    name: str
    sender: Sender


class FunctionSender(Generic[P, R]):
    """Sends jobs that call a function with the parameters P and the result R."""

    def __init__(self, queue: FunctionQueue, signature: Signature, options: Mapping[str, Any]) -> None:
        self.queue = queue
        self.signature = signature
        self._options = options
        self._blocking = BlockingFunction[P, R](
            BlockingQueue(queue, queue.sender), signature, options
        )  # tests patch it

    @returns_coroutine
    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, SentJob[R]]:
        """Send a job that calls the function with these arguments, and return when it is stored.

        Raises TypeError if they do not fit its annotations, and `DeliveryError` if the job cannot be stored.
        """
        return self.queue.send(self.signature.encode(args, kwargs), **self._options)

    def options(self, **options: Unpack[SendOptions]) -> FunctionSender[P, R]:
        """Choose the options of `Queue.send`: `await resize.options(delay="30m", unique="image-7").send(7)`."""
        if unknown := options.keys() - OPTIONS:
            raise TypeError(f"{min(unknown)} is no option of a job. Fix: use one of {', '.join(sorted(OPTIONS))}.")
        schedule = {"result": False} if options.get("every") is not None else {}
        return FunctionSender(self.queue, self.signature, {**self._options, **schedule, **options})

    @property
    def blocking(self) -> BlockingFunction[P, R]:
        """The function for code without async, such as Django and Flask: `resize.blocking.send(7)`."""
        return self._blocking


class BlockingFunction(Generic[P, R]):
    """A function of a queue without async. Any thread can use it."""

    def __init__(self, queue: BlockingQueue[Any], signature: Signature, options: Mapping[str, Any]) -> None:
        self._queue = queue
        self._signature = signature
        self._options = options

    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> BlockingSentJob[R]:
        """Send a job, and return when it is stored; see `JobFunction.send`."""
        return self._queue.send(self._signature.encode(args, kwargs), **self._options)


class JobFunction(FunctionSender[P, R], Generic[P, R, T]):
    """A function of a queue. A direct call returns T: the result R, or a coroutine with it."""

    def __init__(
        self,
        queue: FunctionQueue,
        function: Callable[..., Any],
        name: str,
        signature: Signature,
        options: Mapping[str, Any],
    ) -> None:
        functools.update_wrapper(self, function, updated=())
        super().__init__(queue, signature, options)
        self.name = name
        self._function = function

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call the function here and now, without hooks, retries and time limit. Its `Job` is in its first attempt."""
        call: Callable[..., T] = self._function
        if not self.signature.needs_job:
            return call(*args, **kwargs)
        record = ConsumerRecord(self.queue.name, -1, -1, self.queue.sender.clock.now_ms(), None, None)
        by_position, by_name = self.signature.bind(self.signature.named(args, kwargs), Job(record, 1, self.name))
        return call(*by_position, **by_name)

    if not TYPE_CHECKING:  # type checkers would accept each name

        def __getattr__(self, name: str) -> Any:
            fix = " Fix: `.blocking.send(…)`, or `await ….send(…)`." if name in OF_OTHERS else ""
            raise AttributeError(f"A job function has no attribute {name!r}.{fix}")

    def __repr__(self) -> str:
        return f"<function {self.name} of queue {self.queue.name}>"
