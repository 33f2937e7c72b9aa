"""Calls a user's handler with the arguments that its signature asks for.

    def bill(order: Order)                          the value
    def bill(order: Order, ctx: Context)            the value and the context, in any order, by position or by name
    def bill(order: Order, dry_run: bool = False)   the value; a parameter with a default keeps its default
    functools.partial(bill, bank="north")           the value; bound arguments stay bound

Workers of a queue have a `Job` instead of the context. Its functions have arguments of their own: see `Arguments`.

The call returns, or raises an `Exception`. `sys.exit()`, a `CancelledError` that the app did not cause, and other
exceptions that are no `Exception` become a RuntimeError. Only KeyboardInterrupt and a cancellation by the app pass
unchanged.
"""

import asyncio
import contextlib
import copy
import inspect
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import TYPE_CHECKING, Any, Protocol, get_args

from redbroker.app.calls.attempt_errors import release_after_attempt
from redbroker.app.calls.context import Context
from redbroker.app.calls.django_connections import SHARED_CONNECTIONS, call_with_connections, uses_django
from redbroker.app.calls.error_context import note_failure_context
from redbroker.app.calls.hooks import Hook, enter_hooks, enter_sync_hooks
from redbroker.app.calls.threads import Threads
from redbroker.app.calls.timed_out_calls import HANDLER_FIX
from redbroker.app.sending.handler_call import CURRENT_CALL, HandlerCall, InboxCounts, pause_time_limit
from redbroker.app.sending.time_limit import TimeLimit
from redbroker.base.background import get_running_loop_or_none
from redbroker.base.callables import (
    check_callable,
    is_decorated,
    is_generator_function,
    resolve_signature,
    unwrap_layers,
    warn_of_function,
)
from redbroker.base.own_code import mark_as_own
from redbroker.client.clock import Clock
from redbroker.client.errors import to_ordinary_exception

if TYPE_CHECKING:
    from redbroker.app.sending.handler_call import NotedSends
    from redbroker.app.sending.result_buffer import Results


Parameter = inspect.Parameter
BY_POSITION = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD, Parameter.VAR_POSITIONAL)
UNSTARTED_TYPES = (CoroutineType, GeneratorType, AsyncGeneratorType)
VALUE = 0
CONTEXT = 1
"""What a parameter of a handler gets, as an index into `(value, context)`."""
LATE_CALLS_MAX = 200
"""Calls that may still run in threads after `timeout_s`. With more, the app stops: threads cannot be cancelled."""


class Arguments(Protocol):
    """The part of `Signature` that `Handler` uses: it turns the value of a job into the arguments of its function."""

    @property
    def needs_job(self) -> bool: ...
    def bind(self, arguments: Any, job: Any) -> tuple[list[Any], dict[str, Any]]: ...


class InChild(Protocol):
    """The part of `ChildFunction` that `Handler` uses: it runs a function and its synchronous hooks in a child."""

    async def run(self, context: Any, /) -> Any: ...


class StartPermit(Protocol):
    """Lets one call begin under a rate limit, but only for a short time."""

    @property
    def is_spent(self) -> bool: ...
    async def renew(self) -> None: ...


START_PERMIT = ContextVar[StartPermit | None]("redbroker_start_permit", default=None)
"""A runner sets it, so that the call waits at the last moment if its permit has become too old."""


class Handler:
    """Calls a user's function for one record or job: with its hooks and time limit, in the event loop or a thread.

    Raises TypeError if the function cannot be called with a value and a context, or if it is a generator.

    is_cancelled   returns whether the app has cancelled the current task
    kind           the class of the context, such as `Context` or `Job`
    signature      for a function of a queue: it turns the value into the arguments
    hooks          run around each call, and get the context
    threads        for a synchronous function. Several handlers can share them
    in_child       if given, calls run in a child process instead
    counts         where an inbox counts what it skips during a call
    storage_url    where its records or jobs come from
    """

    def __init__(
        self,
        function: Callable[..., Any],
        timeout_s: float | None = None,
        clock: Clock | None = None,
        is_cancelled: Callable[[], bool] = lambda: True,
        kind: type = Context,
        *,
        signature: Arguments | None = None,
        hooks: Sequence[Hook] = (),
        threads: Threads | None = None,
        in_child: InChild | None = None,
        counts: InboxCounts | None = None,
        storage_url: str | None = None,
    ) -> None:
        self.name = getattr(function, "__qualname__", type(function).__qualname__)
        if not callable(function):
            raise TypeError(f"{function!r} is not a handler: it cannot be called.")
        # Do not look inside decorators: one may run the generator or coroutine that it wraps, which only a call shows.
        layers = unwrap_layers(function, decorated=False)
        if any(map(is_generator_function, layers)):
            raise TypeError(f"{self.name} yields, so calling it runs nothing. Fix: return, or `await ctx.send(…)`.")
        mark_as_own(function)
        self._function = function
        self._timeout_s = timeout_s
        self._clock = clock or Clock()
        self._is_cancelled = is_cancelled
        self._context_type = kind
        self.is_async = any(map(inspect.iscoroutinefunction, layers))  # an async one runs in the event loop
        self._awaiting_tasks = set[asyncio.Task[Any] | None]()  # those that are in `_await_in_loop` now
        self.value_type: Any = Parameter.empty
        """The annotation of the value, if there is one."""
        if signature is None:
            parameters = list(resolve_signature(function).parameters.values())
            self._positional_arguments, self._keyword_arguments = self._plan_arguments(parameters)
            needs_context = CONTEXT in self._positional_arguments or CONTEXT in self._keyword_arguments.values()
        else:
            needs_context = signature.needs_job
        self.needs_context = needs_context or bool(hooks) or in_child is not None
        """Whether the function has a parameter for the context, or hooks or a child need it."""
        self._bind = self._bind_value_and_context if signature is None else signature.bind
        self._loop_hooks = [hook for hook in hooks if self.is_async or hook.is_async]
        self._sync_hooks = [hook for hook in hooks if hook not in self._loop_hooks]
        self._is_bare = not (timeout_s or self._loop_hooks)  # a bare call needs no context managers
        self._threads = threads or Threads()
        self._in_child = in_child
        self._counts = counts
        self._storage_url = storage_url
        self.soft_limit: Callable[[], contextlib.AbstractContextManager[None]] | None = None
        """Returns the block around a synchronous function that enforces its `soft_timeout_s`."""
        self.may_run_again = False
        """Whether the work waits, and uses no attempt, if a send that Redis has refused makes the function fail."""
        self.timeout_fix: str | None = HANDLER_FIX
        """The advice for a call that still runs in its thread after `timeout_s`. With None, that is not reported."""

    def copy_with_timeout(self, timeout_s: float | None) -> Handler:
        """Return a handler that differs only in its time limit. It shares the threads and the running calls."""
        handler = copy.copy(self)
        handler._timeout_s = timeout_s
        handler._is_bare = not (timeout_s or self._loop_hooks)
        return handler

    def can_stop(self, task: asyncio.Task[Any]) -> bool:
        """Return whether cancelling `task` would stop the call of the function that it runs now.

        It would if the function is async, or if the task awaits a coroutine that a synchronous decorator has returned.
        A call that runs in a thread cannot be stopped.
        """
        return self.is_async or task in self._awaiting_tasks

    async def run(
        self, value: Any, context: Any, results: Results | None = None, sends: NotedSends | None = None
    ) -> Any:
        """Call the function, wait until all that it has sent is stored or is in `results`, and return its result.

        `results` is the buffer of a handler with `exactly_once`. `sends` has those of earlier attempts.

        Raises the function's `Exception`, or TimeoutError after `timeout_s`. KeyboardInterrupt and a cancellation by
        the app pass unchanged. Any other `BaseException`, such as that of `sys.exit()`, becomes a RuntimeError.
        """
        call = HandlerCall(results, self._counts, context, self._storage_url, self.may_run_again, sends)
        token = CURRENT_CALL.set(call)
        try:
            if self._is_bare:  # a shortcut: there is no time limit, and no hook runs in the event loop
                result = await self._call(value, context)
                if call.has_open_sends():  # this saves a coroutine for most calls
                    await call.finish()
                return result
            time_limit = self._clock.timeout(self._timeout_s) if self._timeout_s else contextlib.nullcontext()
            async with time_limit as timer:
                if timer is not None and self._timeout_s:
                    call.limit = TimeLimit(timer, self._timeout_s)
                    call.count_sends = call.limit.count_sends
                hooks = enter_hooks(self._loop_hooks, context) if self._loop_hooks else contextlib.nullcontext()
                async with hooks:
                    result = await self._await_in_time_limit(self._call(value, context))
                await call.finish()
                return result
        except BaseException as error:
            call.has_failed = True
            # Keep the context variables for the error's log line, and have its frames freed after the attempt.
            note_failure_context()
            release_after_attempt(error, call.failure_variables)
            if call.limit and call.limit.expired() and self.timeout_fix:  # warn if it still runs in its thread
                self._threads.timed_out_calls.note_timeout(call, self.name, self.timeout_fix)
            if isinstance(error, TimeoutError) and call.limit and call.limit.expired():
                raise _track_replacement_error(call, self._build_timeout_error(error.__context__)) from None
            if isinstance(error, Exception | KeyboardInterrupt):
                raise
            if isinstance(error, GeneratorExit):
                is_in_own_task = get_running_loop_or_none() and CURRENT_CALL.get() is call
                if not is_in_own_task:
                    raise  # the event loop was closed, and Python garbage collects this coroutine
            if isinstance(error, asyncio.CancelledError) and is_task_cancelling() and self._is_cancelled():
                raise  # the app has cancelled the task
            uncancel_task()  # the function may have cancelled its own task, which must still store the failure
            raise _track_replacement_error(
                call, to_ordinary_exception(error).with_traceback(error.__traceback__)
            ) from error
        finally:
            call.discard()
            CURRENT_CALL.reset(token)

    def call_in_this_thread(self, value: Any, context: Any) -> Any:
        """Call a synchronous function with its synchronous hooks, without a time limit, and return its result.

        If it returns a coroutine, `asyncio.run` runs that.
        """
        args, kwargs = self._bind(value, context)
        return call_with_connections(
            self._call_sync, args, kwargs, context, lambda work: asyncio.run(self._await_result(work))
        )

    def check_threads(self) -> None:
        """Raise RuntimeError if too many timed-out calls still run in their threads, which Python cannot stop."""
        if self._threads.late_call_count >= LATE_CALLS_MAX:
            raise RuntimeError(
                f"{self._threads.late_call_count} calls of {self.name} still run after timeout_s, and threads cannot"
                f" be cancelled. Fix: {self.timeout_fix or HANDLER_FIX}."
            )

    # --- inside --------------------------------------------------------------------------------------------------

    async def _call(self, value: Any, context: Any) -> Any:
        """Call the function where it belongs, in a child, the event loop or a thread, and return its result."""
        if self._in_child is not None:
            return await self._in_child.run(context)
        args, kwargs = self._bind(value, context)
        if self.is_async and uses_django():
            return await self._call_async_with_django(args, kwargs)
        if START_PERMIT.get() is not None:  # only under a rate limit; the check saves other calls a coroutine
            await wait_for_fresh_permit()
        if self.is_async:
            result = await self._function(*args, **kwargs)
            return await self._finish_returned_work(result) if type(result) in UNSTARTED_TYPES else result
        # A synchronous decorator can return the coroutine of an async function, which the event loop must await.
        function_and_args: tuple[Any, ...] = call_with_connections, self._call_sync, args, kwargs, context
        if self._timeout_s:  # track the call, to report it if its thread still runs after the limit
            function_and_args = self._threads.timed_out_calls.run, CURRENT_CALL.get(), *function_and_args
        if self._sync_hooks:
            # The hooks must also surround that coroutine, so their thread waits while the event loop runs it.
            return await self._threads.run_with_loop(self._await_in_loop, *function_and_args)
        # Without hooks, the thread returns such a coroutine unchanged, and it is awaited here.
        result = await self._threads.run(*function_and_args, lambda work: work)
        return await self._await_in_loop(result) if is_unstarted_work(result) else result

    async def _call_async_with_django(self, args: Any, kwargs: Any) -> Any:
        """Call the async function, and keep Django's shared connections open meanwhile."""
        await SHARED_CONNECTIONS.begin_call()
        try:
            await wait_for_fresh_permit()
            return await self._await_result(self._function(*args, **kwargs))
        finally:
            SHARED_CONNECTIONS.end_call()

    async def _await_in_loop(self, result: Any) -> Any:
        """Await what a synchronous wrapper of an async function has returned. Meanwhile, the call can be cancelled."""
        task = asyncio.current_task()
        self._awaiting_tasks.add(task)  # for `can_stop`
        try:
            await SHARED_CONNECTIONS.begin_call()  # keeps Django's connections open meanwhile
            try:
                return await self._await_in_time_limit(self._await_result(result))
            finally:
                SHARED_CONNECTIONS.end_call()
        finally:
            self._awaiting_tasks.discard(task)

    async def _await_result(self, work: Any) -> Any:
        """Await `work`, and again if that returns a coroutine. Raises TypeError if `work` is a generator."""
        if not inspect.isawaitable(work):
            raise TypeError(f"{self.name} returned a generator, which runs nothing. Fix: return a value.")
        try:
            result = await work
        except BaseException:
            note_failure_context()  # the hooks may be in another thread, or outside of `asyncio.run`
            raise
        if type(result) in UNSTARTED_TYPES:
            return await self._finish_returned_work(result)
        return result

    async def _finish_returned_work(self, work: Any) -> Any:
        """Return the result of a call in which a coroutine has returned `work`, another coroutine or a generator.

        A coroutine is awaited. A generator is the result, with a warning: the function may have done its work before.
        If the function itself yields, behind an async decorator, none of its code has run, and this raises TypeError.
        """
        if inspect.isawaitable(work) or any(map(is_generator_function, unwrap_layers(self._function))):
            return await self._await_result(work)
        warn_of_function(f"{self.name} returned a generator, which may never run. Fix: return a value.")
        return work

    async def _await_in_time_limit(self, work: Awaitable[Any]) -> Any:
        """Await `work`. If the time limit of the current call cancels it, raise TimeoutError instead of CancelledError.

        The hooks around `work` then see the real error. If the app has cancelled the task, too, the CancelledError
        passes unchanged.
        """
        try:
            return await work
        except asyncio.CancelledError as error:
            call = CURRENT_CALL.get()
            task = asyncio.current_task()
            has_timed_out = call and call.limit and call.limit.expired()
            if has_timed_out and task and task.cancelling() == 1:  # the time limit is the only cancellation
                raise self._build_timeout_error(error) from None
            raise

    def _build_timeout_error(self, cancellation: BaseException | None) -> TimeoutError:
        """Return the error for `timeout_s`, with the traceback of the cancellation: it shows where the function was."""
        while isinstance(cancellation, TimeoutError):  # asyncio chains an extra TimeoutError
            cancellation = cancellation.__context__
        error = TimeoutError(f"{self.name} took longer than timeout_s ({self._timeout_s}).")
        return error.with_traceback(None if cancellation is None else cancellation.__traceback__)

    def _call_sync(self, args: list[Any], kwargs: dict[str, Any], context: Any, finish: Callable[[Any], Any]) -> Any:
        """Call the function within its synchronous hooks, and return its result.

        If the function returns an awaitable or a generator instead of doing its work, that is passed to `finish`, still
        within the hooks, and the result of `finish` is returned.
        """
        hooks = enter_sync_hooks(self._sync_hooks, context) if self._sync_hooks else contextlib.nullcontext()
        try:
            with hooks:
                if self.soft_limit is None:  # this saves a context manager for each call without the option
                    result = self._function(*args, **kwargs)
                    return finish(result) if is_unstarted_work(result) else result
                with self.soft_limit():
                    result = self._function(*args, **kwargs)
                    return finish(result) if is_unstarted_work(result) else result
        except BaseException:
            note_failure_context()
            raise

    def _bind_value_and_context(self, *value_and_context: Any) -> tuple[list[Any], dict[str, Any]]:
        """Return the `args` and `kwargs` that pass the value and the context as the function expects them.

        It is called as `(value, context)`. `_plan_arguments` has stored an index into this pair for each parameter.
        """
        args = [value_and_context[index] for index in self._positional_arguments]
        kwargs = {name: value_and_context[index] for name, index in self._keyword_arguments.items()}
        return args, kwargs

    def _plan_arguments(self, parameters: list[Parameter]) -> tuple[list[int], Mapping[str, int]]:
        """Decide how the value and the context are passed to the function: by position, or by name.

        Return a list for the positional arguments, and a dict for the keyword arguments. Each entry is the constant
        `VALUE` or `CONTEXT`, and says what to pass there.

        This also sets `value_type`. Raises TypeError if the function needs other arguments.
        """
        parameters = [parameter for parameter in parameters if parameter.kind is not Parameter.VAR_KEYWORD]
        value_parameter, context_parameter = self._find_value_and_context(parameters)
        self.value_type = value_parameter.annotation
        by_name = {}
        for parameter in parameters:
            if parameter is value_parameter:
                by_name[parameter.name] = VALUE
            elif parameter is context_parameter:
                by_name[parameter.name] = CONTEXT
        by_position = []
        for parameter in parameters:  # only the leading parameters can be passed by position
            if parameter.name not in by_name or parameter.kind not in BY_POSITION:
                break
            by_position.append(by_name.pop(parameter.name))
        return by_position, by_name

    def _find_value_and_context(self, parameters: list[Parameter]) -> tuple[Parameter, Parameter | None]:
        """Return the parameter for the value, and that for the context or None. Raises TypeError if others are needed.

        The context goes to the parameter that is annotated with its type. The value goes to the first other one,
        preferably a required one. Without such an annotation, a second required parameter without a type gets the
        context.
        """
        required = [
            parameter
            for parameter in parameters
            if parameter.default is Parameter.empty and parameter.kind is not Parameter.VAR_POSITIONAL
        ]
        contexts = (
            parameter for parameter in parameters if is_context_annotation(parameter.annotation, self._context_type)
        )
        context = next(contexts, None)
        value = next((parameter for parameter in [*required, *parameters] if parameter is not context), None)
        others = [parameter for parameter in parameters if parameter not in (value, context)]
        check_callable(self._function, self.name, others)
        if value is None:
            raise TypeError(f"{self.name} has no parameter for the record's value.")
        if value.name == "self" and inspect.isfunction(self._function):
            raise TypeError(f"{self.name} is a method without its object. Fix: subscribe the method of an instance.")
        unfilled = [parameter for parameter in required if parameter not in (value, context)]
        if context is None and unfilled:
            is_untyped = unfilled[0].annotation in (Parameter.empty, Any)
            if is_untyped and unfilled[0].kind in BY_POSITION:
                context = unfilled.pop(0)
        if unfilled and not is_decorated(self._function):  # its decorator may pass the others
            names = ", ".join(parameter.name for parameter in unfilled)
            raise TypeError(
                f"{self.name} needs {names}, but a handler is called with the value and, at most, a"
                f" `{self._context_type.__name__}`. Fix: set a default, or use functools.partial."
            )
        return value, context


def _track_replacement_error(call: HandlerCall, replacement: Exception) -> Exception:
    """Return the error that a call raises instead of its original one. It is logged and freed like the original."""
    release_after_attempt(replacement, call.failure_variables)
    return replacement


async def wait_for_fresh_permit() -> None:
    """Wait for a new permit of the rate limit, if that of the current call has become too old to start with.

    The wait does not count for the time limit of the call.
    """
    permit = START_PERMIT.get()
    if permit is None:
        return
    START_PERMIT.set(None)  # the tasks that the function starts must not inherit it
    if not permit.is_spent:
        return
    with pause_time_limit():
        await permit.renew()


def is_task_cancelling() -> bool:
    """Return whether the current task was asked to cancel."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def uncancel_task() -> None:
    """Withdraw all requests to cancel the current task."""
    task = asyncio.current_task()
    while task is not None and task.cancelling():
        task.uncancel()


def is_unstarted_work(result: Any) -> bool:
    """Return whether a synchronous function has returned work instead of doing it: an awaitable or a generator."""
    return type(result) in UNSTARTED_TYPES or inspect.isawaitable(result)


def is_context_annotation(annotation: Any, context_type: type) -> bool:
    """Return whether an annotation is `context_type` or contains it, as `Context | None` does."""
    if isinstance(annotation, str):
        return re.search(rf"\b{context_type.__name__}\b", annotation) is not None
    if isinstance(annotation, type):
        return issubclass(annotation, context_type)
    return any(is_context_annotation(argument, context_type) for argument in get_args(annotation))
