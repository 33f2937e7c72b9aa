"""The thread that runs the event loop of all blocking clients, and the calls that other threads make into it."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import sys
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any

import anyio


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
        if threading.get_ident() == self._thread_id:
            raise RuntimeError("This call would block the event loop in which it runs. Fix: use another thread.")

        async def call() -> Any:
            result = function(*args)
            return await result if inspect.isawaitable(result) else result

        coroutine = call()
        try:
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        except RuntimeError:  # the event loop is closed
            coroutine.close()
            raise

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


class Call:
    """A call in the event loop that any thread can cancel, even before it has started."""

    def __init__(self, portal: Portal, work: Callable[[], Awaitable[Any]], cancelled_message: str = "") -> None:
        self._portal = portal
        self._work = work
        self._cancelled_message = cancelled_message
        self._scope: anyio.CancelScope | None = None
        self._cancelled = False
        self._done = False

    def wait(self) -> Any:
        """Run the call in the event loop, block until it ends, and return its result.

        Raises `ClientClosed` if another thread calls `cancel`. If the wait is interrupted, as by Ctrl-C, the call is
        cancelled.
        """
        try:
            return self._portal.start_task_soon(self._run).result()
        except BaseException:
            self.cancel()
            raise

    async def _run(self) -> Any:
        """Await the work in a scope that `cancel` can end. Raises `ClientClosed` if it was cancelled."""
        try:
            with anyio.CancelScope() as self._scope:
                if not self._cancelled:
                    return await self._work()
        finally:
            self._done = True
        # Reached only after a cancellation: the work was skipped, or the scope has swallowed the CancelledError.
        raise ClientClosed(self._cancelled_message)

    def cancel(self) -> None:
        """Cancel the call, unless it is done."""
        self._cancelled = True
        if not self._done:
            with contextlib.suppress(RuntimeError):  # the event loop has ended, and the call with it
                self._portal.start_task_soon(self._cancel_scope)

    def _cancel_scope(self) -> None:
        if self._scope is not None:
            self._scope.cancel()
