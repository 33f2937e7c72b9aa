"""A function of a queue: `@queue.function` returns it.

await resize.send(7, width=100)                 # a job that calls it
await resize.options(delay="30m").send(7)       # with the options of `Queue.send`
await resize.options(queue="bulk").send(7)      # to another queue that declares it
await resize.request(7)                         # waits for the reply
resize.blocking.send(7)                         # without async
resize(7)                                       # a call in this process, without a job
"""

import functools
import inspect
from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, Protocol, Unpack

from redbroker.app.sending.handler_call import runs_if_dropped
from redbroker.base.durations import Duration
from redbroker.base.late_module import LateModule
from redbroker.client.types import ConsumerRecord
from redbroker.features.jobs.app.blocking_queue import AsyncQueue, BlockingQueue, RequestOptions, SendOptions
from redbroker.features.jobs.app.job import Job
from redbroker.features.jobs.app.sent_job import BlockingSentJob, SentJob
from redbroker.features.jobs.app.signature import Signature

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.features.jobs.app.sets import opening as sets
    from redbroker.features.jobs.app.sets.new_jobs import NewSetJob
else:
    sets = LateModule("redbroker.features.jobs.app.sets.opening")

__all__ = ["BlockingFunction", "FunctionQueue", "FunctionSender", "JobFunction"]

FOREIGN_SEND_METHODS = ("delay", "apply_async", "enqueue")
"""How Celery and RQ send a job."""
OPTION_NAMES = SendOptions.__optional_keys__
REQUEST_OPTION_NAMES = RequestOptions.__optional_keys__


class FunctionQueue(AsyncQueue[Any], Protocol):
    """The part of `Queue` that a function uses."""

    name: str
    sender: Sender
    _job_functions: list[JobFunction[..., Any, Any]]

    def _build_set_job(self, value: bytes, options: Mapping[str, Any]) -> NewSetJob: ...


class FunctionSender[**P, R]:
    """Sends jobs that call a function with the parameters P and the result R. `JobFunction.options` returns it."""

    def __init__(self, declared: JobFunction[P, R, Any], chosen_options: Mapping[str, Any]) -> None:
        self._declared = declared
        self._chosen_options = chosen_options  # without the defaults, which differ from queue to queue
        self.queue: FunctionQueue = declared.queue
        self.signature: Signature = declared.signature
        self._calls = declared.queue.sender.calls
        options = {**declared._default_options, **chosen_options}
        self._all_options: Mapping[str, Any] = options
        # `blocking` always returns this object, so that the tests of users can patch it.
        self._blocking: BlockingFunction[P, R] = BlockingFunction(self)

    @property
    def _options(self) -> Mapping[str, Any]:
        """The options for a job. Raises TypeError if one is only for requests."""
        if "timeout" in self._all_options:
            raise TypeError("timeout is an option of a request. Fix: call `request`, or use expires or timeout_s.")
        return self._all_options

    @property
    def _request_options(self) -> dict[str, Any]:
        """The options for a request. Raises TypeError if one was chosen that is only for jobs."""
        if unfit_names := self._chosen_options.keys() - REQUEST_OPTION_NAMES:
            valid_names = ", ".join(sorted({*REQUEST_OPTION_NAMES, "queue"}))
            raise TypeError(f"{min(unfit_names)} is no option of a request. Fix: use one of {valid_names}.")
        return {name: value for name, value in self._all_options.items() if name in REQUEST_OPTION_NAMES}

    @inspect.markcoroutinefunction
    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, SentJob[R]]:
        """Send a job that calls the function with these arguments, wait until it is stored, and return a `SentJob`.

            sent = await resize.send(7, width=100)

        Raises TypeError if the arguments do not fit the function's annotations, and `DeliveryError` if the job cannot
        be stored.
        """
        return self.queue.send(self.signature.encode(args, kwargs), **self._options)

    @runs_if_dropped
    async def request(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Let a worker call the function with these arguments, wait for the reply, and return it with its type.

            price = await find_price.options(timeout="2s").request("apple")

        `Queue.request` has the rules. Raises one of the `answers` of the function or its queue, `RequestFailed` for
        any other error of the function, and `RequestTimeout` after `timeout`, by default 10 s. Raises TypeError if the
        arguments do not fit the function's annotations.
        """
        request = self.queue._build_request(self.signature.encode(args, kwargs), **self._request_options)
        reply: R = await self.queue._caller.ask(request)
        return reply

    def open_set(self, /, *args: P.args, **kwargs: P.kwargs) -> sets.OpenSet:
        """Return a block that creates a `JobSet`, whose final job calls this function with these arguments.

            async with finish.open_set(7) as pages:  # in synchronous code: with
                for page in range(3):
                    await pages.add(read_page, 7, page)

        The members start when the block ends, and not at all if it raises. The final job has the `options` of this
        function, except that `unique` is the key of the whole set.

        Raises TypeError if the arguments do not fit, and ValueError for the options `delay`, `at` and `every`. The
        block raises KafkaError if the set cannot be stored, and RuntimeError in a handler or job with `exactly_once`
        or `inbox`.
        """
        return sets.OpenSet(self._build_set_job(args, kwargs))

    def _build_set_job(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> NewSetJob:
        """Check a call of the function, and return it as a job for a set."""
        return self.queue._build_set_job(self.signature.encode(args, kwargs), self._options)

    def options(
        self,
        *,
        queue: str | FunctionQueue | None = None,
        timeout: Duration | None = None,
        **options: Unpack[SendOptions],
    ) -> FunctionSender[P, R]:
        """Return a sender whose jobs have these options of `Queue.send`. This object does not change.

            await resize.options(delay="30m", unique="image-7").send(7)

        Raises TypeError for an unknown option. `timeout` is only for `request`, which also uses `key`, `headers` and
        `priority`.

        `queue` is another queue that declares this function, or its name. The options of that declaration then apply.
        Raises ValueError if the queue does not declare the function.
        """
        if unknown_names := options.keys() - OPTION_NAMES:
            valid_names = ", ".join(sorted({*OPTION_NAMES, "queue"}))
            raise TypeError(f"{min(unknown_names)} is no option of a job. Fix: use one of {valid_names}.")
        merged_options = dict(self._chosen_options)
        if options.get("every") is not None:
            merged_options["result"] = False  # a schedule has no result, even if the function was declared with one
        merged_options.update(options)
        if timeout is not None:
            merged_options["timeout"] = timeout
        return FunctionSender(self._declared._find_in_queue(queue), merged_options)

    @property
    def blocking(self) -> BlockingFunction[P, R]:
        """This function with a synchronous `send`, for code such as Django and Flask: `resize.blocking.send(7)`."""
        return self._blocking


class BlockingFunction[**P, R]:
    """Sends the jobs of a function from synchronous code: `resize.blocking` returns it. Any thread can use it."""

    def __init__(self, function: FunctionSender[P, R]) -> None:
        self._function = function
        self._queue = BlockingQueue(function.queue, function.queue.sender)
        self._signature = function.signature

    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> BlockingSentJob[R]:
        """Send a job that calls the function with these arguments, block until it is stored, and return it.

            sent = resize.blocking.send(7, width=100)

        Raises TypeError if the arguments do not fit the function's annotations, and `DeliveryError` if the job cannot
        be stored.
        """
        return self._queue.send(self._signature.encode(args, kwargs), **self._function._options)

    def request(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Let a worker call the function with these arguments, block until the reply has come, and return it.

            price = find_price.options(timeout="2s").blocking.request("apple")

        Raises one of the `answers` of the function or its queue, `RequestFailed` for any other error of the function,
        and `RequestTimeout` after `timeout`, by default 10 s.
        """
        reply: R = self._queue.request(self._signature.encode(args, kwargs), **self._function._request_options)
        return reply


class JobFunction[**P, R, T](FunctionSender[P, R]):
    """A function whose calls can be sent as jobs: `@queue.function` returns it.

        await resize.send(7, width=100)
        await resize.options(delay="30m").send(7)
        resize.blocking.send(7)

    It can still be called directly, without a job. That returns T: the result R, or a coroutine with it.
    """

    def __init__(
        self,
        queue: FunctionQueue,
        function: Callable[..., Any],
        name: str,
        signature: Signature,
        options: Mapping[str, Any],
    ) -> None:
        functools.update_wrapper(self, function, updated=())
        self.queue = queue
        self.signature = signature
        self.name = name
        self._function = function
        self._default_options = options
        super().__init__(self, {})

    def _find_in_queue(self, queue: str | FunctionQueue | None) -> JobFunction[P, R, T]:
        """Return this function as `queue` declares it, or itself for None. Raises ValueError if the queue does not."""
        if queue is None:
            return self
        queues = self.queue.sender.app.queues
        chosen_queue = queues.get(queue) if isinstance(queue, str) else queue
        declarations = self._list_declarations(chosen_queue)
        if not declarations:
            valid_names = [name for name in queues if self._list_declarations(queues[name])]
            raise ValueError(
                f"Queue {getattr(queue, 'name', queue)!r} does not declare {self.name}. Fix: choose from {valid_names},"
                " or add the decorator `@queue.function` of that queue to the function."
            )
        # A queue can declare one function under several names.
        return next((declared for declared in declarations if declared.name == self.name), declarations[0])

    def _list_declarations(self, queue: object) -> list[JobFunction[P, R, T]]:
        """Return the declarations of this Python function in a queue, and none for anything that is not a queue."""
        declarations = getattr(queue, "_job_functions", [])
        return [declared for declared in declarations if declared._function == self._function]

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call the function here and now, without a job, hooks, retries or a time limit. Its exceptions pass through.

        If it has a `Job` parameter, it gets a job in its first and last attempt.
        """
        function: Callable[..., T] = self._function
        if not self.signature.needs_job:
            return function(*args, **kwargs)
        now_ms = self.queue.sender.clock.now_ms()
        record = ConsumerRecord(self.queue.name, partition=-1, offset=-1, timestamp_ms=now_ms, key=None, value=None)
        arguments = self.signature.name_arguments(args, kwargs)
        by_position, by_name = self.signature.bind(
            arguments, Job(record, attempt=1, function=self.name, is_last_attempt=True)
        )
        return function(*by_position, **by_name)

    if not TYPE_CHECKING:  # if type checkers saw `__getattr__`, they would accept every attribute name

        def __getattr__(self, name: str) -> Any:
            """Raise AttributeError. If `name` is how Celery or RQ send a job, the message says what to use instead."""
            fix = " Fix: `.blocking.send(…)`, or `await ….send(…)`." if name in FOREIGN_SEND_METHODS else ""
            raise AttributeError(f"A job function has no attribute {name!r}.{fix}")

    def __repr__(self) -> str:
        return f"<function {self.name} of queue {self.queue.name}>"
