"""Cancels the PostgreSQL queries of a child whose soft time limit is over.

An exception in the middle of a query would leave it running, and its connection busy. A cancelled query ends with an
ordinary error, after which the driver, Django and SQLAlchemy are in order. `SoftLimit` then replaces that error.
"""

import contextlib
import gc
import logging
import os
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from types import FrameType
from typing import Any

from redbroker.base.python_internals import get_thread_frame

log = logging.getLogger(__name__)

DATABASE_MODULES = ("psycopg.", "sqlalchemy.", "django.db.backends.", "django.db.transaction", "django.db.utils")
"""psycopg2 is missing: it is written in C, so without a library above it, the function would get its error first."""
DJANGO_CONNECTION_MODULE = "django.db.backends.base.base"
DJANGO_LIBRARIES = ("django", "asgiref", "psycopg")
RUN_COMMIT_CALLBACKS = "run_and_clear_commit_hooks"
CONNECTION_CLASSES = {"psycopg": "Connection", "psycopg2.extensions": "connection"}
ACTIVE = 1
"""libpq's status of a connection during a query."""
STEP_S = 0.1
STEPS_MAX = 20
STEPS_WITHOUT_QUERY_MAX = 5
"""Such a call waits for something that cannot be cancelled, such as a pool or another database."""
CANCEL_TIMEOUT_S = 2.0


def find_database_call(frame: FrameType | None) -> FrameType | None:
    """Return the outermost frame of a database library in a stack, or None."""
    outermost = None
    called_module = DJANGO_CONNECTION_MODULE
    while frame is not None and not _runs_commit_callback(frame, called_module):
        called_module = str(frame.f_globals.get("__name__"))
        if called_module.startswith(DATABASE_MODULES):
            outermost = frame
        frame = frame.f_back
    return outermost


def _runs_commit_callback(frame: FrameType, called_module: str) -> bool:
    """Return whether Django calls the user's code for `on_commit` in this frame. It has called into `called_module`."""
    if frame.f_globals.get("__name__") != DJANGO_CONNECTION_MODULE:
        return False
    if hasattr(frame.f_globals.get("BaseDatabaseWrapper"), RUN_COMMIT_CALLBACKS):
        return frame.f_code.co_name == RUN_COMMIT_CALLBACKS
    # That name is not documented. Without it, a callback is the user's code that runs when autocommit is restored.
    if frame.f_back is None or frame.f_back.f_code.co_name != "set_autocommit":
        return False
    package = called_module.partition(".")[0]
    return package not in sys.stdlib_module_names and not package.startswith(DJANGO_LIBRARIES)


def cancel_queries() -> int | None:
    """Cancel the running queries of this process. Return their number, or None after an error, which is logged."""
    try:
        connections = [connection for connection in _list_connections() if connection.info.transaction_status == ACTIVE]
        for connection in connections:
            if hasattr(connection, "cancel_safe"):  # psycopg2 lacks it
                connection.cancel_safe(timeout=CANCEL_TIMEOUT_S)
            else:
                connection.cancel()
    except Exception as error:
        log.warning("A query may still run after soft_timeout_s, because it could not be cancelled: %s", error)
        return None
    return len(connections)


def _list_connections() -> list[Any]:
    """Return the connections that this child has opened. The drivers keep no list, so ask the garbage collector.

    It does not list those of the app, which the template has frozen.
    """
    candidates = [getattr(sys.modules.get(module), name, None) for module, name in CONNECTION_CLASSES.items()]
    classes = tuple(filter(None, candidates))
    if not classes:
        return []
    return [value for value in gc.get_objects() if issubclass(type(value), classes)]  # `isinstance` loads lazy objects


class QueryCanceller:
    """A thread that waits for SIGUSR1, and then cancels queries while the main thread is in a database library.

    A signal handler could not do that: none runs while psycopg2 waits. If it is not stopped soon, the thread sets
    `has_given_up`, and repeats the signal.
    """

    def __init__(self) -> None:
        self.has_given_up = False
        self._pid = os.getpid()
        self._main_thread_id = threading.get_ident()
        self._stopped = threading.Event()
        self._signal_reader, self._signal_writer = socket.socketpair()
        self._signal_reader.setblocking(True)
        self._signal_writer.setblocking(False)
        self._thread = threading.Thread(target=self._run, name="redbroker-soft-limit", daemon=True)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run the thread during the block. Call this in the main thread."""
        with self._signal_reader, self._signal_writer:
            self._thread.start()
            descriptor = self._signal_writer.fileno()
            _replace_wakeup_fd(old=-1, new=descriptor)
            try:
                yield
            finally:
                _replace_wakeup_fd(old=descriptor, new=-1)
                self.stop()

    def wake(self) -> None:
        """Pass the signal on to the thread. Python does that itself, unless an event loop listens for signals."""
        if os.getpid() == self._pid:  # the job may have forked
            with contextlib.suppress(BlockingIOError):
                self._signal_writer.send(bytes([signal.SIGUSR1]))

    def stop(self) -> None:
        """End the thread, and wait for it, so that it cancels no later query."""
        self._stopped.set()
        self.wake()
        self._thread.join()

    def _run(self) -> None:
        while signal.SIGUSR1 not in self._signal_reader.recv(4096):
            pass
        has_found_query = False
        for step in range(1, STEPS_MAX + 1):
            if self._stopped.wait(STEP_S):  # a short query ends by itself
                return
            is_in_database = find_database_call(get_thread_frame(self._main_thread_id))
            query_count = cancel_queries() if is_in_database else 0
            if query_count:
                has_found_query = True
            if query_count is None or (step >= STEPS_WITHOUT_QUERY_MAX and not has_found_query):
                break
        self.has_given_up = True
        signal.pthread_kill(self._main_thread_id, signal.SIGUSR1)


def _replace_wakeup_fd(*, old: int, new: int) -> None:
    """Change the descriptor to which Python writes the number of each signal, unless other code has set its own."""
    current = signal.set_wakeup_fd(new)
    if current != old:
        with contextlib.suppress(OSError, ValueError):  # that code has closed it
            signal.set_wakeup_fd(current)
