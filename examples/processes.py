"""Starts `redbroker` commands as processes, waits for their `ready` line, and stops them."""

import os
import re
import signal
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from queue import Empty, Queue

READY_S = 60.0
STOP_S = 15.0

Listener = Callable[[str], None]


class Process:
    """A running `redbroker dev` or `redbroker worker`. Clients connect to `address`."""

    def __init__(
        self,
        *words: str,
        cwd: Path | None = None,
        group: int | None = None,
        listener: Listener | None = None,
        environment: Mapping[str, str] | None = None,
        python: str = sys.executable,
    ) -> None:
        """Start it, and wait until it is ready. Raises RuntimeError with its last lines.

        `cwd`: working directory. `group`: group id, if run by root. `listener` is called with each line that it prints.
        `environment`: more variables. `python`: the interpreter.
        """
        self._listener = listener
        self.words = words
        self.last_lines: deque[str] = deque(maxlen=20)
        self.running = subprocess.Popen(
            [python, "-m", "redbroker", *words],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd=cwd,
            group=group,
            env=os.environ | environment if environment else None,
        )
        self._ready: Queue[str | None] = Queue()
        threading.Thread(target=self._listen, daemon=True).start()
        try:
            self.ready_line = self._wait()
        except BaseException:  # also the time limit of a test
            self.stop()
            raise
        self.address = self._named("kafka")

    @property
    def pid(self) -> int:
        return self.running.pid

    @property
    def http(self) -> str:
        """The address of its metrics, if it was started with `--http-port`."""
        return self._named("http")

    def _named(self, what: str) -> str:
        found = re.search(rf"  {what} (\S+)", self.ready_line)
        assert found, f"no {what} in {self.ready_line!r}"
        return found[1]

    def _listen(self) -> None:
        assert self.running.stdout
        for line in self.running.stdout:
            self.last_lines.append(line.rstrip())
            if self._listener is not None:
                self._listener(line)
            if line.startswith("ready  "):
                self._ready.put(line.rstrip())
        self._ready.put(None)

    def _wait(self) -> str:
        try:
            line = self._ready.get(timeout=READY_S)
        except Empty:
            line = None
        if line is None:
            self.kill()
            raise RuntimeError(f"redbroker {' '.join(self.words)} did not start:\n" + "\n".join(self.last_lines))
        return line

    def stop(self) -> int:
        """Send SIGTERM, and wait until it has drained. Returns the exit code."""
        if self.running.poll() is None:
            self.running.send_signal(signal.SIGTERM)
        try:
            return self.running.wait(STOP_S)
        except subprocess.TimeoutExpired:
            self.kill()
            raise

    def kill(self) -> None:
        """Send SIGKILL, so that it cannot clean up."""
        self.running.kill()
        self.running.wait(STOP_S)


def stop_all(processes: Sequence[Process]) -> None:
    """Stop the processes that are still running, newest first."""
    for process in reversed(processes):
        if process.running.poll() is None:
            process.stop()
