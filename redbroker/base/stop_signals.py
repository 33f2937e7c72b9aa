"""Stops an app when its process receives SIGTERM or SIGINT.

Event loops receive signals through a socket. A forked child process shares it, so a signal to the child would stop its
parent. Therefore this module uses `signal.signal`, and a child gets the handlers of a new process. Signals are blocked
during the fork: the child would otherwise lose one that arrives before it has its handlers.
"""

import asyncio
import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

DEFAULT_STOP_HANDLERS: dict[signal.Signals, Any] = {
    signal.SIGTERM: signal.SIG_DFL,
    signal.SIGINT: signal.default_int_handler,
}
"""The stop signals, and the handlers that they have in a new process."""
DUPLICATE_SIGNAL_S = 0.5
"""Ctrl-C reaches a process twice if its parent, such as `npm` or a supervisor, also passes it on."""
has_handlers = False
"""Whether this module handles the signals of this process."""
stop_signalled = threading.Event()
"""Set when a signal has begun to stop an app of this process."""
fork_state = threading.local()
"""`mask`: the signals that were blocked before a thread forks."""


@contextlib.contextmanager
def handle_stop_signals(stop: Callable[[], Any]) -> Iterator[None]:
    """Within this block, call `stop` in the running event loop when SIGTERM or SIGINT arrives.

    A second signal goes to the previous handler, which normally ends the process at once. But one that arrives within
    `DUPLICATE_SIGNAL_S` of the first is ignored, because a parent process may have forwarded the same Ctrl-C. Outside
    of the main thread, this does nothing.
    """
    global has_handlers
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    loop = asyncio.get_running_loop()
    first_signal_s: float | None = None

    def on_signal(signal_number: int, _: Any) -> None:
        nonlocal first_signal_s
        if first_signal_s is None:
            first_signal_s = time.monotonic()
            stop_signalled.set()
            loop.call_soon_threadsafe(stop)
        elif time.monotonic() > first_signal_s + DUPLICATE_SIGNAL_S:
            signal.signal(signal_number, previous_handlers[signal.Signals(signal_number)])
            signal.raise_signal(signal_number)

    previous_handlers = {
        signal_number: signal.signal(signal_number, on_signal) for signal_number in DEFAULT_STOP_HANDLERS
    }
    has_handlers = True
    try:
        yield
    finally:
        has_handlers = False
        for signal_number, handler in previous_handlers.items():
            signal.signal(signal_number, handler)


def ignore_stop_signals() -> None:
    """Ignore SIGTERM and SIGINT from now on. This is for a child process that its parent, the app, will end itself.

    It installs a handler that does nothing instead of `SIG_IGN`, because programs that this process starts would
    inherit `SIG_IGN`, and ignore the signals, too.
    """
    global has_handlers
    for signal_number in DEFAULT_STOP_HANDLERS:
        signal.signal(signal_number, lambda *_: None)
    has_handlers = True
    signal.pthread_sigmask(signal.SIG_UNBLOCK, DEFAULT_STOP_HANDLERS)


def _before_fork() -> None:
    """Block SIGTERM and SIGINT during a fork, and remember the previous signal mask in `fork_state.mask`.

    The child would otherwise lose a signal that arrives before it has reset its handlers. If this module has installed
    no handlers, nothing is blocked, and `fork_state.mask` is None.
    """
    fork_state.mask = signal.pthread_sigmask(signal.SIG_BLOCK, DEFAULT_STOP_HANDLERS) if has_handlers else None


def _after_fork() -> None:
    """Restore the signal mask that the thread had before the fork."""
    if fork_state.mask is not None:  # None: `_before_fork` has blocked nothing
        signal.pthread_sigmask(signal.SIG_SETMASK, fork_state.mask)


def _after_fork_in_child() -> None:
    """Give the child the default handlers for the stop signals, and then restore its signal mask."""
    global has_handlers
    if fork_state.mask is not None:  # None: this module had installed no handlers in the parent
        has_handlers = False
        for signal_number, handler in DEFAULT_STOP_HANDLERS.items():
            signal.signal(signal_number, handler)
    _after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child)
