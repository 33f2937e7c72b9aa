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

from __future__ import annotations

import asyncio
import contextlib
import inspect
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import TYPE_CHECKING, Any, Protocol, get_args

from redbroker.app.calls.context import Context
from redbroker.app.calls.django_connections import close_broken_connections, uses_django, with_connections
from redbroker.app.calls.hooks import Hook, around, around_plain
from redbroker.app.calls.threads import Threads
from redbroker.app.sending.handler_call import CURRENT, HandlerCall
from redbroker.base.background import running_loop
from redbroker.base.callables import check_callable, is_wrapped, layers_of, signature_of, yields
from redbroker.client.clock import Clock
from redbroker.client.errors import as_exception

if TYPE_CHECKING:
    from redbroker.app.calls.processes.child import Child
    from redbroker.app.calls.processes.pool import Processes
    from redbroker.app.sending.result_buffer import Results


Parameter = inspect.Parameter
BY_POSITION = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD, Parameter.VAR_POSITIONAL)
NOT_RUN = (CoroutineType, GeneratorType, AsyncGeneratorType)
LATE_MAX = 200
"""Calls that may still run in threads after `timeout_s`. With more, the app stops: threads cannot be cancelled."""


class Arguments(Protocol):
    """Turns the value of a job into the arguments of its function: `Signature`."""

    @property
    def needs_job(self) -> bool: ...
    def bind(self, arguments: Any, job: Any) -> tuple[list[Any], dict[str, Any]]: ...


class InChild(Protocol):
    """A function that runs in child processes, with its plain hooks: `ChildFunction`."""

    processes: Processes

    async def run(self, child: Child, context: Any) -> Any: ...


class Handler:
    """A user's function for one record.

    Raises TypeError if it cannot be called with a value and a `kind` of context, or if it is a generator.
    `is_cancelled` returns whether the app cancelled the current task. `hooks` run around each call, and get the
    context. Several handlers can share their `threads`. With `in_child`, calls run there instead.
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
    ) -> None:
        self.name = getattr(function, "__qualname__", type(function).__qualname__)
        if not callable(function):
            raise TypeError(f"{function!r} is not a handler: it cannot be called.")
        layers = layers_of(function, decorated=False)  # only a call shows whether a decorator runs what it wraps
        if any(map(yields, layers)):
            raise TypeError(f"{self.name} yields, so calling it runs nothing. Fix: return, or `await ctx.send(…)`.")
        self._function = function
        self._timeout_s = timeout_s
        self._clock = clock or Clock()
        self._is_cancelled = is_cancelled
        self._kind = kind
        self.is_async = any(map(inspect.iscoroutinefunction, layers))  # then it runs in the event loop
        self._awaiting = set[asyncio.Task[Any] | None]()  # they await what a plain function has returned
        self.value_type: Any = Parameter.empty
        """The annotation of the value, if there is one."""
        if signature is None:
            self._positions, self._names = self._arguments(list(signature_of(function).parameters.values()))
            needs_context = 1 in self._positions or 1 in self._names.values()
        else:
            needs_context = signature.needs_job
        self.needs_context = needs_context or bool(hooks) or in_child is not None
        """Whether the function has a parameter for the context, or hooks or a child need it."""
        self._bind = self._by_signature if signature is None else signature.bind
        self._loop_hooks = [each for each in hooks if self.is_async or each.is_async]
        self._plain_hooks = [each for each in hooks if each not in self._loop_hooks]
        self._is_bare = not (timeout_s or self._loop_hooks)  # then a call needs no context managers
        self._threads = threads or Threads()
        self._in_child = in_child

    def can_stop(self, task: asyncio.Task[Any]) -> bool:
        """Whether a cancellation of this task would stop its call now."""
        return self.is_async or task in self._awaiting

    async def run(self, value: Any, context: Any, results: Results | None = None) -> Any:
        """Call the function and return its result, when all that it sends is stored, or is in `results`.

        Raises its `Exception`, or TimeoutError after `timeout_s`.
        """
        task = asyncio.current_task()
        assert task is not None
        call = HandlerCall(results)
        token = CURRENT.set(call)
        try:
            if self._is_bare:
                result = await self._call(value, context)
                await call.finish()
                return result
            limited = self._clock.timeout(self._timeout_s) if self._timeout_s else contextlib.nullcontext()
            async with limited as call.limit:
                async with around(self._loop_hooks, context) if self._loop_hooks else contextlib.nullcontext():
                    result = await self._in_time(self._call(value, context))
                await call.finish()
                return result
        except TimeoutError as error:
            if call.limit and call.limit.expired():
                raise self._too_late(error.__context__) from None
            raise
        except (Exception, KeyboardInterrupt):
            raise
        except BaseException as error:
            if isinstance(error, GeneratorExit) and not (running_loop() and asyncio.current_task() is task):
                raise  # the event loop was closed and Python deletes this coroutine
            if isinstance(error, asyncio.CancelledError) and task.cancelling() and self._is_cancelled():
                raise
            while task.cancelling():
                task.uncancel()
            raise as_exception(error).with_traceback(error.__traceback__) from error
        finally:
            call.discard()
            CURRENT.reset(token)

    def call_here(self, value: Any, context: Any) -> Any:
        """Call a plain function with its plain hooks in this thread, without a time limit."""
        args, kwargs = self._bind(value, context)
        return with_connections(self._call_plain, args, kwargs, context, lambda work: asyncio.run(self._awaited(work)))

    def check_threads(self) -> None:
        """Raise RuntimeError if too many calls still run after `timeout_s`."""
        if self._threads.late >= LATE_MAX:
            raise RuntimeError(
                f"{self._threads.late} calls of {self.name} still run after timeout_s, and threads cannot be cancelled."
                " Fix: set a timeout in the client that the handler waits for."
            )

    # --- inside --------------------------------------------------------------------------------------------------

    async def _call(self, value: Any, context: Any) -> Any:
        if self._in_child is not None:
            return await self._call_in_child(self._in_child, context)
        args, kwargs = self._bind(value, context)
        if self.is_async:
            if uses_django():
                await close_broken_connections()
            result = await self._function(*args, **kwargs)
            return await self._awaited(result) if type(result) in NOT_RUN else result
        call = with_connections, self._call_plain, args, kwargs, context
        if self._plain_hooks:
            return await self._threads.run_with_loop(self._await_in_loop, *call)
        result = await self._threads.run(*call, lambda result: result)
        return await self._await_in_loop(result) if is_not_run(result) else result

    async def _await_in_loop(self, result: Any) -> Any:
        """Finish the call of an async function in a wrapper that is not async."""
        self._awaiting.add(task := asyncio.current_task())
        try:
            if uses_django():
                await close_broken_connections()
            return await self._in_time(self._awaited(result))
        finally:
            self._awaiting.discard(task)

    async def _awaited(self, result: Any) -> Any:
        if not inspect.isawaitable(result):
            raise TypeError(f"{self.name} returned a generator, which runs nothing. Fix: return a value.")
        return await self._awaited(result) if type(result := await result) in NOT_RUN else result

    async def _call_in_child(self, function: InChild, context: Any) -> Any:
        """The time limit does not include the start of a child: its hooks may take longer than a call."""
        call = CURRENT.get()
        loop = asyncio.get_running_loop()
        limit = None if call is None else call.limit
        left_s = 0.0
        if limit is not None:
            left_s = (limit.when() or 0) - loop.time()
            limit.reschedule(None)
        async with function.processes.child() as child:
            if limit is not None:
                limit.reschedule(loop.time() + left_s)
            return await function.run(child, context)

    async def _in_time(self, work: Awaitable[Any]) -> Any:
        """Hooks see the end of the time limit as the error that it is for the job."""
        try:
            return await work
        except asyncio.CancelledError as error:
            call = CURRENT.get()
            task = asyncio.current_task()
            if call and call.limit and call.limit.expired() and task and task.cancelling() == 1:
                raise self._too_late(error) from None
            raise

    def _too_late(self, cancelled: BaseException | None) -> TimeoutError:
        """The error after `timeout_s`. The traceback of the cancellation shows where the function was."""
        while isinstance(cancelled, TimeoutError):  # since Python 3.13, asyncio puts one of its own before it
            cancelled = cancelled.__context__
        late = TimeoutError(f"{self.name} took longer than timeout_s ({self._timeout_s}).")
        return late.with_traceback(None if cancelled is None else cancelled.__traceback__)

    def _call_plain(self, args: list[Any], kwargs: dict[str, Any], context: Any, finish: Callable[[Any], Any]) -> Any:
        with around_plain(self._plain_hooks, context) if self._plain_hooks else contextlib.nullcontext():
            result = self._function(*args, **kwargs)
            return finish(result) if is_not_run(result) else result

    def _by_signature(self, *available: Any) -> tuple[list[Any], dict[str, Any]]:
        args = [available[each] for each in self._positions]
        return args, {name: available[each] for name, each in self._names.items()}

    def _arguments(self, parameters: list[Parameter]) -> tuple[list[int], Mapping[str, int]]:
        """Which arguments to pass by position and by name: 0 is the value, 1 the context."""
        own = [each for each in parameters if each.kind is not Parameter.VAR_KEYWORD]
        needed = [each for each in own if each.default is Parameter.empty and each.kind is not Parameter.VAR_POSITIONAL]
        context = next((each for each in own if is_context(each.annotation, self._kind)), None)
        value = next((each for each in [*needed, *own] if each is not context), None)
        check_callable(self._function, self.name, [each for each in own if each not in (value, context)])
        if value is None:
            raise TypeError(f"{self.name} has no parameter for the record's value.")
        if value.name == "self" and inspect.isfunction(self._function):
            raise TypeError(f"{self.name} is a method without its object. Fix: subscribe the method of an instance.")
        rest = [each for each in needed if each not in (value, context)]
        if context is None and rest and rest[0].annotation in (Parameter.empty, Any) and rest[0].kind in BY_POSITION:
            context = rest.pop(0)
        if rest and not is_wrapped(self._function):  # its decorator may pass the others
            names = ", ".join(each.name for each in rest)
            raise TypeError(
                f"{self.name} needs {names}, but a handler is called with the value and, at most, a"
                f" `{self._kind.__name__}`. Fix: set a default, or use functools.partial."
            )
        self.value_type = value.annotation
        passed = {id(value): 0, id(context): 1}
        positions: list[int] = []
        for each in own:
            if id(each) not in passed or each.kind not in BY_POSITION:
                break
            positions.append(passed.pop(id(each)))
        return positions, {each.name: passed[id(each)] for each in own if id(each) in passed}


def is_not_run(result: Any) -> bool:
    """Whether a plain function has returned work instead of doing it."""
    return type(result) in NOT_RUN or inspect.isawaitable(result)


def is_context(annotation: Any, kind: type) -> bool:
    """Whether an annotation is `kind` or contains it, as `Context | None` does."""
    if isinstance(annotation, str):
        return re.search(rf"\b{kind.__name__}\b", annotation) is not None
    if isinstance(annotation, type):
        return issubclass(annotation, kind)
    return any(is_context(each, kind) for each in get_args(annotation))
