"""The template as the app sees it: a copy of the app from before its start, which forks the children."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
import socket
from collections.abc import Callable, Iterable
from typing import Any

from redbroker.app.calls.processes.child_loop import Around, serve
from redbroker.app.calls.processes.forking import ending_of, fork
from redbroker.app.calls.processes.logs import handlers_of_app
from redbroker.app.calls.processes.template_loop import TemplateLoop
from redbroker.base.background import shielded, stop

END_S = 5.0
PAUSE_S = 0.002


class TemplateError(RuntimeError):
    """The template has died, so the app must stop. No job is the reason."""

    def __init__(self, ending: str = "has ended") -> None:
        super().__init__(
            f"The template process, which starts the processes for own_process=True, {ending}. Fix: restart the app."
        )


class Template:
    """Forks the template at once. Create it before the app connects and starts threads.

    functions   what children can call. The first argument of each is a function that reports progress
    around      a context in which each child runs
    """

    def __init__(self, functions: Iterable[Callable[..., Any]], around: Around = contextlib.nullcontext) -> None:
        if not hasattr(os, "fork"):
            raise RuntimeError(
                "own_process=True needs fork(), which this system does not have. Fix: run the workers on Linux, for"
                " example in WSL or a container, or remove own_process=True to use threads."
            )
        self._functions = {id(each): each for each in functions}  # a fork keeps the ids
        self.log_handlers = handlers_of_app()
        in_child = functools.partial(serve, self._functions, around, self.log_handlers)
        app = os.getpid()
        self._control, control = socket.socketpair()
        with control, contextlib.ExitStack() as on_error:
            on_error.enter_context(self._control)
            self.pid = fork(lambda: TemplateLoop(control, app, in_child).run())
            on_error.pop_all()
        self._control.setblocking(False)
        self.forking = asyncio.Lock()
        """Locked from a request until its answer, so that `_control` always has room."""
        self._ending = asyncio.create_task(self._until_ended())

    def request(self, calls: socket.socket, status: socket.socket) -> None:
        """Ask for a child; `template_loop` describes the sockets. Raises TemplateError."""
        try:
            socket.send_fds(self._control, [b"+"], [calls.fileno(), status.fileno()])
        except ConnectionError:
            raise TemplateError from None

    async def watch(self) -> None:
        """Raise TemplateError when the template has ended."""
        raise TemplateError(await shielded(self._ending))

    async def close(self) -> None:
        """End the template. It kills the children that are left."""
        try:
            with contextlib.suppress(OSError):
                self._control.shutdown(socket.SHUT_WR)
            if not (await asyncio.wait([self._ending], timeout=END_S))[0]:
                os.kill(self.pid, signal.SIGKILL)
                await asyncio.wait([self._ending], timeout=END_S)
        finally:
            await stop(self._ending)
            self._control.close()

    async def _until_ended(self) -> str:
        """Wait until the process has ended, and return how."""
        with contextlib.suppress(OSError):
            await asyncio.get_running_loop().sock_recv(self._control, 1)  # the template never writes
        with contextlib.suppress(ChildProcessError):  # other code of this process has waited for it
            while not (found := os.waitpid(self.pid, os.WNOHANG))[0]:  # noqa: ASYNC110, ASYNC222
                await asyncio.sleep(PAUSE_S)
            return ending_of(os.waitstatus_to_exitcode(found[1]))
        return "has ended"
