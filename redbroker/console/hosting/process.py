"""Starts the console in a process of its own when the first user comes, and again if it ends.

This process owns the listening socket, so connections wait while the console starts:

    listener ─► first connection ─► python -m redbroker.console ─► accepts it, and all later ones
"""

import asyncio
import contextlib
import logging
import signal
import socket
import time
from asyncio.subprocess import PIPE, Process
from typing import TYPE_CHECKING

import orjson

from redbroker.base.children import build_module_command
from redbroker.base.periodic import repeat_after

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


log = logging.getLogger(__name__)

RESTART_DELAY_S = 5.0
"""Minimum time between two starts."""
STOP_S = 3.0
REASON = b"The console cannot start. The output of redbroker dev, or the log of the worker, has the reason.\n"
UNAVAILABLE_RESPONSE = (
    b"HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\nContent-Type: text/plain\r\n\r\n" + REASON
)


class ConsoleProcess:
    """Runs the console as a child process, which is started when a connection arrives at the listening socket."""

    def __init__(self, listener: socket.socket, settings: Settings, *, may_change: bool, secret: str = "") -> None:
        self._listener = listener
        self._start_message = {"settings": settings.model_dump(), "may_change": may_change, "secret": secret}

    async def run(self) -> None:
        """Start the process whenever a connection waits and none runs. Stop it when cancelled."""
        await repeat_after("The start of the console", self._serve_waiting, self._wait_for_connection)

    async def _serve_waiting(self) -> None:
        """Run the process until it ends. If it fails, reject the connections that wait, and delay the next start."""
        began_s = time.monotonic()
        try:
            exit_code = await self._run_once()
        except OSError as error:  # the machine has no memory or process left, but the worker must continue
            log.error("The console cannot start: %s", error)
            exit_code = 1
        # SIGTERM is a normal end, too: systemd sends it to all child processes when it stops the worker.
        if exit_code in (0, -signal.SIGTERM):
            return
        log.error("The console has ended with code %d. It starts again for the next user.", exit_code)
        self._reject_waiting()
        await asyncio.sleep(began_s + RESTART_DELAY_S - time.monotonic())

    async def _run_once(self) -> int:
        """Run the process until it ends, and return its code."""
        process = await self._start()
        try:
            return await process.wait()
        finally:
            await stop(process)

    async def _wait_for_connection(self) -> None:
        """Wait until a connection can be accepted."""
        loop = asyncio.get_running_loop()
        has_connection = asyncio.Event()
        loop.add_reader(self._listener, has_connection.set)
        try:
            await has_connection.wait()
        finally:
            loop.remove_reader(self._listener)

    def _reject_waiting(self) -> None:
        """Accept all waiting connections, and respond to each with status 503.

        If they kept waiting, `run` would start a console that has just failed again and again.
        """
        self._listener.setblocking(False)
        with contextlib.suppress(BlockingIOError):  # `accept` raises it when no connection is left, which ends the loop
            while True:
                connection, _ = self._listener.accept()
                with connection, contextlib.suppress(OSError):
                    connection.setblocking(False)
                    connection.sendall(UNAVAILABLE_RESPONSE)
                    connection.recv(1 << 16)  # closing with unread data would discard the response

    async def _start(self) -> Process:
        """Start the process with the listening socket, and write its settings to its standard input."""
        descriptor = self._listener.fileno()
        process = await asyncio.create_subprocess_exec(
            *build_module_command("redbroker.console"),
            str(descriptor),
            stdin=PIPE,
            pass_fds=(descriptor,),
            start_new_session=True,  # Ctrl-C is for the worker, which then ends this process
        )
        assert process.stdin is not None
        process.stdin.write(orjson.dumps(self._start_message) + b"\n")
        return process


async def stop(process: Process) -> None:
    """End the process if it still runs: close its standard input, and kill it if it has not ended after `STOP_S`."""
    if process.returncode is not None:
        return
    assert process.stdin is not None
    process.stdin.close()
    try:
        async with asyncio.timeout(STOP_S):
            await process.wait()
    except TimeoutError:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
