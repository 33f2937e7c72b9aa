"""Stops an app when its process receives SIGTERM or SIGINT.

Event loops receive signals through a socket. A forked child process shares it, so a signal to the child would stop its
parent. Therefore this module uses plain handlers, and a child process gets those of a new process. Signals are blocked
during the fork: the child would otherwise lose one that arrives before it has its handlers.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

NEW_PROCESS: dict[signal.Signals, Any] = {signal.SIGTERM: signal.SIG_DFL, signal.SIGINT: signal.default_int_handler}
SAME_S = 0.5
"""Ctrl-C reaches a process twice if its parent, such as `npm` or a supervisor, also passes it on."""
handled = False
"""Whether this module handles the signals of this process."""
signalled = threading.Event()
"""Set when a signal has begun to stop an app of this process."""
forking = threading.local()
"""`mask`: the signals that were blocked before a thread forks."""


@contextlib.contextmanager
def stop_signals(stop: Callable[[], Any]) -> Iterator[None]:
    """Call `stop` in the running event loop after a signal. In other threads than the main one, do nothing.

    A second signal ends the process at once, unless it follows within `SAME_S`.
    """
    global handled
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    loop = asyncio.get_running_loop()
    first_s = 0.0

    def received(number: int, _: Any) -> None:
        nonlocal first_s
        if not first_s:
            first_s = time.monotonic()
            signalled.set()
            loop.call_soon_threadsafe(stop)
        elif time.monotonic() > first_s + SAME_S:
            signal.signal(number, before[signal.Signals(number)])
            signal.raise_signal(number)

    before = {number: signal.signal(number, received) for number in NEW_PROCESS}
    handled = True
    try:
        yield
    finally:
        handled = False
        for number, handler in before.items():
            signal.signal(number, handler)


def ignore_stop_signals() -> None:
    """In a process that its app ends: ignore the signals from now on. Processes that it starts do not ignore them."""
    global handled
    for number in NEW_PROCESS:
        signal.signal(number, lambda *_: None)  # programs would inherit SIG_IGN
    handled = True
    signal.pthread_sigmask(signal.SIG_UNBLOCK, NEW_PROCESS)


def _before_fork() -> None:
    forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, NEW_PROCESS) if handled else None


def _after_fork() -> None:
    if forking.mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)


def _after_fork_in_child() -> None:
    global handled
    if forking.mask is not None:
        handled = False
        for number, handler in NEW_PROCESS.items():
            signal.signal(number, handler)
    _after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child)
