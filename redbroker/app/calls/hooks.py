"""Code of the user that runs around the work of a process, and around each job and each call of a handler.

    @app.around_job
    def with_session(job: Job):
        with Session() as session:
            yield

A hook is a generator with one `yield`, as for `contextlib.contextmanager`. The first one is the outermost.
"""

import contextlib
import inspect
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any

from redbroker.app.calls.django_connections import call_with_connections
from redbroker.app.calls.error_context import note_failure_context
from redbroker.app.calls.threads import Threads
from redbroker.app.sending.handler_call import CURRENT_CALL
from redbroker.base.callables import (
    caches_unstarted_work,
    check_callable,
    is_generator_function,
    resolve_signature,
    unwrap_layers,
)
from redbroker.base.own_code import mark_as_own


class Hook:
    """A user's generator, synchronous or async, that is used as a context manager.

    `offered_names` are the names of the arguments that it may take. Raises TypeError if it is no generator, has a
    cache, or needs other arguments.
    """

    def __init__(self, function: Callable[..., Any], *offered_names: str) -> None:
        name = getattr(function, "__qualname__", repr(function))
        layers = unwrap_layers(function)
        generator = next(filter(is_generator_function, layers), None)
        if generator is None or any(map(inspect.iscoroutinefunction, layers)):
            raise TypeError(
                f"The hook {name} has no `yield`, or an async decorator. Fix: `yield` between start and end."
            )
        if caches_unstarted_work(function):
            raise TypeError(f"The hook {name} has a cache, but a generator runs only once. Fix: remove the cache.")
        mark_as_own(function)
        self._function = function
        self.is_async = inspect.isasyncgenfunction(generator)
        signature = resolve_signature(function)
        parameters = list(signature.parameters.values())
        positional = [parameter for parameter in parameters if parameter.kind < parameter.KEYWORD_ONLY]  # with *args
        self._argument_count = min(len(offered_names), len(positional))
        check_callable(function, name, parameters[self._argument_count :])
        try:
            signature.bind(*offered_names[: self._argument_count])
        except TypeError:
            raise TypeError(
                f"The hook {name} has other parameters. Fix: def {name}({', '.join(offered_names)})."
            ) from None
        manager: Any = contextlib.asynccontextmanager if self.is_async else contextlib.contextmanager
        # `__call__` has created the generator already, so the decorated function only has to hand it on.
        self._to_context_manager = manager(lambda generator: generator)

    def __call__(self, *arguments: Any) -> Any:
        """Call the hook with as many of the arguments as it takes, and return a context manager for one use."""
        result = self._function(*arguments[: self._argument_count])
        enter_method = "__aenter__" if self.is_async else "__enter__"
        if hasattr(result, enter_method):  # the user has decorated it with `contextmanager`
            return result
        return self._to_context_manager(result)


class Hooks:
    """The hooks of an app."""

    def __init__(self) -> None:
        self.process: list[Hook] = []
        self.job: list[Hook] = []
        self.handler: list[Hook] = []

    @property
    def has_async(self) -> bool:
        """Whether any hook is async."""
        return any(hook.is_async for hook in (*self.process, *self.job, *self.handler))

    @contextlib.asynccontextmanager
    async def around_process(self) -> AsyncIterator[None]:
        """Run the `around_process` hooks around the block. Synchronous ones share a thread, so they may block.

        The hooks do not see an error of the block.
        """
        threads = Threads()
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(threads.close)
            for hook in self.process:
                manager = hook()
                if hook.is_async:
                    await manager.__aenter__()
                    stack.push_async_callback(manager.__aexit__, None, None, None)
                else:
                    await threads.run(call_with_connections, manager.__enter__)
                    stack.push_async_callback(threads.run, call_with_connections, manager.__exit__, None, None, None)
            yield


@contextlib.asynccontextmanager
async def enter_hooks(hooks: Sequence[Hook], context: Any) -> AsyncIterator[None]:
    """Run hooks, async or not, around the block in the event loop. They see its error, but cannot suppress it."""
    if not hooks:
        try:
            yield
        finally:
            _end_function()
        return
    failure = None
    async with contextlib.AsyncExitStack() as stack:
        if hooks[0].is_async:
            await stack.enter_async_context(hooks[0](context))
        else:
            stack.enter_context(hooks[0](context))
        try:
            async with enter_hooks(hooks[1:], context):
                yield
        except BaseException as error:
            note_failure_context()
            failure = error
            raise
    if failure is not None:  # the first hook has swallowed the error
        raise failure


@contextlib.contextmanager
def enter_sync_hooks(hooks: Sequence[Hook], *arguments: Any) -> Iterator[None]:
    """Run synchronous hooks around the block, in this thread. They see its error, but cannot suppress it."""
    if not hooks:
        try:
            yield
        finally:
            _end_function()
        return
    failure = None
    with hooks[0](*arguments):
        try:
            with enter_sync_hooks(hooks[1:], *arguments):
                yield
        except BaseException as error:
            note_failure_context()
            failure = error
            raise
    if failure is not None:  # the first hook has swallowed the error
        raise failure


def _end_function() -> None:
    """Note that all further sends of the current call come from its hooks."""
    call = CURRENT_CALL.get()
    if call is not None:
        call.end_on_send()
