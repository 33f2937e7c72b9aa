"""The private names of asyncio, concurrent.futures and atexit that RedBroker needs: Python has no public ones for this.

No other module uses one. tests/base/test_python_internals.py fails if a version of Python changes them.
"""

from __future__ import annotations

import asyncio
import atexit
import inspect
import sys
import threading
from typing import Any, TypeVar

T = TypeVar("T")


class LikeFuture:
    """Lets asyncio accept an object that has the public methods of a future."""

    __slots__ = ()

    _asyncio_future_blocking = False

    def _make_cancelled_error(self: Any) -> asyncio.CancelledError:
        try:
            self.result()
        except asyncio.CancelledError as error:
            return error
        raise asyncio.InvalidStateError("It is not cancelled.")

    @property
    def _cancel_message(self: Any) -> Any:
        return next(iter(self._make_cancelled_error().args), None) if self.cancelled() else None


def returns_coroutine(function: T) -> T:
    """Mark a function as async, so that `unittest.mock` and frameworks await it."""
    if sys.version_info >= (3, 12):
        return inspect.markcoroutinefunction(function)
    function._is_coroutine = asyncio.coroutines._is_coroutine  # type: ignore[attr-defined]
    return function


def lacks_executor(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether the event loop has no default executor yet. False if it does not show that, as uvloop."""
    return getattr(loop, "_default_executor", loop) is None


def forget_running_loop() -> None:
    """After a fork: let this thread run another event loop."""
    asyncio._set_running_loop(None)


def forget_pool_thread() -> None:
    """After a fork in a thread of a pool: else, Python tries to join it at the end, and exits with status 1."""
    getattr(sys.modules.get("concurrent.futures.thread"), "_threads_queues", {}).pop(threading.current_thread(), None)


def forget_exit_functions() -> None:
    """After a fork: remove the functions that the parent has given to `atexit`."""
    atexit._clear()


def run_exit_functions() -> None:
    """Call the functions of `atexit`, in a process that ends with `os._exit`."""
    atexit._run_exitfuncs()
