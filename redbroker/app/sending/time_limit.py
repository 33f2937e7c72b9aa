"""The time limit of a call, which stands still while the call waits for RedBroker instead of doing its own work."""

import asyncio
import contextlib
from typing import Protocol

from redbroker.base.background import get_running_loop_or_none

SEND_S_MAX = 0.1
SEND_SHARE_MAX = 0.1
"""A send counts for at most so long, and so much of the limit. It must count, or a loop of sends never ends."""


class Timer(Protocol):
    """The part of `asyncio.Timeout` that a limit uses."""

    def when(self) -> float | None: ...
    def reschedule(self, when: float | None) -> None: ...
    def expired(self) -> bool: ...


class TimeLimit:
    """Stops and continues a running timer of `seconds`. Pauses may overlap. Create it in the timer's event loop."""

    def __init__(self, timer: Timer, seconds: float) -> None:
        self._timer = timer
        self._send_s = min(SEND_S_MAX, SEND_SHARE_MAX * seconds)
        self._loop = asyncio.get_running_loop()
        self._left_s: float | None = None  # while the timer stands still
        self._pause_count = 0
        self._send_count = 0
        self._pause_timer: asyncio.TimerHandle | None = None
        self._is_paused_by_send = False

    def expired(self) -> bool:
        """Return whether the time is up."""
        return self._timer.expired()

    def pause(self) -> None:
        """Stop the timer until `resume` is called."""
        self._pause_count += 1
        end_s = self._timer.when()  # None also on the clock of a test
        if end_s is not None and not self.expired():
            self._left_s = end_s - self._loop.time()
            self._reschedule(None)

    def resume(self) -> None:
        """End one pause. After the last one, the timer continues."""
        self._pause_count -= 1
        if self._pause_count == 0 and self._left_s is not None:
            self._reschedule(self._loop.time() + self._left_s)
            self._left_s = None

    def count_sends(self, change: int) -> None:
        """Note that a send begins (1) or ends (-1). It is thread-safe.

        If sends run and none ends for `_send_s`, they wait for the storage, so the limit pauses until one ends.
        """
        if get_running_loop_or_none() is not self._loop:
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(self.count_sends, change)
            return
        self._send_count = max(0, self._send_count + change)  # a send may have begun before this limit
        if change < 0:
            self._cancel_send_pause()
        if self._send_count and self._pause_timer is None:
            self._pause_timer = self._loop.call_later(self._send_s, self._pause_for_send)

    def _pause_for_send(self) -> None:
        self._is_paused_by_send = True
        self.pause()

    def _cancel_send_pause(self) -> None:
        """Cancel the pause that a slow send would begin, or end the one that it has begun."""
        if self._pause_timer is not None:
            self._pause_timer.cancel()
            self._pause_timer = None
        if self._is_paused_by_send:
            self._is_paused_by_send = False
            self.resume()

    def _reschedule(self, end_s: float | None) -> None:
        # The call may have ended, while a task that it has started still waits.
        with contextlib.suppress(RuntimeError):
            self._timer.reschedule(end_s)
