"""Sends the progress of a call from a child to the app. If values follow each other quickly, it skips some."""

from __future__ import annotations

import contextlib
import os
import select
import socket
import threading
import time
from typing import Any

from redbroker.app.calls.processes.messages import send

PAUSE_S = 0.05


class Progress:
    """The progress of one call. Any thread can report it."""

    def __init__(self, calls: socket.socket) -> None:
        self._calls = calls
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._unsent: list[Any] = []  # at most one value
        self._timer: threading.Timer | None = None
        self._next_s = 0.0
        self._closed = False

    def report(self, value: Any) -> None:
        """Send a value now or soon. It does not wait for an app that reads nothing."""
        if os.getpid() != self._pid:
            return
        with self._lock:
            if not self._closed:
                self._unsent = [value]
                if self._timer is None:
                    self._send_or_wait()

    def close(self) -> None:
        """The call has ended: send the last value, and ignore later ones."""
        with self._lock:
            self._closed = True
            if self._timer is not None:
                self._timer.cancel()
            self._send()

    def _send_or_wait(self) -> None:
        writable = select.poll()
        writable.register(self._calls, select.POLLOUT)
        if time.monotonic() >= self._next_s and writable.poll(0):
            self._send()  # not in the timer: the function may next call a library that lets no other thread run
        else:
            self._timer = threading.Timer(PAUSE_S, self._waited)
            self._timer.start()

    def _waited(self) -> None:
        with self._lock:
            self._timer = None
            if self._unsent:
                self._send_or_wait()

    def _send(self) -> None:
        if self._unsent:
            with contextlib.suppress(OSError):  # the app has died
                send(self._calls, "progress", self._unsent.pop())
            self._next_s = time.monotonic() + PAUSE_S
