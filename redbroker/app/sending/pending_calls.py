"""A call that changes something, such as a send, runs also if the program forgets `await` or `.blocking`.

In a handler, it runs when that has returned: see `handler_call.py`. Elsewhere, it runs when the program drops its
coroutine, because until then it may be `asyncio.run(orders.send(…))`. If the program keeps the coroutine, the
call runs when the app stops, or when the process ends.

No caller gets the error of such a call. So that is logged, is on the list of problems, and fails a test.
"""

import asyncio
import functools
import gc
import inspect
import threading
import weakref
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future
from types import CoroutineType
from typing import Any, Protocol

from redbroker.base.background import await_shielded, get_running_loop_or_none
from redbroker.client.config import warn_once
from redbroker.client.forks import check_fork

FIX = "Write `await` before the call, or in synchronous code use `.blocking`, as in `orders.blocking.send(…)`."


class CallLoop(Protocol):
    """The part of `AppLoop` that this module uses."""

    def run[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T: ...
    def run_in_background(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None: ...


class PendingCalls:
    """The calls of one app that the program has made, and has not begun to await."""

    def __init__(self, app_loop: CallLoop) -> None:
        self.app_loop = app_loop
        self.by_id: dict[int, weakref.ref[PendingCall[Any]]] = {}
        """The thread that takes a call out of this runs it. That is one step, so no two threads do."""
        self.in_background: set[PendingCall[Any]] = set()
        self.interrupt: BaseException | None = None
        """A Ctrl-C or an exit during a dropped call. Python ignores it there, so the next call raises it."""
        self.report_failure: Callable[[str, Exception], None] = lambda name, error: None
        """Gets the name and the error of a call that was not awaited. The app's `Sender` sets it."""

    def run_all(self) -> None:
        """Run the calls whose coroutines the program still keeps, in their order."""
        if self.by_id:
            check_fork()
        for reference in list(self.by_id.values()):
            call = reference()
            if call is not None:
                call._run_unawaited()

    def forget_parent(self) -> None:
        """Leave the inherited calls to the parent, in a child process after a fork."""
        self.by_id.clear()
        self.in_background.clear()

    def prepare_call(self) -> None:
        """Notice a fork, so that no new call is taken for the parent's. In the main thread, raise `interrupt` once."""
        check_fork()
        interrupt = self.interrupt
        if interrupt is not None and threading.current_thread() is threading.main_thread():
            self.interrupt = None
            raise interrupt


class PendingCall[T](Coroutine[Any, Any, T]):
    """Stands for the coroutine of a call, and runs that if it is dropped before it was awaited, closed or cancelled."""

    __slots__ = ("__weakref__", "_calls", "_coroutine", "_is_taken", "_name", "_outcome")

    def __init__(self, calls: PendingCalls, name: str, coroutine: Coroutine[Any, Any, T]) -> None:
        self._calls = calls
        self._name = name
        self._coroutine = coroutine
        self._is_taken = False  # by the program
        self._outcome: Future[T] | None = None  # only if it runs without being awaited
        calls.by_id[id(self)] = weakref.ref(self)

    # --- as a coroutine ------------------------------------------------------------------------------------------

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

    def _take(self) -> Coroutine[Any, Any, T]:
        """Return the coroutine for the program. If the call has begun without it, that only waits for the outcome."""
        if not self._is_taken:
            self._is_taken = True
            if self._calls.by_id.pop(id(self), None) is None and self._outcome is not None:
                self._coroutine = _wait_for(self._outcome)
        return self._coroutine

    # --- if it is not awaited ------------------------------------------------------------------------------------

    def __del__(self) -> None:
        if self._is_taken or id(self) not in self._calls.by_id:
            return
        if gc.is_finalized(self):
            # The garbage collector has found it, and may have interrupted code that holds a lock which the call needs.
            threading.Thread(target=self._run_unawaited, name="redbroker-unawaited", daemon=False).start()
        else:
            self._run_unawaited()

    def _run_unawaited(self) -> None:
        """Run the call, unless it is taken. Synchronous code waits as with `.blocking`; an event loop does not."""
        calls = self._calls
        coroutine = self._coroutine
        outcome = Future[T]()
        self._outcome = outcome
        if calls.by_id.pop(id(self), None) is None:
            return
        warn_once(f"{self._name} was not awaited. It runs anyway, but its caller gets no result or error. Fix: {FIX}")
        try:
            if get_running_loop_or_none() is None:
                outcome.set_result(calls.app_loop.run(lambda: coroutine))
            else:
                calls.in_background.add(self)
                calls.app_loop.run_in_background(functools.partial(self._finish, coroutine, outcome))
        except BaseException as error:
            calls.in_background.discard(self)
            if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
                coroutine.close()
            if isinstance(error, KeyboardInterrupt | SystemExit):
                calls.interrupt = error
            self._fail(outcome, error)

    async def _finish(self, coroutine: Coroutine[Any, Any, T], outcome: Future[T]) -> None:
        """Await the call in the event loop of the app, in place of the program."""
        try:
            outcome.set_result(await coroutine)
        except (Exception, asyncio.CancelledError) as error:
            self._fail(outcome, error)
        finally:
            self._calls.in_background.discard(self)

    def _fail(self, outcome: Future[T], error: BaseException) -> None:
        if not isinstance(error, Exception):
            error = RuntimeError(f"It was interrupted by {type(error).__name__}, so it may have had its effect or not.")
        outcome.set_exception(error)
        self._calls.report_failure(self._name, error)


async def _wait_for[T](outcome: Future[T]) -> T:
    return await await_shielded(asyncio.wrap_future(outcome))
