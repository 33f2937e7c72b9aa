"""The processes of `redbroker run --processes N` and `--reload`.

The parent never imports the app: each child is a new `redbroker run`, with the present code and its own connections.
A child stops when its link, a socket to the parent, closes. So a stop, a reload and the death of the parent are the
same to it. A child that does not watch its link yet, because it still imports the app, is stopped with SIGTERM.

`redbroker worker --workers N` has another supervisor, `redbroker/cli/worker_processes.py`. That one forks, waits until
all workers are ready, and then restarts a worker whatever has ended it. This one must load changed code, so it cannot
fork. It restarts only a child that was stopped or killed from outside: an app that fails stops all others, or with
`--reload` waits for a changed file. They share the backoff before a restart (`redbroker/base/children.py`).
"""

import contextlib
import logging
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from redbroker.base.children import RestartBackoff, build_module_command, describe_exit
from redbroker.base.errors import UsageError, format_install_advice
from redbroker.base.stop_signals import DEFAULT_STOP_HANDLERS, DUPLICATE_SIGNAL_S, stop_signalled

log = logging.getLogger(__name__)

PARENT_VARIABLE = "_REDBROKER_RUN"
"""The variable with the number of a child, its end of the link, and 1 if it replaces a child that was killed."""
CHECK_MS = 100
STOP_MARGIN_S = 20.0
STOP_EXIT_CODES = (0, -signal.SIGTERM, -signal.SIGINT, 128 + signal.SIGINT)
"""Exit codes after a stop, also during the imports."""


class Parent:
    """The link from a child of `--processes` or `--reload` to its parent: stops the child when the link closes.

    `number` is the number of this child, counted from 1. It is 0 if this process has no such parent. `drain_s` is the
    longest time that the app's handlers and jobs get to finish at a stop.
    """

    def __init__(self) -> None:
        number, link, is_replacement = os.environ.pop(PARENT_VARIABLE, "0 0 0").split()
        self.number = int(number)
        self._link = int(link)
        self.is_replacement = is_replacement == "1"
        """Whether it replaces a child that was killed."""
        self.drain_s = 0.0

    def start_watching(self) -> None:
        """Start the thread that watches the link. Call it after the app has forked for `own_process=True`.

        A fork is only safe without threads. On macOS, system libraries can otherwise crash in the new process.
        """
        if self.number:
            threading.Thread(target=self._watch, name="redbroker-parent", daemon=True).start()

    def _watch(self) -> None:
        """Wait until the socket to the parent closes, then send this process SIGTERM. If it stops too late, end it."""
        # Block the stop signals in this thread, so that they go to the main thread and wake it.
        signal.pthread_sigmask(signal.SIG_BLOCK, DEFAULT_STOP_HANDLERS)
        with contextlib.suppress(ConnectionError):  # the link has closed, too
            os.write(self._link, b".")  # from now on, the parent need not send a signal
            os.read(self._link, 1)  # the parent never writes, so this returns when the link closes
        # Ctrl-C reaches the children directly. Then send no SIGTERM: a second signal would end the process at once.
        if not stop_signalled.wait(CHECK_MS / 1000):
            os.kill(os.getpid(), signal.SIGTERM)
        limit_s = 2 * self.drain_s + STOP_MARGIN_S  # `drain_s` for handlers, and again for their unsent records
        time.sleep(limit_s)
        log.error("Has not stopped within %.0f s, and ends now. Fix: look for code that blocks.", limit_s)
        os._exit(1)


class Child:
    """One of the processes, also while it waits for its next start."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.deaths = RestartBackoff()
        self.process: subprocess.Popen[bytes] | None = None
        self.link: socket.socket | None = None  # the parent's end; None unless the child should keep running
        self.was_killed = False  # its last process, from outside
        self.start_s = 0.0  # when it has started; without a process, the earliest time for its next start

    def start(self, command_line: list[str]) -> None:
        """Start `redbroker` with these arguments in a new process, which inherits one end of a new link."""
        child_end, self.link = socket.socketpair()
        with child_end:
            variables = os.environ | {PARENT_VARIABLE: f"{self.number} {child_end.fileno()} {self.was_killed:d}"}
            self.process = subprocess.Popen(
                [*build_module_command("redbroker"), *command_line], env=variables, pass_fds=[child_end.fileno()]
            )
        self.start_s = time.monotonic()

    def stop(self) -> None:
        """Ask the process to stop, without waiting: close the link, and send SIGTERM if it does not watch that yet.

        The link is the socket to the child. A child writes one byte there when it begins to watch it.
        """
        link = self.link
        self.link = None
        if link is None:
            return
        with link:
            try:
                link.recv(1, socket.MSG_DONTWAIT)
            except BlockingIOError:  # that byte has not come
                if self.process is not None:
                    self.process.terminate()


class Processes:
    """Keeps `count` processes of `redbroker` with this command line running. With `reload`, changes restart them."""

    def __init__(self, command_line: list[str], count: int, *, reload: bool) -> None:
        self._command_line = command_line
        self._reload = reload
        self._children = [Child(index + 1) for index in range(count)]
        self._first_signal_s = 0.0
        self._exit_code = 0

    def run(self) -> int:
        """Run until a signal, or without `reload` until a child fails. Return the exit code."""
        for signal_number in DEFAULT_STOP_HANDLERS:
            signal.signal(signal_number, self._on_signal)
        ticks = _watch_files() if self._reload else _tick()
        # Each tick is the name of a changed file, or "" if none has changed.
        for changed_file in ticks:
            if changed_file and not self._is_stopping:
                log.info("%s has changed. The app starts again.", changed_file)
            for child in self._children:
                if changed_file or self._is_stopping:
                    child.stop()
                    child.start_s = 0.0  # its next start needs no delay
                exit_code = child.process.poll() if child.process else None
                if exit_code is not None:
                    self._on_child_ended(child, exit_code)
                needs_start = child.process is None and not self._is_stopping
                if needs_start and time.monotonic() >= child.start_s:
                    child.start(self._command_line)
            if self._is_stopping and not any(child.process for child in self._children):
                break
        return self._exit_code

    @property
    def _is_stopping(self) -> bool:
        """Whether all children must stop for good: after a signal, or because one has failed."""
        return bool(self._first_signal_s or self._exit_code)

    def _on_signal(self, signal_number: int, _: object) -> None:
        """Ask all children to stop. Kill them if this signal comes over `DUPLICATE_SIGNAL_S` after the first one."""
        # Read the clock only once: on a busy machine, this method can take longer than `DUPLICATE_SIGNAL_S`.
        now_s = time.monotonic()
        self._first_signal_s = self._first_signal_s or now_s
        for child in self._children:
            child.stop()
            if child.process and now_s > self._first_signal_s + DUPLICATE_SIGNAL_S:
                self._exit_code = 128 + signal_number
                child.process.kill()

    def _on_child_ended(self, child: Child, exit_code: int) -> None:
        """Decide what follows the end of a child: its restart, a wait for a changed file, or the stop of all."""
        was_stopped = child.link is None  # this process has asked it to stop
        child.was_killed = not was_stopped and exit_code <= 0  # also if a signal has let it stop with code 0
        child.process = None
        child.stop()  # only closes the socket to it
        message = f"Process {child.number} has ended ({describe_exit(exit_code)})."
        if was_stopped:
            if self._is_stopping and exit_code not in STOP_EXIT_CODES:
                self._exit_code = self._exit_code or max(exit_code, 1)
        elif child.was_killed:  # the app has not failed
            delay_s = child.deaths.next_delay_s(child.start_s)
            child.start_s = time.monotonic() + delay_s
            log.error("%s It starts again in %.0f s.", message, delay_s)
        elif self._reload:
            child.start_s = float("inf")  # `run` resets this when a file changes
            log.error("%s It starts again when a file changes.", message)
        else:
            self._exit_code = exit_code
            log.error("%s All others stop.", message)


def _tick() -> Iterator[str]:
    """Yield an empty string every `CHECK_MS`. Without `--reload`, `Processes.run` takes it as "no file has changed"."""
    while True:
        yield ""
        time.sleep(CHECK_MS / 1000)


def _watch_files() -> Iterator[str]:
    """Yield about every `CHECK_MS` a Python file of this folder whose content has changed, or an empty string.

    Raises UsageError if watchfiles is not installed.
    """
    try:
        from watchfiles import PythonFilter, watch
    except ImportError:
        raise UsageError(f"--reload needs watchfiles; fix: {format_install_advice('reload')}") from None
    logging.getLogger("watchfiles").setLevel(logging.WARNING)
    # Filter here, not with `watch_filter`: with that, `watch` yields nothing while a log file keeps changing.
    is_code = PythonFilter()
    # Compare contents, because an app may write the same code at each start, as with protoc, and would restart forever.
    last_hashes: dict[str, int] = {}
    for changes in watch(
        ".",
        watch_filter=None,
        debounce=3 * CHECK_MS,
        rust_timeout=CHECK_MS,
        yield_on_timeout=True,
        ignore_permission_denied=True,
    ):
        hashes = {}
        for change_type, path in changes:
            name = os.path.relpath(path)
            if is_code(change_type, name):
                hashes[name] = _hash_file(name)
        changed_files = [name for name in hashes if hashes[name] != last_hashes.get(name)]
        yield min(changed_files, default="")
        last_hashes |= hashes


def _hash_file(path: str) -> int:
    """Return the hash of a file's content, or -1 if it cannot be read, as after its deletion."""
    try:
        return hash(Path(path).read_bytes())
    except OSError:
        return -1
