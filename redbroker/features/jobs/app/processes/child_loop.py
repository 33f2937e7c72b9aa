"""What a child does: it runs one call after the other in its main thread, until the app ends it."""

import contextlib
import contextvars
import functools
import logging
import os
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any

from redbroker.app.calls.log_fields import LogFields
from redbroker.base.python_internals import run_exit_functions
from redbroker.base.tracebacks import release_frames
from redbroker.client.blocking_client import close_all
from redbroker.client.errors import to_ordinary_exception
from redbroker.client.tracing import load_opentelemetry
from redbroker.features.jobs.app.processes.failures import describe
from redbroker.features.jobs.app.processes.inherited import flush_output
from redbroker.features.jobs.app.processes.logs import forward_to_app
from redbroker.features.jobs.app.processes.messages import read, send
from redbroker.features.jobs.app.processes.metrics import ChangeSender
from redbroker.features.jobs.app.processes.progress import Progress
from redbroker.features.jobs.app.processes.random_seeds import seed_anew
from redbroker.features.jobs.app.processes.sends import COUNT_SENDS, REPORT_RECORD_COUNTS
from redbroker.features.jobs.app.processes.soft_limit import SOFT_LIMIT, SoftLimit
from redbroker.features.jobs.app.processes.variables import REPORT_FAILURE_CHANGES
from redbroker.features.jobs.app.result_waits import ON_RESULT_WAIT

log = logging.getLogger(__name__)

Around = Callable[[], AbstractContextManager[Any]]
GROWTH_BYTES = 256 << 20
"""A child is replaced if it has twice the memory that it had after its first call, and at least so much more."""


def serve(
    functions: Mapping[int, Callable[..., Any]],
    around: Around,
    log_handlers: dict[int, logging.Handler],
    app_metrics: dict[int, Any],
    generators: list[Any],
    calls: socket.socket,
) -> None:
    """Run the calls that the app sends through the socket `calls`, within the context manager `around`.

    This is the main function of a child. It first reports whether `around` has started. Each of `functions` is called
    with a function that reports progress, and then with its arguments.
    """
    forward_to_app(log_handlers, calls)
    metrics = ChangeSender(app_metrics, calls)
    metrics.observe_all()
    seed_anew(generators)  # before the hooks, which may set a seed
    try:
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(around())
            except BaseException as error:
                _respond(calls, "raised", describe(to_ordinary_exception(error)), is_last=True)
                return
            # The app waits for the start as it waits for a call, so report it as a call that has returned.
            metrics.flush()
            _respond(calls, "returned", value=None, is_last=False)
            _run_calls(functions, metrics, calls)
    except Exception:
        log.exception("The end of child process %d has failed.", os.getpid())
    finally:
        metrics.flush()
        _finish()


def _respond(calls: socket.socket, kind: str, value: Any, *, is_last: bool) -> None:
    """Send the app what a call has returned or raised. With `is_last`, the app must end this child."""
    with contextlib.suppress(ConnectionError):  # the app was killed, which the next read shows
        send(calls, kind, value, is_last)


def _run_calls(functions: Mapping[int, Callable[..., Any]], metrics: ChangeSender, calls: socket.socket) -> None:
    """Run the calls that arrive on the socket `calls`, one after the other, until the app sends "end" or dies.

    If this process has grown too much since its first call, the response asks the app to end and replace it.
    """
    stream = calls.makefile("rb")
    pid = os.getpid()
    memory_limit = None
    call_count = 0
    while message := read(stream):
        if message[0] != "call":
            return
        _, function_id, *call = message  # `call` has the arguments, the trace context and the log fields
        function = functions[function_id]
        progress = Progress(calls)
        call_count += 1
        SOFT_LIMIT.set(SoftLimit(calls))
        ON_RESULT_WAIT.set(functools.partial(_report, calls, pid, "result_wait", call_count))
        COUNT_SENDS.set(functools.partial(_report, calls, pid, "sends", call_count))
        REPORT_RECORD_COUNTS.set(functools.partial(_report, calls, pid, "record_counts", call_count))
        REPORT_FAILURE_CHANGES.set(functools.partial(_report, calls, pid, "failure_changes", call_count))
        try:
            value = contextvars.copy_context().run(_call, function, progress, *call)
            kind = "returned"
        except BaseException as error:
            value = describe(to_ordinary_exception(error))
            kind = "raised"
            release_frames(error)
        flush_output()
        if os.getpid() != pid:  # the function has forked, and has returned in both processes
            os._exit(0)
        progress.close()
        metrics.flush()
        used_bytes = _measure_memory_bytes()
        if memory_limit is None:
            memory_limit = used_bytes + max(used_bytes, GROWTH_BYTES)
        is_too_large = used_bytes > memory_limit
        if is_too_large:
            log.info("Child process %d has grown to %d MiB, so a new one replaces it.", pid, used_bytes >> 20)
        _respond(calls, kind, value, is_last=is_too_large)
        del message, call, value  # they may be large, and the next call may not come soon


def _report(calls: socket.socket, pid: int, kind: str, call_number: int, *content: object) -> None:
    """Send the app a message about a call that runs, for example that it begins to wait for a send."""
    if os.getpid() == pid:  # if the job has forked again, only the child itself may use the socket
        with contextlib.suppress(OSError):  # the app has died
            send(calls, kind, call_number, *content)


def _call(
    function: Callable[..., Any],
    progress: Progress,
    arguments: tuple[Any, ...],
    trace: dict[str, str],
    fields: dict[str, Any],
) -> Any:
    """Call a function in the trace and with the log fields that the app has sent, and return its result."""
    if api := load_opentelemetry():
        api.attach(api.extract(trace))
    with LogFields(dict, fields):  # `dict(fields)` produces the fields whenever something is logged
        return function(progress.report, *arguments)


def _measure_memory_bytes() -> int:
    """Return the resident memory of this process. Without /proc, return the most that it has ever had."""
    try:
        with open("/proc/self/statm", "rb") as file:
            resident_pages = int(file.read().split()[1])
            return resident_pages * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        import resource

        unit_bytes = 1 if sys.platform == "darwin" else 1024
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


def _finish() -> None:
    """Clean up as a normal exit would: run exit functions, close clients, and flush traces and logs.

    A child ends with `os._exit`, which skips all this. Only the `atexit` functions that the child itself has registered
    run, not those of the app.
    """
    run_exit_functions()
    close_all()
    if api := load_opentelemetry():
        api.flush()
    logging.shutdown()
