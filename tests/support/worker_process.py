"""Workers in their own processes: `WorkerProcess` for one, `running_workers` for several."""

import os
import re
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from examples.processes import Process, stop_all

ROOT = Path(__file__).parents[2]
START_S = 60.0
READY = re.compile(r"^ready\s+kafka (\S+):(\d+)", re.MULTILINE)


class WorkerProcess:
    """A process of `redbroker worker`. Unless `settings` has listeners, it takes a free port. `with` stops it.

    It runs the package in the folder `root`, which can be that of an earlier version.
    """

    def __init__(self, storage_url: str, root: Path = ROOT, /, **settings: str) -> None:
        settings = {"num_partitions": "4", **settings}
        port = () if "listeners" in settings else ("--port", "0")
        self.ready_line = ""
        self._log = tempfile.TemporaryFile("w+")  # noqa: SIM115  # closed by stop()
        self.process = subprocess.Popen(
            [sys.executable, "-m", "redbroker", "worker", "--storage", storage_url, *port],
            cwd=root,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
            env=os.environ | {f"REDBROKER_{name.upper()}": value for name, value in settings.items()},
        )

    def __enter__(self) -> WorkerProcess:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def wait_ready(self) -> int:
        """Wait until clients can connect, and return the Kafka port."""
        give_up = threading.Timer(START_S, self.process.kill)
        give_up.start()
        try:
            assert self.process.stdout is not None
            for line in self.process.stdout:
                if found := READY.search(line):
                    self.ready_line = line
                    return int(found[2])
        finally:
            give_up.cancel()
        raise RuntimeError(f"the worker did not become ready:\n{self.log()[-4000:]}")

    def log(self) -> str:
        """Return what the worker has logged."""
        number = self._log.fileno()
        return os.pread(number, os.fstat(number).st_size, 0).decode()  # seek() would move the worker's position, too

    def stop(self) -> None:
        """Drain the worker. If this takes too long, kill it."""
        self.process.terminate()
        try:
            self.process.wait(15)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        assert self.process.stdout is not None
        self.process.stdout.close()
        self._log.close()


@contextmanager
def running_workers(storage_url: str, count: int = 2) -> Iterator[list[Process]]:
    """Workers that are ready, in the order of their node ids. Those in the list are stopped after the block."""
    workers: list[Process] = []
    try:
        workers.extend(Process("worker", "--storage", storage_url, "--port", "0") for _ in range(count))
        yield workers
    finally:
        stop_all(workers)


def addresses_of(workers: list[Process]) -> str:
    """The value for `bootstrap.servers`."""
    return ",".join(worker.address for worker in workers)
