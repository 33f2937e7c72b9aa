"""Measures a job queue: how many jobs a process handles per second, and how long a job waits for its start.

The worker is a process of a module with the library, for example `jobs_redbroker`. Each job writes 8 bytes into a file:
the time from when it was sent to its start, in ns. So the file also has the number of jobs. To measure the rate, the
worker is stopped (SIGSTOP) until all jobs are sent.

At last, the sender waits for the result of each of `results` jobs, and writes these times into a second file.
"""

import json
import os
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

from bench.clients import percentile, run
from bench.servers import cpu_seconds

WARM_UP = 200
RATE = 200
JOB_SECONDS_MAX = 120.0


class Delays:
    """The file into which the jobs write."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()

    def __len__(self) -> int:
        return self.path.stat().st_size // 8

    def wait_for(self, count: int, worker: subprocess.Popen[bytes]) -> None:
        """Wait until so many jobs have begun."""
        deadline = time.monotonic() + JOB_SECONDS_MAX
        while len(self) < count:
            if time.monotonic() > deadline or worker.poll() is not None:
                raise AssertionError(f"{len(self)} jobs instead of {count}")
            time.sleep(0.002)

    def ms(self, first: int) -> list[float]:
        """The delays from the job with this number on."""
        return [each / 1e6 for each in memoryview(self.path.read_bytes()).cast("q")[first:]]


def jobs(
    storage: str, command: list[str], count: int, seconds: float, rate: int = RATE, results: int = 0, **about: Any
) -> dict[str, Any]:
    """Run the benchmark; see the module. `command` runs the module of the library; `about` is for it."""
    with tempfile.TemporaryDirectory() as folder:
        delays = Delays(Path(folder) / "delays")
        about |= {"storage": storage, "file": str(delays.path), "results": results}

        def start(what: str, **more: Any) -> subprocess.Popen[bytes]:
            return subprocess.Popen([*command, json.dumps({"what": what, **about, **more})], start_new_session=True)

        def send(number: int, per_second: int, **more: Any) -> None:
            if code := start("send", count=number, rate=per_second, **more).wait(JOB_SECONDS_MAX):
                raise AssertionError(f"the sender failed: {code}")

        worker = start("work")
        try:
            send(WARM_UP, 0)
            delays.wait_for(WARM_UP, worker)
            time.sleep(0.5)
            os.killpg(worker.pid, signal.SIGSTOP)
            send(count, 0)
            before = cpu_of(worker.pid)
            os.killpg(worker.pid, signal.SIGCONT)
            began = time.perf_counter()
            delays.wait_for(WARM_UP + count, worker)
            took = time.perf_counter() - began
            cpu_us = (cpu_of(worker.pid) - before) / count * 1e6
            time.sleep(0.5)
            waits = Delays(Path(folder) / "waits")
            send(int(seconds * rate), rate, waits=str(waits.path))
            delays.wait_for(WARM_UP + count + int(seconds * rate), worker)
            paced = delays.ms(WARM_UP + count)[: int(seconds * rate)]
            results_ms = waits.ms(0)
        finally:
            os.killpg(worker.pid, signal.SIGCONT)
            os.killpg(worker.pid, signal.SIGTERM)
            worker.wait(30)
    return {
        "jobs_per_s": count / took,
        "p50_ms": percentile(paced, 0.5),
        "p99_ms": percentile(paced, 0.99),
        "result_ms": percentile(results_ms, 0.5) if results else None,
        "cpu_us": cpu_us,
        "served": WARM_UP + count + len(paced),
    }


def cpu_of(group: int) -> float:
    """The CPU time of the processes of a group."""
    members = subprocess.run(["ps", "-o", "pid=", "-g", str(group)], capture_output=True, text=True, check=False)
    return sum(cpu_seconds(int(pid)) for pid in members.stdout.split())


if __name__ == "__main__":
    run(jobs)
