"""The process that a worker starts for the console (redbroker/console/hosting/process.py).

Its argument is the number of the listening socket. Standard input has one line of JSON, {settings, may_change, secret}.
The process must never harm the worker:

- It ends when standard input does, so it never outlives the worker.
- It has a low priority, and limited memory. If a page needs more, this page fails. If the whole container has too
  little, the kernel ends this process first.
- If one page keeps it busy for too long, it writes a traceback to the log and ends. The next user starts it again.
"""

import asyncio
import contextlib
import faulthandler
import os
import resource
import socket
import sys
import threading
from functools import partial
from pathlib import Path

import anyio
import orjson

from redbroker.base.logs import configure_logging
from redbroker.base.periodic import repeat
from redbroker.console.hosting.serving import serve
from redbroker.settings.config import Settings

IDLE_S = 3_600
NICENESS = 10
MEMORY_BYTES_MAX = 512 << 20
HANG_S = 20


async def main() -> None:
    """Serve until the worker ends, or until no request has come for an hour.

    The worker passes the file descriptor of the listening socket as the first argument, and the settings as one line of
    JSON on standard input.
    """
    start_message = orjson.loads(sys.stdin.buffer.readline() or b"null")
    if start_message is None:  # the worker has ended already
        return
    settings = Settings(**start_message["settings"])
    configure_logging(settings.log_format, settings.log_level)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(_cancel_after_input, tasks.cancel_scope)
        tasks.start_soon(_end_if_busy)
        listener = socket.socket(fileno=int(sys.argv[1]))
        await serve(
            listener,
            settings,
            may_change=start_message["may_change"],
            secret=start_message["secret"],
            idle_s=IDLE_S,
            of_worker=True,
        )
        tasks.cancel_scope.cancel()


async def _cancel_after_input(scope: anyio.CancelScope) -> None:
    """Cancel the scope when standard input ends, which means that the worker has ended or stops the console."""
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin.buffer)
    await reader.read()
    scope.cancel()


async def _end_if_busy() -> None:
    """End the process with a traceback if the event loop is blocked for `HANG_S`.

    The timer of `faulthandler` runs in a thread of its own. This task keeps restarting it, so it expires only if the
    event loop no longer runs this task.
    """
    restart_timer = partial(faulthandler.dump_traceback_later, HANG_S, exit=True)
    await repeat("The check of the event loop", restart_timer, HANG_S / 4, first_s=0)


def yield_to_worker() -> None:
    """Lower the CPU priority of this process, limit its memory, and make it the first that the kernel kills."""
    os.nice(NICENESS)
    threading.stack_size(1 << 20)  # the memory limit below also counts the unused part of each thread's stack
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    with contextlib.suppress(OSError):  # only Linux has this file; 1000 is the highest score
        Path("/proc/self/oom_score_adj").write_text("1000")


if __name__ == "__main__":
    yield_to_worker()
    try:
        import uvloop
    except ImportError:
        asyncio.run(main())
    else:
        uvloop.run(main())
