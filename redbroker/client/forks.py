"""Calls functions in a child process: after the fork, and again before its first use.

The first use matters to web servers. uWSGI forks its workers without Python, which then calls nothing after the fork.
Gunicorn's workers let gevent replace Python's locks when the service is loaded, so it needs new ones.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

FUNCTIONS: list[Callable[[], None]] = []
lock = threading.Lock()
used_in = 0
"""The process that has used the SDK."""


def after_fork(function: Callable[[], None]) -> Callable[[], None]:
    """Decorate a function that forgets what belongs to the parent process. It may be called twice."""
    FUNCTIONS.append(function)
    return function


def check_fork() -> None:
    """Call the functions if this process has not used the SDK yet."""
    global used_in
    if used_in == os.getpid():
        return
    with lock:
        if used_in != os.getpid():
            _forget()
            used_in = os.getpid()


def _forget() -> None:
    for function in FUNCTIONS:
        function()


def _after_fork() -> None:
    global lock
    lock = threading.Lock()
    _forget()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
