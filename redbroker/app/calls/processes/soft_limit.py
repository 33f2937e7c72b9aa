"""Raises `SoftTimeout` in the function that a child runs.

The app keeps the time, and sends a signal. A timer thread in the child could not run while the function holds the GIL,
as a regular expression does, and the function may use `signal.alarm` itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from contextvars import ContextVar
from types import FrameType

from redbroker.app.calls.processes.messages import send
from redbroker.app.calls.processes.progress import Progress
from redbroker.app.calls.soft_timeout import SoftTimeout

UNINTERRUPTED_CODE = frozenset({send.__code__, Progress.report.__code__, logging.Handler.handle.__code__})
"""Half a message would break the connection to the app, and log handlers swallow exceptions."""
UNINTERRUPTED_MODULES = ("redbroker.client.serializers", "redbroker.app.jobs.signature", "redbroker.app.jobs.values")
"""They encode values, and would take the exception for a fault of the value. None of them waits."""


class SoftLimit:
    """The soft time limit of one call in a child. `calls` is the connection to the app."""

    def __init__(self, calls: socket.socket) -> None:
        self._calls = calls
        self._seconds: float | None = None  # None outside of the function
        self._awaited_frame: FrameType | None = None
        self._has_expired = False

    @contextlib.contextmanager
    def enforce(self, seconds: float) -> Iterator[None]:
        """Raise SoftTimeout in the block after `seconds`. Call this in the main thread."""
        signal.signal(signal.SIGUSR1, self._on_signal)  # it stays, because a late signal would else end the process
        self._seconds = seconds
        try:
            send(self._calls, "soft_limit", seconds)
            yield
        finally:
            self._seconds = None

    def _on_signal(self, _: int, frame: FrameType | None) -> None:
        """Raise SoftTimeout: now, or when the outermost call that must not be interrupted returns."""
        if self._seconds is None or self._has_expired:
            return
        self._has_expired = True
        while frame is not None:
            module = str(frame.f_globals.get("__name__"))
            if frame.f_code in UNINTERRUPTED_CODE or module.startswith(UNINTERRUPTED_MODULES):
                self._awaited_frame = frame
            frame = frame.f_back
        if self._awaited_frame is None:
            raise self._build_error()
        # Trying again later would not do: a function that logs in a loop is nearly always in such a call.
        sys.setprofile(self._raise_at_return)

    def _raise_at_return(self, frame: FrameType, event: str, _: object) -> None:
        if event == "return" and frame is self._awaited_frame:
            raise self._build_error()  # Python then removes this profile function

    def _build_error(self) -> SoftTimeout:
        return SoftTimeout(f"The function took longer than soft_timeout_s ({self._seconds}).")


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
