"""The processes of `redbroker run --processes N` and `--reload`.

The parent never imports the app: each child is a new `redbroker run`, with the present code and its own connections.
A child stops when its pipe from the parent closes. So a stop, a reload and the death of the parent are the same to it.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from redbroker.base.children import Deaths, end_of, python_module
from redbroker.base.errors import UsageError, install_fix
from redbroker.base.stop_signals import NEW_PROCESS, SAME_S, signalled

log = logging.getLogger("redbroker.run")

LINK = "_REDBROKER_RUN"
"""The variable with the number of a child, and its end of the pipe."""
CHECK_MS = 100
STOP_MARGIN_S = 20.0
STOPPED = (0, -signal.SIGTERM, -signal.SIGINT, 128 + signal.SIGINT)
"""Exit codes after a stop, also during the imports."""


class Parent:
    """In a child: stops this process when the pipe closes. `number` begins with 1, and is 0 without a parent."""

    def __init__(self) -> None:
        self.number, self._pipe = map(int, os.environ.pop(LINK, "0 0").split())
        self.drain_s = 0.0
        if self.number:
            threading.Thread(target=self._watch, name="redbroker-parent", daemon=True).start()

    def _watch(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, NEW_PROCESS)  # they must wake the main thread
        os.read(self._pipe, 1)
        if not signalled.wait(CHECK_MS / 1000):  # Ctrl-C also reaches the children
            os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(limit_s := 2 * self.drain_s + STOP_MARGIN_S)  # for handlers, and for what they have sent
        log.error("Has not stopped within %.0f s, and ends now. Fix: look for code that blocks.", limit_s)
        os._exit(1)


class Child:
    """One of the processes, also while it waits for its next start."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.deaths = Deaths()
        self.process: subprocess.Popen[bytes] | None = None
        self.pipe: int | None = None  # while it shall run
        self.start_s = 0.0

    def start(self, words: list[str]) -> None:
        theirs, self.pipe = os.pipe()
        variables = os.environ | {LINK: f"{self.number} {theirs}"}
        self.process = subprocess.Popen([*python_module("redbroker"), *words], env=variables, pass_fds=[theirs])
        os.close(theirs)
        self.start_s = time.monotonic()

    def stop(self) -> None:
        pipe = self.pipe
        self.pipe = None
        if pipe is not None:
            os.close(pipe)


class Processes:
    """Runs `redbroker` with these `words`, `count` times."""

    def __init__(self, words: list[str], count: int, *, reload: bool) -> None:
        self._words = words
        self._reload = reload
        self._children = [Child(number + 1) for number in range(count)]
        self._signal_s = 0.0
        self._exit_code = 0

    def run(self) -> int:
        """Run until a signal, or without `reload` until a child fails. Return the exit code."""
        for number in NEW_PROCESS:
            signal.signal(number, self._on_signal)
        for changed in _changes() if self._reload else _pauses():
            if changed and not self._stops:
                log.info("%s has changed. The app starts again.", changed)
            for child in self._children:
                if changed or self._stops:
                    child.stop()
                    child.start_s = 0.0
                if child.process and (code := child.process.poll()) is not None:
                    self._on_end(child, code)
                if not (child.process or self._stops) and time.monotonic() >= child.start_s:
                    child.start(self._words)
            if self._stops and not any(each.process for each in self._children):
                break
        return self._exit_code

    @property
    def _stops(self) -> bool:
        return bool(self._signal_s or self._exit_code)

    def _on_signal(self, number: int, _: object) -> None:
        now_s = time.monotonic()  # only once: on a busy machine, this call can take longer than SAME_S
        self._signal_s = self._signal_s or now_s
        for child in self._children:
            child.stop()
            if child.process and now_s > self._signal_s + SAME_S:
                self._exit_code = 128 + number
                child.process.kill()

    def _on_end(self, child: Child, code: int) -> None:
        was_stopped = child.pipe is None
        child.process = None
        child.stop()
        ended = f"Process {child.number} has ended ({end_of(code)})."
        if was_stopped:
            if self._stops and code not in STOPPED:
                self._exit_code = self._exit_code or max(code, 1)
        elif code <= 0:
            delay_s = child.deaths.delay_s(child.start_s)
            child.start_s = time.monotonic() + delay_s
            log.error("%s It starts again in %.0f s.", ended, delay_s)
        elif self._reload:
            child.start_s = float("inf")
            log.error("%s It starts again when a file changes.", ended)
        else:
            self._exit_code = code
            log.error("%s All others stop.", ended)


def _pauses() -> Iterator[str]:
    while True:
        yield ""
        time.sleep(CHECK_MS / 1000)


def _changes() -> Iterator[str]:
    """After each pause, a Python file that has changed, or an empty text."""
    try:
        from watchfiles import PythonFilter, watch
    except ImportError:
        raise UsageError(f"--reload needs watchfiles; fix: {install_fix('reload')}") from None
    logging.getLogger("watchfiles").setLevel(logging.WARNING)
    is_code = PythonFilter()  # as `watch_filter`, it would yield nothing while a log file keeps changing
    known: dict[str, int] = {}  # an app can write the same code at each start, as with protoc
    for changes in watch(
        ".",
        watch_filter=None,
        debounce=3 * CHECK_MS,
        rust_timeout=CHECK_MS,
        yield_on_timeout=True,
        ignore_permission_denied=True,
    ):
        found = {name: _hash_of(name) for kind, path in changes if is_code(kind, name := os.path.relpath(path))}
        yield min((name for name in found if found[name] != known.get(name)), default="")
        known |= found


def _hash_of(path: str) -> int:
    try:
        return hash(Path(path).read_bytes())
    except OSError:
        return -1
