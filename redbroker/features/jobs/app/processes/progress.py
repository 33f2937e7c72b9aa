"""Sends the progress of a call from a child to the app. If values follow each other quickly, it skips some."""

import contextlib
import os
import select
import socket
import threading
import time
from typing import Any

from redbroker.features.jobs.app.processes.messages import send

SEND_INTERVAL_S = 0.05


class Progress:
    """The progress of one call. Any thread can report it."""

    def __init__(self, app_socket: socket.socket) -> None:
        self._app_socket = app_socket
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._unsent: list[Any] = []  # at most one value
        self._timer: threading.Timer | None = None
        self._next_send_s = 0.0
        self._is_closed = False

    def report(self, value: Any) -> None:
        """Send a progress value to the app: now, or from a timer if one was just sent or the socket is full.

        A newer value replaces one that is not sent yet. This does not wait for the app to read from the socket.
        """
        if os.getpid() != self._pid:  # the job has forked again, and only the child itself may use the socket
            return
        with self._lock:
            if not self._is_closed:
                self._unsent = [value]
                if self._timer is None:
                    self._send_or_set_timer()

    def close(self) -> None:
        """The call has ended: send the last value, and ignore later ones."""
        with self._lock:
            self._is_closed = True
            if self._timer is not None:
                self._timer.cancel()
            self._send_unsent()

    def _send_or_set_timer(self) -> None:
        """Send the unsent value if the interval has passed and the socket has room. Otherwise, try again in a timer."""
        poller = select.poll()
        poller.register(self._app_socket, select.POLLOUT)
        if time.monotonic() >= self._next_send_s and poller.poll(0):
            # Send from the reporting thread. If the job's function next calls a library that holds the GIL, the thread
            # of a timer could not run until that returns.
            self._send_unsent()
        else:
            self._timer = threading.Timer(SEND_INTERVAL_S, self._on_timer)
            self._timer.start()

    def _on_timer(self) -> None:
        with self._lock:
            self._timer = None
            if self._unsent:
                self._send_or_set_timer()

    def _send_unsent(self) -> None:
        """Send the unsent value, if there is one. This blocks while the socket is full."""
        if self._unsent:
            with contextlib.suppress(OSError):  # the app has died
                send(self._app_socket, "progress", self._unsent.pop())
            self._next_send_s = time.monotonic() + SEND_INTERVAL_S
