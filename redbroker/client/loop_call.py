"""Runs an async function in the event loop of another thread.

`asyncio.run_coroutine_threadsafe` does that, too, but its two linked futures cost as much as a round trip to Redis.
Here, the caller waits for one lock, and is woken once.
"""

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import CancelledError


class LoopCall[T]:
    """One call of `work` in `loop`, with the context variables of its caller. Any thread can cancel it, at any time.

    `on_done` is called with this object in `loop`, however the call has ended.
    """

    __slots__ = ("_error", "_loop", "_on_done", "_result", "_task", "_unfinished", "_work", "has_begun", "is_cancelled")

    _result: T

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        work: Callable[[], Awaitable[T]],
        on_done: Callable[[LoopCall[T]], object] | None = None,
    ) -> None:
        self.has_begun = False
        self.is_cancelled = False
        self._loop = loop
        self._work = work
        self._on_done = on_done
        self._task: asyncio.Task[None] | None = None
        self._error: BaseException | None = None
        self._unfinished = threading.Lock()
        self._unfinished.acquire()

    # --- called by other threads ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Schedule the call, and return at once. Raises RuntimeError if the event loop is closed."""
        self._loop.call_soon_threadsafe(self._create_task)

    def wait(self, timeout_s: float = -1) -> bool:
        """Block until the call has ended, or for `timeout_s`, and return whether it has. It returns True only once."""
        return self._unfinished.acquire(True, timeout_s)

    def take_result(self) -> T:
        """Return the result of the call that has ended, or raise its error: CancelledError if it was cancelled."""
        if self._error is None:
            return self._result
        try:
            raise self._error
        finally:
            self._error = None  # its traceback refers to this object, and such a cycle would keep the arguments alive

    def cancel(self) -> None:
        """Cancel the call, unless it has ended. If it has not begun, it never does."""
        self.is_cancelled = True
        task = self._task
        if task is not None:
            with contextlib.suppress(RuntimeError):  # the event loop has ended, and the call with it
                self._loop.call_soon_threadsafe(task.cancel)

    # --- in the event loop ---------------------------------------------------------------------------------------

    def _create_task(self) -> None:
        asyncio.Task(self._run(), loop=self._loop, eager_start=True)  # `_task` keeps it

    async def _run(self) -> None:
        """Run the work in the event loop, keep its result or error for `take_result`, and wake the calling thread."""
        self.has_begun = True
        self._task = asyncio.current_task(self._loop)
        assert self._task is not None
        try:
            if self.is_cancelled:
                raise CancelledError
            self._result = await self._work()
        except asyncio.CancelledError:
            self._error = CancelledError()
        except BaseException as error:
            self._error = error
            is_exit = isinstance(error, KeyboardInterrupt | SystemExit)
            if is_exit and threading.current_thread() is threading.main_thread():
                self._task.add_done_callback(asyncio.Task.exception)  # otherwise asyncio logs it
                raise  # a signal handler wants to end the program, and has only happened to run in this task
        finally:
            self._end()

    def _end(self) -> None:
        self._task = None
        if self._on_done is not None:
            self._on_done(self)
        self._unfinished.release()
