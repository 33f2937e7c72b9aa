"""The private names of asyncio, concurrent.futures, threading and atexit that RedBroker needs, for lack of public ones.

No other module uses one, or reads bytecode. tests/base/test_python_internals.py fails if a version of Python changes
them.
"""

import asyncio
import atexit
import sys
import threading
from contextvars import Context, ContextVar
from opcode import opmap
from types import FrameType
from typing import Any, Literal

type ResultUse = Literal["awaited", "thrown_away", "kept"]

CACHE = bytes([opmap["CACHE"]])
CACHE_BYTES_MAX = 32
"""More than an instruction has behind it."""
RETURN_VALUE = opmap["RETURN_VALUE"]
RESULT_USES: dict[int, ResultUse] = {opmap["GET_AWAITABLE"]: "awaited", opmap["POP_TOP"]: "thrown_away"}


class FutureMixin:
    """Lets asyncio accept an object that has the public methods of a future."""

    __slots__ = ()

    _asyncio_future_blocking = False

    def _make_cancelled_error(self: Any) -> asyncio.CancelledError:
        """Return the CancelledError of this cancelled future. asyncio calls this, for example in `gather`."""
        try:
            self.result()
        except asyncio.CancelledError as error:
            return error
        raise asyncio.InvalidStateError("It is not cancelled.")

    @property
    def _cancel_message(self: Any) -> Any:
        """The message that was passed to `cancel`, or None."""
        if not self.cancelled():
            return None
        arguments = self._make_cancelled_error().args
        return arguments[0] if arguments else None


def forget_running_loop() -> None:
    """Unset the parent's running event loop after a fork, so that this thread can run another one."""
    asyncio._set_running_loop(None)


def forget_pool_thread() -> None:
    """Unregister this thread from `concurrent.futures`, after a fork in a thread of a pool.

    Otherwise, Python tries to join the thread when the child ends, and exits with status 1.
    """
    thread_module = sys.modules.get("concurrent.futures.thread")
    pool_threads = getattr(thread_module, "_threads_queues", {})
    pool_threads.pop(threading.current_thread(), None)


def forget_exit_functions() -> None:
    """Remove the functions that the parent has registered with `atexit`, after a fork."""
    atexit._clear()


def run_exit_functions() -> None:
    """Call the functions of `atexit`, in a process that ends with `os._exit`."""
    atexit._run_exitfuncs()


def get_thread_frame(thread_id: int) -> FrameType | None:
    """Return the frame that a thread runs now, or None if the thread has ended."""
    return sys._current_frames().get(thread_id)


def preset_thread_variable[T](thread: threading.Thread, variable: ContextVar[T], value: T) -> None:
    """Let a thread that has not started begin with this variable, unless it has a `context=` or inherits one."""
    if vars(thread).get("_context") is None and not sys.flags.thread_inherit_context:
        context = Context()
        context.run(variable.set, value)
        vars(thread)["_context"] = context


def find_result_use() -> ResultUse:
    """Return what will become of the result of the function that calls this, by the next instruction of its caller.

    A caller that only returns it, such as a lambda, leaves that to its own caller. Callers written in C are not seen:
    in the statement `results.extend(map(function, items))`, each result counts as thrown away.
    """
    frame = sys._getframe(1).f_back
    while frame is not None:
        start = frame.f_lasti + 2
        following = frame.f_code.co_code[start : start + CACHE_BYTES_MAX].lstrip(CACHE)
        if not following:
            break
        if following[0] != RETURN_VALUE:
            return RESULT_USES.get(following[0], "kept")
        frame = frame.f_back
    return "kept"
