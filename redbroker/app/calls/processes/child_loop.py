"""What a child does: it runs one call after the other in its main thread, until the app ends it."""

from __future__ import annotations

import contextlib
import contextvars
import logging
import os
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any

from redbroker.app.calls.log_fields import LogFields
from redbroker.app.calls.processes.failures import describe
from redbroker.app.calls.processes.inherited import flush_output
from redbroker.app.calls.processes.logs import pass_on
from redbroker.app.calls.processes.messages import read, send
from redbroker.app.calls.processes.progress import Progress
from redbroker.base.earlier_names import logger_name
from redbroker.base.python_internals import run_exit_functions
from redbroker.client.blocking import close_all
from redbroker.client.errors import as_exception
from redbroker.client.tracing import opentelemetry

log = logging.getLogger(logger_name(__name__))

Around = Callable[[], AbstractContextManager[Any]]
GROWTH_BYTES = 256 << 20
"""A child is replaced if it has twice the memory that it had after its first call, and at least so much more."""


def serve(
    functions: Mapping[int, Callable[..., Any]], around: Around, logs: dict[int, logging.Handler], calls: socket.socket
) -> None:
    """Run the calls of the app within `around`. Each function gets one that reports progress, and its arguments."""
    pass_on(logs, calls)
    try:
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(around())
            except BaseException as error:
                send(calls, "raised", describe(as_exception(error)), True)
                return
            send(calls, "returned", None, False)
            _run_calls(functions, calls)
    except Exception:
        log.exception("The end of child process %d has failed.", os.getpid())
    finally:
        _finish()


def _run_calls(functions: Mapping[int, Callable[..., Any]], calls: socket.socket) -> None:
    stream = calls.makefile("rb")
    pid = os.getpid()
    bytes_max = 0
    while (message := read(stream)) and message[0] == "call":
        function = functions[message[1]]
        progress = Progress(calls)
        try:
            outcome = "returned", contextvars.copy_context().run(_call, function, progress, *message[2:])
        except BaseException as error:
            outcome = "raised", describe(as_exception(error))
        flush_output()
        if os.getpid() != pid:  # the function has forked, and has returned in both processes
            os._exit(0)
        progress.close()
        used = _memory_bytes()
        bytes_max = bytes_max or used + max(used, GROWTH_BYTES)
        if used > bytes_max:
            log.info("Child process %d has grown to %d MiB, so a new one replaces it.", pid, used >> 20)
        send(calls, *outcome, used > bytes_max)
        del message, outcome


def _call(
    function: Callable[..., Any],
    progress: Progress,
    arguments: tuple[Any, ...],
    trace: dict[str, str],
    fields: dict[str, Any],
) -> Any:
    if (api := opentelemetry()) is not None:
        api.context.attach(api.propagate.extract(trace, api.context.Context()))
    with LogFields(dict, fields):
        return function(progress.report, *arguments)


def _memory_bytes() -> int:
    """The resident memory of this process. Without /proc, the most that it has had."""
    try:
        with open("/proc/self/statm", "rb") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        import resource

        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def _finish() -> None:
    """Do what the end of a program does. Functions of `atexit` run only if this process has registered them."""
    run_exit_functions()
    close_all()
    if (api := opentelemetry()) is not None:
        getattr(api.trace.get_tracer_provider(), "force_flush", lambda: None)()
    logging.shutdown()
