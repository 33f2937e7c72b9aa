"""The template as the app sees it: a copy of the app from before its start, which forks the children."""

import asyncio
import contextlib
import functools
import os
import signal
import socket
from collections.abc import Callable, Iterable
from typing import Any

from redbroker.base.background import await_shielded, cancel_and_wait, start_own_task
from redbroker.base.unix import IS_UNIX, describe_need_of_unix
from redbroker.features.jobs.app.processes.child_loop import Around, serve
from redbroker.features.jobs.app.processes.forking import describe_exit, fork
from redbroker.features.jobs.app.processes.logs import find_app_handlers
from redbroker.features.jobs.app.processes.metrics import find_metrics
from redbroker.features.jobs.app.processes.random_seeds import find_generators
from redbroker.features.jobs.app.processes.template_loop import TemplateLoop

END_S = 5.0
POLL_S = 0.002


class TemplateError(RuntimeError):
    """The template process, which forks the children, has died. The app must stop; no job is to blame."""

    def __init__(self, ending: str = "has ended") -> None:
        super().__init__(
            f"The template process, which starts the processes for own_process=True, {ending}. Fix: restart the app."
        )


class Template:
    """The app's handle for the template process: a copy of the app, from which the child processes are forked.

    Creating this object forks the template. So create it before the app connects and starts threads.

    functions   what children can call. The first argument of each is a function that reports progress
    around      returns a context manager within which each child runs
    """

    def __init__(self, functions: Iterable[Callable[..., Any]], around: Around = contextlib.nullcontext) -> None:
        if not IS_UNIX:
            raise RuntimeError(describe_need_of_unix("own_process=True", otherwise="remove it to use threads"))
        self._functions = {id(function): function for function in functions}  # a fork keeps the ids
        self.log_handlers = find_app_handlers()
        self.metrics = find_metrics()
        in_child = functools.partial(serve, self._functions, around, self.log_handlers, self.metrics, find_generators())
        app_pid = os.getpid()
        self._control, template_control = socket.socketpair()
        with template_control, contextlib.ExitStack() as on_error:
            on_error.enter_context(self._control)
            self.pid = fork(lambda: TemplateLoop(template_control, app_pid, in_child).run())
            on_error.pop_all()
        self._control.setblocking(False)
        self.fork_lock = asyncio.Lock()
        """Hold this lock from `request_child` until the response, so that requests never fill the control socket."""
        self._exit_task = start_own_task(self._wait_for_exit())

    def request_child(self, calls: socket.socket, status: socket.socket) -> None:
        """Ask the template to fork a child. Raises TemplateError if it has ended.

        The child gets the socket `calls`. Through `status`, the template reports its process id and its exit code.
        """
        try:
            # Descriptors can only be sent together with some data. The template ignores which byte it is.
            socket.send_fds(self._control, [b"+"], [calls.fileno(), status.fileno()])
        except ConnectionError:
            raise TemplateError from None

    async def watch(self) -> None:
        """Wait until the template has ended, and then raise TemplateError."""
        raise TemplateError(await await_shielded(self._exit_task))

    async def close(self) -> None:
        """End the template. It kills the children that are left."""
        try:
            with contextlib.suppress(OSError):
                self._control.shutdown(socket.SHUT_WR)
            done, _ = await asyncio.wait([self._exit_task], timeout=END_S)
            if not done:
                os.kill(self.pid, signal.SIGKILL)
                await asyncio.wait([self._exit_task], timeout=END_S)
        finally:
            await cancel_and_wait(self._exit_task)
            self._control.close()

    async def _wait_for_exit(self) -> str:
        """Wait until the template has ended, and return a phrase that says how."""
        with contextlib.suppress(OSError):
            await asyncio.get_running_loop().sock_recv(self._control, 1)  # it never writes, so this waits for EOF
        with contextlib.suppress(ChildProcessError):  # other code of this process has waited for it
            while True:
                ended_pid, wait_status = os.waitpid(self.pid, os.WNOHANG)  # noqa: ASYNC222
                if ended_pid:
                    return describe_exit(os.waitstatus_to_exitcode(wait_status))
                await asyncio.sleep(POLL_S)
        return "has ended"
