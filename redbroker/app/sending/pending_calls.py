"""What becomes of a call that changes something, such as a send, if the program forgets `await` or `.blocking`.

    orders.send(…)           its coroutine is thrown away, so it can only be meant to run. It does
    sent = orders.send(…)    if that is never awaited, the program may have called it off, as by an exception. It does
                             not run, and is reported

No caller gets an error of such a call. So a report is logged, is on the list of problems, and fails a test.
For the sends of a handler, see `handler_call.py`.
"""

import asyncio
import functools
import gc
import inspect
import os
import threading
from collections.abc import Callable, Coroutine, Generator
from types import CoroutineType
from typing import Any, Protocol

from redbroker.base.background import get_running_loop_or_none
from redbroker.base.python_internals import find_result_use
from redbroker.client.config import warn_once

FIX = "Write `await` before the call, or in synchronous code use `.blocking`, as in `orders.blocking.send(…)`."
NEVER_BEGUN = "The program has kept its coroutine, so it did not run. If that is meant, call close() on the coroutine."


class CallLoop(Protocol):
    """The part of `AppLoop` that this module uses."""

    def run[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T: ...
    def run_in_background(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None: ...


class PendingCalls:
    """Runs or reports the calls of one app that the program does not await."""

    def __init__(self, app_loop: CallLoop) -> None:
        self._app_loop = app_loop
        self.in_background: set[Coroutine[Any, Any, Any]] = set()
        self._interrupt: BaseException | None = None
        """A Ctrl-C or an exit during a dropped call. Python ignores it there, so the next call raises it."""
        self.report_failure: Callable[[str, Exception], None] = lambda name, error: None
        """Gets the name and the error of a call that was not awaited. The app's `Sender` sets it."""

    def watch[T](self, name: str, coroutine: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
        """Return what the method `name` returns for its coroutine. Call this in the `return` of that method."""
        use = find_result_use()
        if use == "awaited":
            return coroutine
        interrupt = self._interrupt
        if interrupt is not None and threading.current_thread() is threading.main_thread():
            self._interrupt = None
            coroutine.close()
            raise interrupt
        return PendingCall(self, name, coroutine, is_thrown_away=use == "thrown_away")

    def run_unawaited(self, name: str, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Run a call in place of the program. Synchronous code waits as with `.blocking`; an event loop does not."""
        warn_once(f"{name} was not awaited. It runs anyway, but its caller gets no result or error. Fix: {FIX}")
        try:
            if get_running_loop_or_none() is None:
                self._app_loop.run(lambda: coroutine)
            else:
                self.in_background.add(coroutine)
                self._app_loop.run_in_background(functools.partial(self._finish, name, coroutine))
        except BaseException as error:
            self.in_background.discard(coroutine)
            if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
                coroutine.close()
            if isinstance(error, KeyboardInterrupt | SystemExit):
                self._interrupt = error
            self._report(name, error)

    async def _finish(self, name: str, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Await a call in the event loop of the app."""
        try:
            await coroutine
        except (Exception, asyncio.CancelledError) as error:
            self._report(name, error)
        finally:
            self.in_background.discard(coroutine)

    def _report(self, name: str, error: BaseException) -> None:
        if not isinstance(error, Exception):
            error = RuntimeError(f"It was interrupted by {type(error).__name__}, so it may have had its effect or not.")
        self.report_failure(name, error)


class PendingCall[T](Coroutine[Any, Any, T]):
    """Stands for the coroutine of a call, and notices if it is dropped before it was awaited, closed or cancelled."""

    __slots__ = ("__weakref__", "_calls", "_coroutine", "_is_taken", "_is_thrown_away", "_name", "_pid")

    def __init__(
        self, calls: PendingCalls, name: str, coroutine: Coroutine[Any, Any, T], *, is_thrown_away: bool
    ) -> None:
        self._calls = calls
        self._name = name
        self._coroutine = coroutine
        self._is_thrown_away = is_thrown_away  # or so it seems: `sends.extend(map(orders.send, …))` keeps it
        self._is_taken = False  # by the program
        self._pid = os.getpid()

    def __await__(self) -> Generator[Any, None, T]:
        return self._take().__await__()

    def send(self, value: Any, /) -> Any:
        """Run the next step of the coroutine."""
        return self._take().send(value)

    def throw(self, *error: Any) -> Any:
        """Raise an exception in the coroutine, as a task does that is cancelled."""
        return self._take().throw(*error)

    def close(self) -> None:
        """End the coroutine. If the call has not begun, it never does."""
        self._take().close()

    @property  # type: ignore[misc]
    def __class__(self) -> type:  # many libraries await a result only if `inspect.iscoroutine` accepts it
        return CoroutineType

    def __getattr__(self, name: str) -> Any:
        if name.startswith(("cr_", "_")):
            return getattr(self._coroutine, name)
        raise AttributeError(f"{self._name} has returned a coroutine, which has no attribute {name!r}. Fix: {FIX}")

    def __repr__(self) -> str:
        return f"<coroutine object {self._name}>"

    def __del__(self) -> None:
        if self._is_taken:
            return
        if self._pid != os.getpid():  # a child has inherited it, and it is the parent's to await
            self._coroutine.close()
        elif self._is_thrown_away and not gc.is_finalized(self):  # what the collector finds, the program has kept
            self._calls.run_unawaited(self._name, self._coroutine)
        else:
            self._coroutine.close()
            self._calls.report_failure(self._name, RuntimeError(NEVER_BEGUN))

    def _take(self) -> Coroutine[Any, Any, T]:
        self._is_taken = True
        return self._coroutine
