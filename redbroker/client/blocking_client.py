"""What all blocking clients share: calls in one event loop thread, and their end at a fork or at the exit."""

import atexit
import contextlib
import functools
import inspect
from collections.abc import Callable
from types import TracebackType
from typing import Any, ClassVar

from redbroker.client.forks import after_fork, check_fork
from redbroker.client.loop_call import LoopCall
from redbroker.client.loop_thread import ClientClosed, Portal, SharedLoop, run_call


class Blocking:
    """Base of the blocking clients. Constructors do no I/O: use `with`, or `open` and `close`."""

    async_class: ClassVar[type]
    cancels_calls: ClassVar[bool] = False
    """Whether `close` cancels the calls of other threads, instead of waiting for them."""
    _finishes_close: ClassVar[bool] = False
    """Whether a `close` that is interrupted, as by Ctrl-C, continues in the event loop while other clients are open."""

    def __init__(self, *args: Any, **settings: Any) -> None:
        self._arguments = args, settings
        self._reset()

    def _reset(self) -> None:
        """Create the async client, which is not open yet. Raises SettingsError for a wrong setting."""
        args, settings = self._arguments
        self._client: Any = self.async_class(*args, **settings)
        self._portal: Portal | None = None
        self._calls: set[LoopCall[Any]] = set()

    def open[Self: Blocking](self: Self) -> Self:
        """Connect and return this client, where `with` cannot be used. Call `close` afterwards.

        Raises RuntimeError if the client is open already, and `KafkaError` if it cannot connect.
        """
        check_fork()
        if self._portal is not None:
            raise RuntimeError("This client is open already.")
        portal = LOOP.acquire()
        try:
            run_call(portal.create_call(self._client.__aenter__))
        except BaseException:
            LOOP.release()
            raise
        self._portal = portal
        OPEN_CLIENTS.add(self)
        return self

    def close(self) -> None:
        """Close the client. May be called twice.

        A producer first delivers its records, and then raises the error of a failed one that you have not read.
        """
        self._close(error=None)

    def _close(self, error: BaseException | None) -> None:
        """Close the client as a `with` block does that ends with `error`."""
        check_fork()
        portal = self._portal
        self._portal = None
        if portal is None:
            return
        OPEN_CLIENTS.discard(self)
        if self.cancels_calls:  # those that other threads are blocked in
            for call in tuple(self._calls):
                call.cancel()
        error_type = None if error is None else type(error)
        close_client = functools.partial(self._client.__aexit__, error_type, error, None)
        try:
            if self._finishes_close:  # unlike `run_call`, this does not cancel the close at a Ctrl-C
                portal.start_task_soon(close_client).result()
            else:
                run_call(portal.create_call(close_client))
        finally:
            LOOP.release()

    def __enter__[Self: Blocking](self: Self) -> Self:
        return self.open()

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._close(error)

    def _require_portal(self) -> Portal:
        """Return the portal that runs functions in the event loop. Raises RuntimeError if the client is not open."""
        check_fork()
        portal = self._portal
        if portal is None:
            raise RuntimeError(f"This {type(self).__name__.lower()} is not open: use it inside `with`.")
        return portal

    def _call_by_name(self, name: str, args: Any, kwargs: Any) -> Any:
        """Call a method of the async client in its event loop, and return its result."""
        return self._call(getattr(self._client, name), *args, **kwargs)

    def _call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a function in the event loop of the async client, and return its result."""
        portal = self._require_portal()
        client_name = type(self).__name__.lower()

        async def work() -> Any:
            result = method(*args, **kwargs)
            return await result if inspect.isawaitable(result) else result

        call = portal.create_call(work)
        self._calls.add(call)
        try:
            # Another thread may have closed the client before this call was in `_calls`, and so has not cancelled it.
            if self._portal is None and self.cancels_calls:
                call.cancel()
            return run_call(call, client_name)
        finally:
            self._calls.discard(call)

    def __getattr__(self, name: str) -> Any:
        """Return any other public attribute of the async client. A method is wrapped so that it blocks."""
        if name.startswith("_"):
            raise AttributeError(name)
        if callable(getattr(self.async_class, name, None)):
            return lambda *args, **kwargs: self._call_by_name(name, args, kwargs)
        return getattr(self._client, name)


# --- the clients of this process ------------------------------------------------------------------------------------


LOOP = SharedLoop()
OPEN_CLIENTS: set[Blocking] = set()
"""Open clients. They stay open until the end of the process, even if nothing else refers to them."""
KEPT_FROM_PARENT: list[Any] = []
"""Keeps the parent process's loops and clients: deleting one would wait for a thread that does not exist here."""


@atexit.register
def close_all() -> None:
    """Close the clients that are still open at the end of the process."""
    LOOP.is_exiting = True
    for client in list(OPEN_CLIENTS):
        with contextlib.suppress(Exception):
            client._close(ClientClosed("The program ended before the client was closed."))


@after_fork
def _after_fork() -> None:
    """Reset all clients in the child process, which does not have the event loop's thread.

    The parent's loop and clients stay referenced, because deleting one would wait for that thread.
    """
    global LOOP
    KEPT_FROM_PARENT.append(LOOP)
    LOOP = SharedLoop()
    for client in list(OPEN_CLIENTS):
        KEPT_FROM_PARENT.append(client._client)
        client._reset()
    OPEN_CLIENTS.clear()
