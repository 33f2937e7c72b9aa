"""Code of the user that runs around the work of a process, and around each job and each call of a handler.

    @app.around_job
    def with_session(job: Job):
        with Session() as session:
            yield

A hook is a generator with one `yield`, as for `contextlib.contextmanager`. The first one is the outermost.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any

from redbroker.app.calls.django_connections import with_connections
from redbroker.app.calls.threads import Threads
from redbroker.base.callables import check_callable, layers_of, signature_of, yields


class Hook:
    """A generator, plain or async. `takes`: the names of the arguments that it may ask for.

    Raises TypeError if it is no generator, or needs other arguments.
    """

    def __init__(self, function: Callable[..., Any], *takes: str) -> None:
        name = getattr(function, "__qualname__", repr(function))
        layers = layers_of(function)
        generator = next(filter(yields, layers), None)
        if generator is None or any(map(inspect.iscoroutinefunction, layers)):
            raise TypeError(
                f"The hook {name} has no `yield`, or an async decorator. Fix: `yield` between start and end."
            )
        self._function = function
        self.is_async = inspect.isasyncgenfunction(generator)
        signature = signature_of(function)
        parameters = list(signature.parameters.values())
        self._count = min(len(takes), sum(each.kind < each.KEYWORD_ONLY for each in parameters))
        check_callable(function, name, parameters[self._count :])
        try:
            signature.bind(*takes[: self._count])
        except TypeError:
            raise TypeError(f"The hook {name} has other parameters. Fix: def {name}({', '.join(takes)}).") from None
        manager: Any = contextlib.asynccontextmanager if self.is_async else contextlib.contextmanager
        self._manager = manager(lambda generator: generator)

    def __call__(self, *arguments: Any) -> Any:
        """The context manager for one use."""
        made = self._function(*arguments[: self._count])
        return made if hasattr(made, "__aenter__" if self.is_async else "__enter__") else self._manager(made)


class Hooks:
    """The hooks of an app."""

    def __init__(self) -> None:
        self.process: list[Hook] = []
        self.job: list[Hook] = []
        self.handler: list[Hook] = []

    @contextlib.asynccontextmanager
    async def around_process(self) -> AsyncIterator[None]:
        """Run the hooks of the process. Plain ones share a thread, so they may block."""
        threads = Threads()
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(threads.close)
            for hook in self.process:
                manager = hook()
                if hook.is_async:
                    await manager.__aenter__()
                    stack.push_async_callback(manager.__aexit__, None, None, None)
                else:
                    await threads.run(with_connections, manager.__enter__)
                    stack.push_async_callback(threads.run, with_connections, manager.__exit__, None, None, None)
            yield


@contextlib.asynccontextmanager
async def around(hooks: Sequence[Hook], job: Any) -> AsyncIterator[None]:
    """Run hooks of both kinds in the event loop. They see the error of the block, but cannot suppress it."""
    if not hooks:
        yield
        return
    failure = None
    async with contextlib.AsyncExitStack() as stack:
        if hooks[0].is_async:
            await stack.enter_async_context(hooks[0](job))
        else:
            stack.enter_context(hooks[0](job))
        try:
            async with around(hooks[1:], job):
                yield
        except BaseException as error:
            failure = error
            raise
    if failure is not None:
        raise failure


@contextlib.contextmanager
def around_plain(hooks: Sequence[Hook], *arguments: Any) -> Iterator[None]:
    """The same for plain hooks, without an event loop."""
    if not hooks:
        yield
        return
    failure = None
    with hooks[0](*arguments):
        try:
            with around_plain(hooks[1:], *arguments):
                yield
        except BaseException as error:
            failure = error
            raise
    if failure is not None:
        raise failure
