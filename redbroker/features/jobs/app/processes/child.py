"""A child as the app sees it: it runs one call at a time, and a cancellation kills it."""

import asyncio
import contextlib
import contextvars
import logging
import os
import socket
from collections import Counter
from collections.abc import Callable
from typing import Any

from redbroker.app.calls.database_errors import DatabaseError
from redbroker.app.calls.log_fields import log_fields
from redbroker.app.sending.handler_call import CURRENT_CALL
from redbroker.app.sending.time_limit import TimeLimit
from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.client.tracing import load_opentelemetry, make_trace_headers
from redbroker.features.jobs.app.processes.failures import Failure, rebuild
from redbroker.features.jobs.app.processes.forking import describe_exit
from redbroker.features.jobs.app.processes.logs import emit_in_app
from redbroker.features.jobs.app.processes.messages import Message, encode, receive
from redbroker.features.jobs.app.processes.metrics import ChangeReceiver
from redbroker.features.jobs.app.processes.programs import kill_with_programs
from redbroker.features.jobs.app.processes.soft_limit import SoftTimer, interrupt_child
from redbroker.features.jobs.app.processes.template import Template, TemplateError
from redbroker.features.jobs.app.processes.variables import Changes
from redbroker.features.jobs.app.result_waits import ON_RESULT_WAIT

log = logging.getLogger(__name__)

START_S = 600.0
"""Time limit for the hooks at the start of a child. They may load a large model."""
END_S = 5.0
"""Time limit for the hooks at its end."""
KILL_S = 4.0
LAST_MESSAGE_S = 0.5
"""How long the app reads after the end of a child, if a daemon keeps the socket open."""
LAST_LOGS_S = 3.0
"""How much longer it waits for slow log handlers."""


class ProcessDiedError(RuntimeError):
    """The process of a job has died while it ran the job."""


class Child:
    """The app's handle for one child process, which runs one call at a time.

    Creating this object at once asks the template process, a copy of the app from before its start, to fork the child.
    """

    def __init__(self, template: Template) -> None:
        self.pid = 0
        self.failure_changes: Changes | None = None
        """What the last call has bound, if it has raised."""
        self._record_counts = Counter[str](), Counter[str]()  # stored and failed ones, as the child has reported them
        self._taken_record_counts = self._record_counts
        self._metrics = ChangeReceiver(template.metrics)
        self._is_idle = False
        self._has_ended = False
        self._is_logging = False
        self._is_interrupted = False
        self._soft_limit: TimeLimit | None = None
        self._call_count = 0
        self._template = template
        self._context = contextvars.copy_context()
        self._writer: asyncio.StreamWriter | None = None
        self._response: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        self._on_progress: Callable[[Any], None] | None = None
        self._kill_requested = asyncio.Event()
        self.lifetime = start_own_task(self._run_lifetime())
        """This task ends after the process and its programs. It returns the error for a call that had not ended."""

    @property
    def is_usable(self) -> bool:
        """Whether the child is alive and waits for a call."""
        return self._is_idle and not self._has_ended

    async def start(self) -> None:
        """Wait until the child has started its `around_process` hooks. Raises their exception, or TimeoutError."""
        try:
            async with asyncio.timeout(START_S) as limit:
                await self._wait_for_outcome()
        except TimeoutError:
            if limit.expired():
                raise TimeoutError(f"The around_process hooks of a child took longer than {START_S:g} s.") from None
            raise

    async def run(
        self, function: Callable[..., Any], *args: Any, on_progress: Callable[[Any], None] | None = None
    ) -> Any:
        """Call one of the template's functions in the child, and return its result. `on_progress` gets its progress.

        Raises its exception, ProcessDiedError or TemplateError. A cancellation kills the child, and is raised when the
        child and its programs have ended.
        """
        assert self._writer is not None
        api = load_opentelemetry()
        trace = {}
        if api:
            trace = {name: (value or b"").decode() for name, value in make_trace_headers(api.get_context)}
        # The function existed before the fork, so the child knows it by the same `id`.
        self._send("call", id(function), args, trace, log_fields())
        self._is_idle = False
        self._call_count += 1
        self.failure_changes = None
        self._on_progress = on_progress
        self._context = contextvars.copy_context()
        self._response = asyncio.get_running_loop().create_future()
        return await self._wait_for_outcome()

    def take_record_counts(self) -> tuple[Counter[str], Counter[str]]:
        """Return how many more records the child has stored, and how many more have failed, since the last call."""
        stored, failed = self._record_counts
        taken_stored, taken_failed = self._taken_record_counts
        self._taken_record_counts = self._record_counts
        return stored - taken_stored, failed - taken_failed

    async def end(self) -> None:
        """Let the child run its last hooks and end. If they take too long, kill it."""
        self._is_idle = False
        self._send("end")
        try:
            done, _ = await asyncio.wait([self.lifetime], timeout=END_S)
            if not done and not self._kill_requested.is_set():
                log.warning("Child process %d is killed: its around_process hooks took over %g s.", self.pid, END_S)
        finally:
            await self._kill()

    def _send(self, *message: Any) -> None:
        """Send a message to the child, unless the connection is not open."""
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(encode(*message))

    async def _wait_for_outcome(self) -> Any:
        """Wait for the child's next response, and return the result in it, or raise the exception in it.

        If the child ends without a response, raise the error that says why. If this wait is cancelled, kill the child.
        """
        try:
            response_or_end: list[asyncio.Future[Any]] = [self._response, self.lifetime]
            await asyncio.wait(response_or_end, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            await self._kill()
            raise
        finally:
            self._on_progress = None
            if self._soft_limit is not None:
                self._soft_limit.pause()  # for good
                self._soft_limit = None
        if not self._response.done():
            raise self.lifetime.result()
        kind, value, is_last = self._response.result()
        # With `is_last`, the child asks to be ended, and takes no more calls.
        self._is_idle = not is_last and not self._is_interrupted
        if kind == "raised":
            raise self._rebuild_error(value)
        return value

    def _rebuild_error(self, failure: Failure) -> BaseException:
        """Return the exception of a call. Retire the child if it may keep connections to a former primary database."""
        error = rebuild(failure)
        if DatabaseError(error).is_read_only:
            self._is_idle = False
        return error

    def _count_sends(self, call_number: int, change: int) -> None:
        """Report to both time limits that a send of the child begins or ends."""
        if call_number != self._call_count:  # a thread can outlive its call
            return
        if call := self._context.get(CURRENT_CALL):
            call.count_sends(change)
        if self._soft_limit is not None:
            self._soft_limit.count_sends(change)

    def _interrupt(self) -> None:
        """Make the running function raise SoftTimeout.

        The child gets no further call. So neither a late signal nor a connection that was interrupted in the middle of
        a request can harm another job.
        """
        if not self._has_ended:
            self._is_interrupted = True
            interrupt_child(self.pid)

    async def _kill(self) -> None:
        """Kill the child, and wait up to `KILL_S` for its end.

        A cancellation does not interrupt this wait. It is remembered, and raised afterwards.
        """
        self._kill_requested.set()
        loop = asyncio.get_running_loop()
        cancellation = None
        end_s = loop.time() + KILL_S
        while not self.lifetime.done() and loop.time() < end_s:
            try:
                await asyncio.wait([self.lifetime], timeout=end_s - loop.time())
            except asyncio.CancelledError as error:
                cancellation = error
        if not self.lifetime.done():
            log.warning("Child process %d has not ended within %g s after SIGKILL.", self.pid, KILL_S)
        if cancellation is not None:
            raise cancellation

    async def _run_lifetime(self) -> Exception:
        """Start the child process, and wait for its end.

        Return, and do not raise, the error that says why it has ended. A call that still waits for a response raises
        it.
        """
        try:
            async with contextlib.AsyncExitStack() as stack:
                return await self._start_and_watch(stack)
        except OSError as error:
            return OSError(error.errno, f"No child process can be started: {error.strerror}. Fix: lower concurrency.")
        except TemplateError as error:
            if self.pid:
                await asyncio.to_thread(kill_with_programs, self.pid)
            return error
        finally:
            self._has_ended = True

    async def _start_and_watch(self, stack: contextlib.AsyncExitStack) -> Exception:
        """Let the template fork the process, and pass on its messages until it has ended. Return a ProcessDiedError.

        `stack` closes the connections and stops the tasks afterwards. Raises OSError if the fork fails, and
        TemplateError if the template has ended.
        """
        async with self._template.fork_lock:
            with contextlib.ExitStack() as passed_sockets:
                calls_reader, self._writer, calls_socket = await _connect(stack, passed_sockets)
                status_reader, status_writer, status_socket = await _connect(stack, passed_sockets)
                self._template.request_child(calls_socket, status_socket)
            pid = await _read_status_number(status_reader)
            if pid < 0:  # the fork has failed, and the template reports the negated errno instead
                errno = -pid
                raise OSError(errno, os.strerror(errno))
        self.pid = pid
        read_task = start_own_task(self._read_messages(calls_reader))
        kill_task = start_own_task(self._forward_kill_request(status_writer))
        stack.push_async_callback(cancel_and_wait, read_task, kill_task)
        exit_code = await _read_status_number(status_reader)
        self._has_ended = True
        # Read the child's last messages. The socket may never close, if a daemon that the child has started holds it.
        await asyncio.wait([read_task], timeout=LAST_MESSAGE_S)
        if self._is_logging:
            done, _ = await asyncio.wait([read_task], timeout=LAST_LOGS_S)
            if not done and self._is_logging:
                log.error("The last log lines of child process %d may be lost: a log handler is too slow.", pid)
        if not self._response.done():
            self._metrics.note_child_died()
        if self._is_idle:
            log.warning("Child process %d %s. It had no job.", pid, describe_exit(exit_code))
        return ProcessDiedError(f"The process of the job ({pid}) {describe_exit(exit_code)}.")

    async def _read_messages(self, reader: asyncio.StreamReader) -> None:
        """Pass on the log records, progress and responses of the child, until it closes the connection."""
        while message := await receive(reader):
            kind, *content = message
            if kind == "log":
                handler_id, fields, failure, line = content
                handler = self._template.log_handlers[handler_id]
                self._is_logging = True
                # Use a thread, because a log handler may block, and the call's context, because it may read the span.
                await asyncio.to_thread(self._context.run, emit_in_app, handler, fields, failure, line)
                self._is_logging = False
            elif kind == "progress":
                if self._on_progress is not None:
                    self._on_progress(content[0])
            elif kind == "metrics":
                self._metrics.apply(content[0])
                await asyncio.sleep(0)  # a child that counts in a tight loop must not hold up the event loop
            elif kind == "record_counts":
                _, stored, failed = content
                self._record_counts = Counter(stored), Counter(failed)
            elif kind == "soft_limit":
                [seconds] = content
                self._soft_limit = TimeLimit(SoftTimer(seconds, self._interrupt), seconds)
            elif kind == "failure_changes":
                _, self.failure_changes = content
            elif kind == "sends":
                self._count_sends(*content)
            elif kind == "result_wait":
                call_number, *wait = content
                report = self._context.get(ON_RESULT_WAIT)
                if report is not None and call_number == self._call_count:  # a thread can outlive its call
                    report(*wait)
            else:  # "returned" or "raised"
                self._metrics.note_call_ended()
                self._response.set_result(message)
        self._has_ended = True

    async def _forward_kill_request(self, status_writer: asyncio.StreamWriter) -> None:
        """Wait until the child should be killed. Then end the status stream, which makes the template kill it."""
        await self._kill_requested.wait()
        with contextlib.suppress(OSError, RuntimeError):  # the template has closed it
            status_writer.write_eof()


async def _connect(
    local_stack: contextlib.AsyncExitStack, remote_stack: contextlib.ExitStack
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, socket.socket]:
    """Create a connection. Return the reader and writer of this process, and the socket for the other process.

    `local_stack` closes this end of the connection, and `remote_stack` the other one, once it has been passed on.
    """
    local_socket, remote_socket = socket.socketpair()
    remote_stack.enter_context(remote_socket)
    reader, writer = await asyncio.open_unix_connection(sock=local_socket)
    local_stack.callback(writer.transport.abort)
    return reader, writer, remote_socket


async def _read_status_number(status: asyncio.StreamReader) -> int:
    """Read the next number that the template process reports about a child: its process id, or later its exit code.

    A failed fork is reported as a negated errno. Raises TemplateError if the template has closed the stream.
    """
    try:
        return int(await status.readline())
    except ValueError, OSError:
        raise TemplateError from None
