"""Calls functions in a child process: after the fork, and again before its first use.

The first use matters to web servers. uWSGI forks its workers without Python, which then calls nothing after the fork.
Gunicorn's workers let gevent replace Python's locks when the service is loaded, so it needs new ones.
"""

import os
import threading
from collections.abc import Callable

RESET_FUNCTIONS: list[Callable[[], None]] = []
lock = threading.Lock()
last_user_pid: int | None = None
"""The id of the process that has used the SDK last; None before the first use."""


def after_fork(function: Callable[[], None]) -> Callable[[], None]:
    """Register `function` to run in a child process after a fork, and return it. Use this as a decorator.

    The function should drop state that belongs to the parent process. It must be safe to run more than once: it also
    runs before the first use of the SDK in each process.
    """
    RESET_FUNCTIONS.append(function)
    return function


def check_fork() -> None:
    """Run the functions that `after_fork` has registered, if this is the first use of the SDK in this process.

    The process may be a child that Python's fork hooks have missed, as with uWSGI, which forks its workers in C.
    """
    global last_user_pid
    if last_user_pid == os.getpid():
        return
    with lock:
        if last_user_pid != os.getpid():
            _forget_parent()
            last_user_pid = os.getpid()


def _forget_parent() -> None:
    for function in RESET_FUNCTIONS:
        function()


def _after_fork() -> None:
    """Reset the child process after a fork. It needs a new lock: a thread of the parent may have held the old one."""
    global lock
    lock = threading.Lock()
    _forget_parent()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
