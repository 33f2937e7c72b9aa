"""The thread that runs the event loop of all blocking clients, and the calls that other threads make into it."""

import asyncio
import inspect
import sys
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import CancelledError, Future
from typing import Any

from redbroker.client.loop_call import LoopCall


class ClientClosed(RuntimeError):
    """Another thread closed the client during a call."""


class Portal:
    """An event loop in a thread of its own, in which other threads can call functions.

    This class writes `threading.Thread` and `threading.get_ident` instead of importing these names, because a web
    server with gevent may replace them after this module was imported.
    """

    def __init__(self) -> None:
        self._started: Future[asyncio.AbstractEventLoop] = Future()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), name="redbroker", daemon=True)
        self._thread.start()
        self._loop = self._started.result()

    async def _run(self) -> None:
        """Report the event loop to the thread that has started it, and keep it running until `close`."""
        self._thread_id = threading.get_ident()
        self._stopping = asyncio.Event()
        self._started.set_result(asyncio.get_running_loop())
        await self._stopping.wait()

    def start_task_soon(self, function: Callable[..., Any], *args: Any) -> Future[Any]:
        """Call a function in the event loop, and return a future with its result. An async function is awaited.

        Raises RuntimeError if the loop is closed, or if the caller runs in that loop.
        """
        self._check_other_thread()

        async def call() -> Any:
            result = function(*args)
            return await result if inspect.isawaitable(result) else result

        coroutine = call()
        try:
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        except RuntimeError:  # the event loop is closed
            coroutine.close()
            raise

    def create_call(
        self, work: Callable[[], Awaitable[Any]], on_done: Callable[[LoopCall[Any]], object] | None = None
    ) -> LoopCall[Any]:
        """Return a call that has not started. Raises RuntimeError if the caller runs in the event loop."""
        self._check_other_thread()
        return LoopCall(self._loop, work, on_done)

    def _check_other_thread(self) -> None:
        if threading.get_ident() == self._thread_id:
            raise RuntimeError("This call would block the event loop in which it runs. Fix: use another thread.")

    def close(self) -> None:
        """End the event loop and its thread."""
        self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join()


class SharedLoop:
    """The portal of all clients. Its thread runs while at least one of them is open."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._client_count = 0
        self._portal: Portal | None = None
        self.is_exiting = False
        """Whether the program ends. Functions of `atexit` may then still open clients; other threads may not."""

    def acquire(self) -> Portal:
        """Count a client, and return the portal into the event loop. The first client starts the thread."""
        if sys.is_finalizing() or (self.is_exiting and threading.current_thread() is not threading.main_thread()):
            raise RuntimeError(
                "The program ends, so it cannot connect to Redis any more. Fix: send before the end, and join the"
                " threads that send."
            )
        with self._lock:
            self._portal = self._portal or Portal()
            self._client_count += 1
            return self._portal

    def release(self) -> None:
        """Stop counting a client that is closed. The last one ends the thread."""
        with self._lock:
            self._client_count -= 1
            if not self._client_count and self._portal is not None:
                self._portal.close()
                self._portal = None


def run_call(call: LoopCall[Any], client_name: str = "client") -> Any:
    """Start a call, block until it ends, and return its result.

    Raises `ClientClosed` if another thread cancels it. If the wait is interrupted, as by Ctrl-C, it is cancelled.
    """
    try:
        call.start()
        call.wait()
    except BaseException:
        call.cancel()
        raise
    try:
        return call.take_result()
    except CancelledError:
        if call.is_cancelled:
            raise ClientClosed(f"This {client_name} was closed by another thread.") from None
        raise
