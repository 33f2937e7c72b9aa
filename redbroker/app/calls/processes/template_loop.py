"""What the template does: it forks children, kills them, and reports their end. It runs no code of the user.

For each child, the app sends two sockets through `control`. The child gets the first one. On the second, its `status`:

    template ──► app    a line with the id of the child, or with minus the errno of the fork
    app ──► template    the end of the stream: kill the child
    template ──► app    a line with the exit code, when the child and its programs have ended

If the app ends or dies, the template kills all children. If the template dies, Linux kills them.
"""

from __future__ import annotations

import contextlib
import os
import selectors
import signal
import socket
import sys
from collections.abc import Callable
from typing import NamedTuple

from redbroker.app.calls.processes.forking import fork
from redbroker.app.calls.processes.inherited import leave_app
from redbroker.app.calls.processes.programs import kill_with_programs

LOOK_S = 0.25
"""How often the template checks that the app lives. Another fork of the app can keep `control` open."""
PR_SET_CHILD_SUBREAPER = 36


class Forked(NamedTuple):
    """What the template keeps of a child. `pipe`: when this descriptor closes, Linux kills the child."""

    status: socket.socket
    pipe: int


class TemplateLoop:
    """Create it in the template. `serve` runs in each child, with its socket. `app`: the id of that process."""

    def __init__(self, control: socket.socket, app: int, serve: Callable[[socket.socket], None]) -> None:
        leave_app(control)
        _adopt_orphans()
        self._control = control
        self._app = app
        self._serve = serve
        self._children: dict[int, Forked] = {}
        self._signals, self._wakeup = socket.socketpair()
        self._wakeup.setblocking(False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self._wakeup.fileno(), warn_on_full_buffer=False)
        self._selector = selectors.PollSelector()  # children would share the descriptor of epoll
        self._selector.register(control, selectors.EVENT_READ)
        self._selector.register(self._signals, selectors.EVENT_READ)

    def run(self) -> None:
        """Work until the app ends."""
        try:
            while os.getppid() == self._app:
                for key, _ in self._selector.select(LOOK_S):
                    if key.fileobj is self._signals:
                        self._signals.recv(4096)
                    elif key.fileobj is not self._control:
                        self._selector.unregister(key.fileobj)
                        _kill(key.data)
                    elif not self._fork():
                        return
                self._reap()
        finally:
            for pid in self._children:
                _kill(pid)
            self._reap()

    def _fork(self) -> bool:
        """Fork a child for the next request. Returns False if the app has ended."""
        request, descriptors, _, _ = socket.recv_fds(self._control, 1, 2)
        if not request:
            return False
        calls, status = (socket.socket(fileno=each) for each in descriptors)
        with calls, contextlib.ExitStack() as unused, contextlib.ExitStack() as on_error:
            on_error.enter_context(status)
            try:
                watched, pipe = os.pipe()
                unused.callback(os.close, watched)
                on_error.callback(os.close, pipe)
                forked = Forked(status, pipe)
                pid = fork(lambda: self._child(calls, forked, watched))
            except OSError as error:
                _report(status, -(error.errno or 1))
                return True
            on_error.pop_all()
        self._children[pid] = forked
        self._selector.register(status, selectors.EVENT_READ, pid)
        _report(status, pid)
        return True

    def _child(self, calls: socket.socket, own: Forked, watched: int) -> None:
        _die_when_closed(watched)
        for each in (own, *self._children.values()):
            each.status.close()
            os.close(each.pipe)
        for inherited in (self._control, self._signals, self._wakeup):
            inherited.close()
        calls.set_inheritable(False)
        calls.setblocking(True)
        self._serve(calls)

    def _reap(self) -> None:
        """Report the children that have ended. Other processes that end here are programs of children."""
        ended = {}
        with contextlib.suppress(ChildProcessError):
            while (found := os.waitpid(-1, os.WNOHANG))[0]:
                if found[0] in self._children:
                    ended[found[0]] = os.waitstatus_to_exitcode(found[1])
                    kill_with_programs(found[0])
        for pid, code in ended.items():
            status, pipe = self._children.pop(pid)
            with contextlib.suppress(KeyError):
                self._selector.unregister(status)
            _report(status, code)
            status.close()
            os.close(pipe)


def _kill(child: int) -> None:
    kill_with_programs(child)
    os.kill(child, signal.SIGKILL)  # it may be too new to have its session


def _report(status: socket.socket, number: int) -> None:
    with contextlib.suppress(OSError):  # the app has died
        status.sendall(b"%d\n" % number)


def _adopt_orphans() -> None:
    """Become the parent of programs whose child has ended. In a container, they would otherwise stay zombies."""
    if sys.platform == "linux":
        with contextlib.suppress(ImportError, OSError, AttributeError):
            import ctypes

            ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def _die_when_closed(pipe: int) -> None:
    """Let Linux send SIGKILL to this process group when the other end of a pipe closes. That needs no Python code."""
    if sys.platform == "linux":
        import fcntl

        with contextlib.suppress(OSError):  # some sandboxes do not have it
            fcntl.fcntl(pipe, fcntl.F_SETOWN, -os.getpid())
            fcntl.fcntl(pipe, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(pipe, fcntl.F_SETFL, os.O_ASYNC)
