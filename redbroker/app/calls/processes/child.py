"""A child as the app sees it: it runs one call at a time, and a cancellation kills it."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import os
import socket
from collections.abc import Callable
from typing import Any

from redbroker.app.calls.log_fields import log_fields
from redbroker.app.calls.processes.failures import rebuild
from redbroker.app.calls.processes.forking import ending_of
from redbroker.app.calls.processes.logs import write
from redbroker.app.calls.processes.messages import Message, encode, receive
from redbroker.app.calls.processes.programs import kill_with_programs
from redbroker.app.calls.processes.template import Template, TemplateError
from redbroker.base.background import stop
from redbroker.base.earlier_names import logger_name
from redbroker.base.timeouts import timeout
from redbroker.client.tracing import context_headers, opentelemetry

log = logging.getLogger(logger_name(__name__))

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
    """Asks the template for a child at once."""

    def __init__(self, template: Template) -> None:
        self.pid = 0
        self._is_idle = False
        self._has_ended = False
        self._is_logging = False
        self._template = template
        self._context = contextvars.copy_context()
        self._writer: asyncio.StreamWriter | None = None
        self._answer: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        self._reported: Callable[[Any], None] | None = None
        self._killed = asyncio.Event()
        self.life = asyncio.create_task(self._live())
        """Ends after the process and its programs. Its result is the error for a call that had not ended."""

    @property
    def is_usable(self) -> bool:
        """Whether it waits for a call."""
        return self._is_idle and not self._has_ended

    async def start(self) -> None:
        """Wait until the hooks at the start of the child have run. Raises their exception."""
        try:
            async with timeout(START_S) as limit:
                await self._outcome()
        except TimeoutError:
            if limit.expired():
                raise TimeoutError(f"The around_process hooks of a child took longer than {START_S:g} s.") from None
            raise

    async def run(self, function: Callable[..., Any], *args: Any, reported: Callable[[Any], None] | None = None) -> Any:
        """Call one of the template's functions in the child, and return its result. `reported` receives its progress.

        Raises its exception, ProcessDiedError or TemplateError. A cancellation returns when the child and its programs
        have ended.
        """
        assert self._writer is not None
        api = opentelemetry()
        trace = {name: (value or b"").decode() for name, value in context_headers(api)} if api else {}
        self._send("call", id(function), args, trace, log_fields())
        self._is_idle, self._reported, self._context = False, reported, contextvars.copy_context()
        self._answer = asyncio.get_running_loop().create_future()
        return await self._outcome()

    async def end(self) -> None:
        """Let the child run its last hooks and end. If they take too long, kill it."""
        self._is_idle = False
        self._send("end")
        try:
            if not (await asyncio.wait([self.life], timeout=END_S))[0] and not self._killed.is_set():
                log.warning("Child process %d is killed: its around_process hooks took over %g s.", self.pid, END_S)
        finally:
            await self._kill()

    def _send(self, *message: Any) -> None:
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(encode(*message))

    async def _outcome(self) -> Any:
        """Return the next result of the child, or raise its exception."""
        try:
            either: list[asyncio.Future[Any]] = [self._answer, self.life]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            await self._kill()
            raise
        finally:
            self._reported = None
        if not self._answer.done():
            raise self.life.result()
        kind, value, is_last = self._answer.result()
        self._is_idle = not is_last
        if kind == "raised":
            raise rebuild(value)
        return value

    async def _kill(self) -> None:
        """Kill the child, and wait for its end. Further cancellations are raised only after that."""
        self._killed.set()
        loop = asyncio.get_running_loop()
        cancelled = None
        end_s = loop.time() + KILL_S
        while not self.life.done() and loop.time() < end_s:
            try:
                await asyncio.wait([self.life], timeout=end_s - loop.time())
            except asyncio.CancelledError as error:
                cancelled = error
        if not self.life.done():
            log.warning("Child process %d has not ended within %g s after SIGKILL.", self.pid, KILL_S)
        if cancelled is not None:
            raise cancelled

    async def _live(self) -> Exception:
        try:
            async with contextlib.AsyncExitStack() as stack:
                return await self._follow(stack)
        except OSError as error:
            return OSError(error.errno, f"No child process can be started: {error.strerror}. Fix: lower concurrency.")
        except TemplateError as error:
            if self.pid:
                await asyncio.to_thread(kill_with_programs, self.pid)
            return error
        finally:
            self._has_ended = True

    async def _follow(self, stack: contextlib.AsyncExitStack) -> Exception:
        """Start the process, and pass on its messages until it has ended."""
        async with self._template.forking:
            with contextlib.ExitStack() as passed:
                calls, self._writer, its_calls = await _connect(stack, passed)
                status, killer, its_status = await _connect(stack, passed)
                self._template.request(its_calls, its_status)
            if (pid := await _number(status)) < 0:
                raise OSError(-pid, os.strerror(-pid))
        self.pid = pid
        reading = asyncio.create_task(self._read(calls))
        killing = asyncio.create_task(self._pass_kill(killer))
        stack.push_async_callback(stop, reading, killing)
        code = await _number(status)
        self._has_ended = True
        await asyncio.wait([reading], timeout=LAST_MESSAGE_S)
        if self._is_logging and not (await asyncio.wait([reading], timeout=LAST_LOGS_S))[0] and self._is_logging:
            log.error("The last log lines of child process %d may be lost: a log handler is too slow.", pid)
        if self._is_idle:
            log.warning("Child process %d %s. It had no job.", pid, ending_of(code))
        return ProcessDiedError(f"The process of the job ({pid}) {ending_of(code)}.")

    async def _read(self, calls: asyncio.StreamReader) -> None:
        while (message := await receive(calls)) is not None:
            if message[0] == "log":  # a handler may block, and may look for the span of the call
                self._is_logging = True
                await asyncio.to_thread(self._context.run, write, self._template.log_handlers[message[1]], *message[2:])
                self._is_logging = False
            elif message[0] != "progress":
                self._answer.set_result(message)
            elif self._reported is not None:
                self._reported(message[1])
        self._has_ended = True

    async def _pass_kill(self, killer: asyncio.StreamWriter) -> None:
        await self._killed.wait()
        with contextlib.suppress(OSError, RuntimeError):  # the template has closed it
            killer.write_eof()


async def _connect(
    kept: contextlib.AsyncExitStack, passed: contextlib.ExitStack
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, socket.socket]:
    """A new connection: the streams of this process, and the socket of the other one."""
    own, other = socket.socketpair()
    passed.enter_context(other)
    reader, writer = await asyncio.open_unix_connection(sock=own)
    kept.callback(writer.transport.abort)
    return reader, writer, other


async def _number(status: asyncio.StreamReader) -> int:
    """The next line of the template."""
    try:
        return int(await status.readline())
    except (ValueError, OSError):
        raise TemplateError from None
