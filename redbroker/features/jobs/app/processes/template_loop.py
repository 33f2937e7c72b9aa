"""What the template does: it forks children, kills them, and reports their end. It runs no code of the user.

For each child, the app sends two sockets through `control`. The child gets the first one. On the second, its `status`:

    template ──► app    a line with the id of the child, or with minus the errno of the fork
    app ──► template    the end of the stream: kill the child
    template ──► app    a line with the exit code, when the child and its programs have ended

If the app ends or dies, the template kills all children. If the template dies, Linux kills them.
"""

import contextlib
import os
import selectors
import signal
import socket
import sys
from collections.abc import Callable
from typing import NamedTuple

from redbroker.features.jobs.app.processes.forking import fork
from redbroker.features.jobs.app.processes.inherited import leave_app
from redbroker.features.jobs.app.processes.programs import kill_with_programs

CHECK_INTERVAL_S = 0.25
"""How often the template checks that the app lives. Another fork of the app can keep `control` open."""
PR_SET_CHILD_SUBREAPER = 36
ANY_CHILD = -1


class Forked(NamedTuple):
    """What the template keeps of a child.

    `status` is the socket on which it reports to the app about this child. `pipe` is the write end of a pipe: when it
    closes, as it does if the template dies, Linux kills the child.
    """

    status: socket.socket
    pipe: int


class TemplateLoop:
    """The main loop of the template process. Creating it detaches the process from the app.

    `serve` is the main function of each child, and gets the child's socket.
    """

    def __init__(self, control: socket.socket, app_pid: int, serve: Callable[[socket.socket], None]) -> None:
        leave_app(control)
        _adopt_orphans()
        self._control = control
        self._app_pid = app_pid
        self._serve = serve
        self._children: dict[int, Forked] = {}
        self._signal_reader, self._signal_writer = socket.socketpair()
        self._signal_writer.setblocking(False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self._signal_writer.fileno(), warn_on_full_buffer=False)
        self._selector = selectors.PollSelector()  # children would share the descriptor of epoll
        self._selector.register(control, selectors.EVENT_READ)
        self._selector.register(self._signal_reader, selectors.EVENT_READ)

    def run(self) -> None:
        """Fork and kill children as the app requests, and report their ends. When the app ends, kill all of them."""
        try:
            while os.getppid() == self._app_pid:
                for key, _ in self._selector.select(CHECK_INTERVAL_S):
                    if key.fileobj is self._signal_reader:
                        self._signal_reader.recv(4096)  # SIGCHLD only wakes this loop
                    elif key.fileobj is self._control:
                        is_app_alive = self._fork()
                        if not is_app_alive:
                            return
                    else:  # the app has closed the status socket of a child, which asks to kill that child
                        self._selector.unregister(key.fileobj)
                        _kill(child_pid=key.data)
                self._reap()
        finally:
            for pid in self._children:
                _kill(pid)
            self._reap()

    def _fork(self) -> bool:
        """Fork a child for the next request, and report its id or the error. Return False if the app has ended."""
        request, descriptors, _, _ = socket.recv_fds(self._control, bufsize=1, maxfds=2)
        if not request:
            return False
        calls, status = (socket.socket(fileno=descriptor) for descriptor in descriptors)
        with calls, contextlib.ExitStack() as after_fork, contextlib.ExitStack() as on_error:
            on_error.enter_context(status)
            try:
                # The child watches the read end, and is killed when the template's write end closes.
                watched_pipe, pipe = os.pipe()
                after_fork.callback(os.close, watched_pipe)
                on_error.callback(os.close, pipe)
                forked = Forked(status, pipe)
                pid = fork(lambda: self._run_child(calls, forked, watched_pipe))
            except OSError as error:
                _report(status, -(error.errno or 1))  # a negative number instead of the id means that it has failed
                return True
            on_error.pop_all()
        self._children[pid] = forked
        self._selector.register(status, selectors.EVENT_READ, pid)
        _report(status, pid)
        return True

    def _run_child(self, calls: socket.socket, this_child: Forked, watched_pipe: int) -> None:
        """Run in a new child: close the descriptors of the template and of other children, and then serve calls."""
        _die_when_closed(watched_pipe)
        for child in (this_child, *self._children.values()):
            child.status.close()
            os.close(child.pipe)
        for inherited in (self._control, self._signal_reader, self._signal_writer):
            inherited.close()
        calls.set_inheritable(False)
        calls.setblocking(True)
        self._serve(calls)

    def _reap(self) -> None:
        """Kill the programs of each child that has ended, report its exit code to the app, and forget it.

        Other processes that end here are programs of children, which the template has adopted.
        """
        exit_codes = {}
        with contextlib.suppress(ChildProcessError):
            while True:
                pid, wait_status = os.waitpid(ANY_CHILD, os.WNOHANG)
                if not pid:
                    break
                if pid in self._children:
                    exit_codes[pid] = os.waitstatus_to_exitcode(wait_status)
                    kill_with_programs(pid)
        for pid, code in exit_codes.items():
            status, pipe = self._children.pop(pid)
            with contextlib.suppress(KeyError):
                self._selector.unregister(status)
            _report(status, code)
            status.close()
            os.close(pipe)


def _kill(child_pid: int) -> None:
    """Kill a child and the programs that it has started."""
    kill_with_programs(child_pid)
    os.kill(child_pid, signal.SIGKILL)  # a new child may not have its own session yet, and was missed above


def _report(status: socket.socket, number: int) -> None:
    """Send the app a line with a process id, a negative errno or an exit code."""
    with contextlib.suppress(OSError):  # the app has died
        status.sendall(b"%d\n" % number)


def _adopt_orphans() -> None:
    """Make Linux give this process the programs that a child leaves behind when it ends, so that it can reap them.

    In a container without an init process, they would otherwise stay zombies.
    """
    if sys.platform == "linux":
        with contextlib.suppress(ImportError, OSError, AttributeError):
            import ctypes

            ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def _die_when_closed(pipe: int) -> None:
    """Make Linux send SIGKILL to this process group when the other end of `pipe` closes.

    The kernel does this by itself, so it also works while the process runs no Python code.
    """
    if sys.platform == "linux":
        import fcntl

        with contextlib.suppress(OSError):  # some sandboxes do not have it
            fcntl.fcntl(pipe, fcntl.F_SETOWN, -os.getpid())  # a negative id addresses the process group
            fcntl.fcntl(pipe, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(pipe, fcntl.F_SETFL, os.O_ASYNC)
