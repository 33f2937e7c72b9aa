"""The decorator `@queue.function`, and what type checkers know of it."""

import re
from collections.abc import Callable, Collection, Coroutine
from typing import TYPE_CHECKING, Any, Concatenate, Protocol, overload

from redbroker.app.retries import Retry
from redbroker.base.durations import Duration
from redbroker.features.jobs.app.function import FunctionQueue, JobFunction
from redbroker.features.jobs.app.job import Job, OnFailure
from redbroker.features.jobs.app.limits.job_keys import KeyTemplate
from redbroker.features.jobs.app.limits.parsing import parse_limit
from redbroker.features.jobs.app.schedule_log import DEFAULT_ZONE
from redbroker.features.jobs.app.signature import Signature
from redbroker.features.jobs.app.worker import JobInbox, Target, check_inbox, declare_target
from redbroker.features.jobs.rules.option_levels import INHERITED, Inherited, check_level
from redbroker.features.jobs.rules.records import Priority
from redbroker.features.jobs.storage.option_rules import check_unscheduled

if TYPE_CHECKING:
    from redbroker.features.jobs.app.options import QueueOptions


type Awaited[R] = Coroutine[Any, Any, R]
VALID_NAME = re.compile(r"[\w.:-]{1,200}")


class DeclaringQueue(FunctionQueue, Protocol):
    """The part of `Queue` that this module uses."""

    options: QueueOptions

    def every(
        self,
        every: Duration,
        value: Any,
        *,
        unique: str,
        tz: str,
        priority: Priority,
        expires: Duration | Inherited | None,
        skip_if_busy: bool,
    ) -> None: ...


class Unannotated:
    """A marker for type checkers, to recognise a function whose first parameter has no annotation.

    Only such a parameter accepts this class. Without an overload for it, type checkers would match the parameter with
    `Job`, and leave it out of the parameters of `send`.
    """


class Decorator(Protocol):
    """The type of the decorator that `@queue.function(…)` returns if it is called with options.

    The overloads give `JobFunction.send` the parameters of the decorated function, except a first one of the type
    `Job`.
    """

    @overload
    def __call__[**P](self, function: Callable[Concatenate[Unannotated, P], Any], /) -> JobFunction[..., Any, Any]: ...
    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Job, P], Awaited[R]], /
    ) -> JobFunction[P, R, Awaited[R]]: ...
    @overload
    def __call__[**P, R](self, function: Callable[Concatenate[Job, P], R], /) -> JobFunction[P, R, R]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, Awaited[R]], /) -> JobFunction[P, R, Awaited[R]]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> JobFunction[P, R, R]: ...


class FunctionDeclaration:
    """The decorator `@queue.function`, which declares the functions of one queue.

    - A function without a name, such as a partial, needs `name=`.
    - A parameter whose type is imported only under `TYPE_CHECKING` counts as not annotated, except `Job`.
    - Nothing is injected. A default such as `Depends(…)` logs a warning, unless the function has a decorator, which
      must then pass the value.
    - With `supplied`, the decorator must use `functools.wraps`, and accept `**kwargs`: arguments may come by name.
      So the decorator passes its own by name, or by position before all others.
    - A generator is rejected; behind a decorator, each call that returns one fails.
    - A call of a class only creates an object. A class without a constructor is rejected, and one with `__call__` or
      without parameters logs a warning: pass an object.
    - `functools.cache` on an async function logs a warning, because a second call with equal arguments fails. On a
      hook, it is rejected.
    - If an async function returns a coroutine, that is awaited. If it returns a generator, a warning is logged.
    - If an async function has a synchronous decorator, the decorator and synchronous hooks run in a thread. The
      function runs in the event loop, and can be cancelled; in a child process, it runs with `asyncio.run`.
    """

    def __init__(self, queue: DeclaringQueue, add_function: Callable[[str, Target], None]) -> None:
        self._queue = queue
        self._add_function = add_function

    @overload
    def __call__[**P](self, function: Callable[Concatenate[Unannotated, P], Any], /) -> JobFunction[..., Any, Any]: ...
    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Job, P], Awaited[R]], /
    ) -> JobFunction[P, R, Awaited[R]]: ...
    @overload
    def __call__[**P, R](self, function: Callable[Concatenate[Job, P], R], /) -> JobFunction[P, R, R]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, Awaited[R]], /) -> JobFunction[P, R, Awaited[R]]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> JobFunction[P, R, R]: ...
    @overload
    def __call__(
        self,
        /,
        *,
        name: str | None = None,
        retry: Retry | None = None,
        timeout_s: Duration | Inherited | None = INHERITED,
        priority: Priority = "normal",
        result: bool | Duration | Inherited = INHERITED,
        expires: Duration | Inherited | None = INHERITED,
        every: Duration | None = None,
        tz: str = DEFAULT_ZONE,
        skip_if_busy: bool | None = None,
        own_process: bool | Inherited = INHERITED,
        on_failure: OnFailure | None = None,
        soft_timeout_s: Duration | Inherited | None = INHERITED,
        supplied: Collection[str] = (),
        rate: str | None = None,
        max_running: int | None = None,
        max_running_per_key: int | None = None,
        key: str | None = None,
        answers: tuple[type[Exception], ...] = (),
        inbox: JobInbox | None = None,
    ) -> Decorator: ...
    def __call__(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        name: str | None = None,
        retry: Retry | None = None,
        timeout_s: Duration | Inherited | None = INHERITED,
        priority: Priority = "normal",
        result: bool | Duration | Inherited = INHERITED,
        expires: Duration | Inherited | None = INHERITED,
        every: Duration | None = None,
        tz: str = DEFAULT_ZONE,
        skip_if_busy: bool | None = None,
        own_process: bool | Inherited = INHERITED,
        on_failure: OnFailure | None = None,
        soft_timeout_s: Duration | Inherited | None = INHERITED,
        supplied: Collection[str] = (),
        rate: str | None = None,
        max_running: int | None = None,
        max_running_per_key: int | None = None,
        key: str | None = None,
        answers: tuple[type[Exception], ...] = (),
        inbox: JobInbox | None = None,
    ) -> Any:
        """Declare a function whose calls can be sent as jobs of this queue, and return it as a `JobFunction`.

            @images.function(timeout_s="1m", result=True)
            async def resize(image: int, width: int = 100) -> str: ...

        If its first parameter is `job: Job`, that gets the current attempt, and senders do not pass it.

        Several queues can declare one function, each with its own options. `send` uses the queue of the top decorator,
        and `options(queue=…)` chooses another one.

        name         the name by which jobs call the function. Default: its own name, without its module
        retry        when to run a failed job again. Default: as for the queue
        timeout_s    time limit of a job. After it, the function is cancelled and fails with a TimeoutError.
                     If it catches the CancelledError and returns, that counts as a success
        priority     the default for its jobs: high, normal or low, if the queue has priorities
        result       the default for its jobs: True or a duration stores their state and what they return
        expires      the default for its jobs: drop one that has not started within this duration after it is due
        every, tz    send a job without arguments again and again, as `Queue.every` does. These jobs have no
                     status and no result: `result` applies only to those that you send
        skip_if_busy  with `every`: unless it is False, no job is sent while the previous one is unfinished
        own_process  run a synchronous function in child processes, which a cancellation kills
        on_failure   is called as `on_failure(job, arguments, error)` when a job has failed for good, with a dict of
                     the arguments that were sent. Default: as for the queue
        soft_timeout_s  with `own_process`: after this time, the function gets `SoftTimeout`, and can clean up
        supplied     the names of parameters that a decorator of the function fills. They are not part of a job
        rate         how many of its attempts may start within any span of this length, in all processes together, such
                     as "5/s" or "10/5m". The limits of the queue apply, too
        max_running  how many of its jobs may run at once, in all processes together
        max_running_per_key  how many of its jobs with the same key may run at once, in all processes together. Each
                     job then needs a key
        key          the default key of its jobs, with arguments in braces as for `str.format`: "document-{document_id}"
                     or "{order.customer}". `options(key=…)` replaces it, and is not formatted
        answers      the exceptions that are replies to its `request`, and no failures, in addition to the queue's
        inbox        from `app.inbox(…)`. Each run is one transaction of its database, which is `job.db`. A job that
                     has committed before is skipped, and sends go through the outbox. See docs/guides/inbox.md

        An `INHERITED` option is that of the queue. None or False switches it off.

        Raises TypeError if the function cannot be called with arguments from JSON. Raises ValueError if an option is
        wrong, if the name is taken, or if the queue has `value=` or a worker. Raises RuntimeError if the app is
        running.
        """
        queue = self._queue
        queue.options.get_priority_topic(priority)  # raises if the queue does not have this priority
        if every is None:
            check_unscheduled(tz, skip_if_busy)
        check_inbox(inbox, queue.sender.app)
        limit = parse_limit(rate, max_running, max_running_per_key)
        level = check_level(
            timeout_s=timeout_s, soft_timeout_s=soft_timeout_s, own_process=own_process, result=result, expires=expires
        )
        options = {option: level[option] for option in ("result", "expires") if option in level}
        if priority != "normal":
            options["priority"] = priority

        def declare(function: Callable[..., Any]) -> JobFunction[..., Any, Any]:
            if not callable(function):
                raise TypeError(f"{function!r} is no function. Fix: @queue.function(name={function!r}).")
            function_name = getattr(function, "__name__", None) if name is None else name
            if not (isinstance(function_name, str) and VALID_NAME.fullmatch(function_name)):
                raise ValueError(
                    f'{function_name!r} is no name for a function. Fix: name="…", with letters, digits and _.:-'
                )
            supplied_names = supplied
            called = function
            if isinstance(function, JobFunction):  # another queue has declared it
                supplied_names = supplied or function.signature.supplied
                # A child process runs an async function only behind a synchronous wrapper, such as a `JobFunction`.
                if function.signature.needs_job or own_process is not True:
                    called = function._function
                function = function._function
            signature = Signature(function, function_name, supplied_names)
            scheduled_value = None if every is None else signature.encode((), {})
            target = declare_target(
                called,
                queue.options,
                level,
                retry=retry,
                on_failure=on_failure,
                signature=signature,
                limit=limit,
                key=None if key is None else KeyTemplate(key, signature),
                answers=answers,
                inbox=inbox,
            )
            self._add_function(function_name, target)
            if every is not None:
                queue.every(
                    every,
                    scheduled_value,
                    unique=function_name,
                    tz=tz,
                    priority=priority,
                    expires=expires,
                    skip_if_busy=skip_if_busy is not False,
                )
            declared: JobFunction[..., Any, Any] = JobFunction(queue, function, function_name, signature, options)
            queue._job_functions.append(declared)
            return declared

        return declare if function is None else declare(function)
