"""Raises `SoftTimeout` in the function that a child runs.

The app keeps the time, and sends a signal. A timer thread in the child could not run while the function holds the GIL,
as a regular expression does, and the function may use `signal.alarm` itself.
"""

import asyncio
import contextlib
import dis
import os
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from contextvars import ContextVar
from types import FrameType
from typing import NoReturn

from redbroker.app.calls.django_connections import mark_failed_transactions
from redbroker.features.jobs.app.processes.messages import send
from redbroker.features.jobs.app.processes.metrics import ChangeSender
from redbroker.features.jobs.app.processes.progress import Progress
from redbroker.features.jobs.app.processes.queries import QueryCanceller, cancel_queries, find_database_call
from redbroker.features.jobs.app.soft_timeout import SoftTimeout

UNINTERRUPTED_CODE = frozenset({send.__code__, Progress.report.__code__, ChangeSender.flush.__code__})
"""Half a message would break the connection to the app."""
UNINTERRUPTED_MODULES = (
    "redbroker.client.serializers",
    "redbroker.features.jobs.app.signature",
    "redbroker.features.jobs.app.values",
)
"""They encode values, and would take the exception for a fault of the value. None of them waits."""
BLOCK_OPENERS = ("__enter__", "begin", "begin_nested")
"""SQLAlchemy begins a transaction before `__enter__`."""


class SoftLimit:
    """The soft time limit of one call in a child. `calls` is the connection to the app."""

    _canceller: QueryCanceller

    def __init__(self, calls: socket.socket) -> None:
        self._calls = calls
        self._seconds: float | None = None  # None outside of the function, and after SoftTimeout
        self._awaited_frame: FrameType | None = None
        self._has_expired = False

    @contextlib.contextmanager
    def enforce(self, seconds: float) -> Iterator[None]:
        """Raise SoftTimeout in the block after `seconds`. Call this in the main thread."""
        signal.signal(signal.SIGUSR1, self._on_signal)  # it stays, because a late signal would else end the process
        self._canceller = QueryCanceller()
        with self._canceller.running():
            self._seconds = seconds
            try:
                send(self._calls, "soft_limit", seconds)
                yield
            finally:
                self._seconds = None
                if self._has_expired:
                    sys.setprofile(None)
                    cancel_queries()  # those of other threads would outlive this child

    def _on_signal(self, _: int, frame: FrameType | None) -> None:
        """Raise SoftTimeout: now, or when the outermost call that must not be interrupted returns."""
        if self._seconds is None or (self._has_expired and not self._canceller.has_given_up):
            return
        self._has_expired = True
        self._awaited_frame = self._find_uninterrupted_call(frame)
        if self._awaited_frame is None:
            self._raise()
        self._canceller.wake()
        # Trying again later would not do: a function that logs in a loop is nearly always in such a call.
        sys.setprofile(self._raise_when_safe)

    def _find_uninterrupted_call(self, frame: FrameType | None) -> FrameType | None:
        """Return the frame in a stack that must return before SoftTimeout is raised, or None."""
        database_call = None
        if frame is not None and not self._canceller.has_given_up:
            database_call = find_database_call(frame)
            if database_call is None and frame.f_globals is vars(contextlib):  # it may begin or end a transaction
                database_call = frame if frame.f_code.co_name in ("__enter__", "__exit__") else None
        outermost = None
        while frame is not None:
            if frame is database_call or _is_uninterrupted(frame):
                outermost = frame
            frame = frame.f_back
        return outermost

    def _raise_when_safe(self, frame: FrameType, event: str, callee: object) -> None:
        """Raise SoftTimeout in place of the result or the error of the awaited frame. This is a profile function.

        If that frame leaves a block open, raise it at one of the next calls, so that the block is closed.
        """
        if self._seconds is None:
            return
        if self._awaited_frame is None:
            self._awaited_frame = self._find_uninterrupted_call(frame)
        if self._awaited_frame is None and event == "c_call" and getattr(callee, "__name__", "") != "__exit__":
            self._raise()
        if event == "return" and frame is self._awaited_frame:
            self._awaited_frame = None
            if not _leaves_block_open(frame):
                self._raise()

    def _raise(self) -> NoReturn:
        """Leave the database connections to the function, and raise SoftTimeout."""
        seconds = self._seconds
        self._seconds = None
        self._canceller.stop()
        mark_failed_transactions()
        raise SoftTimeout(f"The function took longer than soft_timeout_s ({seconds}).")


def _is_uninterrupted(frame: FrameType) -> bool:
    """Return whether SoftTimeout would do harm in a frame, or get lost: `logging` swallows exceptions."""
    module = str(frame.f_globals.get("__name__"))
    return module == "logging" or module.startswith(UNINTERRUPTED_MODULES) or frame.f_code in UNINTERRUPTED_CODE


def _leaves_block_open(frame: FrameType) -> bool:
    """Return whether a frame that returns now has yielded, or has begun a `with` block, such as a transaction."""
    instruction = dis.opname[frame.f_code.co_code[frame.f_lasti]]
    if instruction in ("YIELD_VALUE", "RESUME"):  # the second, if a suspended generator is closed
        return True
    return instruction.startswith("RETURN") and frame.f_code.co_name in BLOCK_OPENERS


SOFT_LIMIT = ContextVar[SoftLimit]("redbroker_soft_limit")


def limit_child_call(seconds: float) -> AbstractContextManager[None]:
    """Return a block for the current call of a child, in which SoftTimeout is raised after `seconds`."""
    return SOFT_LIMIT.get().enforce(seconds)


class SoftTimer:
    """Keeps the time of a soft limit in the app, and then calls `on_expiry`. It is the `Timer` of a `TimeLimit`."""

    def __init__(self, seconds: float, on_expiry: Callable[[], None]) -> None:
        self._on_expiry = on_expiry
        self._loop = asyncio.get_running_loop()
        self._handle: asyncio.TimerHandle | None = None
        self._end_s: float | None = None
        self._has_expired = False
        self.reschedule(self._loop.time() + seconds)

    def when(self) -> float | None:
        return self._end_s

    def reschedule(self, when: float | None) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._end_s = when
        self._handle = None if when is None else self._loop.call_at(when, self._expire)

    def expired(self) -> bool:
        return self._has_expired

    def _expire(self) -> None:
        self._has_expired = True
        self._on_expiry()


def interrupt_child(pid: int) -> None:
    """Signal to a child that its soft time limit is over. Call this in the app."""
    with contextlib.suppress(OSError):  # it has just died
        os.kill(pid, signal.SIGUSR1)
