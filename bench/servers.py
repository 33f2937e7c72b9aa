"""Starts and stops servers, each on a free port and with its own temporary folder.

CPU time and memory are read from /proc, so they need Linux.
"""

import os
import shutil
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from bench.frames import api_versions_request

START_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 15.0
CLOCK_TICKS = os.sysconf("SC_CLK_TCK")


class ServerError(RuntimeError):
    """A server did not start, or has ended. The message contains its last lines."""


def ask(port: int, request: bytes, tls: ssl.SSLContext | None = None) -> bytes:
    """The beginning of the response of the server at `port`; empty if there is none within a second."""
    try:
        with (
            socket.create_connection(("127.0.0.1", port), 1.0) as plain,
            tls.wrap_socket(plain, server_hostname="127.0.0.1") if tls else plain as connection,
        ):
            connection.sendall(request)
            return connection.recv(4096)
    except OSError:
        return b""


def ask_api_versions(port: int, tls: ssl.SSLContext | None = None) -> bool:
    """Whether the broker at `port` responds to an ApiVersions request."""
    return bool(ask(port, api_versions_request(), tls))


def ask_ping(port: int) -> bool:
    """Whether the Redis server at `port` replies to PING."""
    return ask(port, b"PING\r\n") == b"+PONG\r\n"


def ask_in_sync(port: int) -> bool:
    """Whether the Redis server at `port` has an in-sync replica."""
    return b"state=online" in ask(port, b"INFO replication\r\n")


def build_environment(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a measured process, with these variables added."""
    environment = os.environ | variables
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # an installed package has bytecode
    return environment


class Server:
    """A running server process and its temporary folder."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        self.command = [str(word) for word in command]
        self.folder = Path(tempfile.mkdtemp(prefix="redbroker-bench-"))
        self.output = self.folder / "output"
        self.started = time.perf_counter()
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(
                self.command,
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=build_environment(environment or {}),
            )

    @property
    def pid(self) -> int:
        return self.process.pid

    def wait_until(self, port: int, ready: Callable[[int], bool] = ask_api_versions) -> float:
        """Wait for the first response at `port`. Returns the seconds since the start."""
        while time.perf_counter() - self.started < START_SECONDS_MAX:
            if ready(port):
                return time.perf_counter() - self.started
            if self.process.poll() is not None:
                raise ServerError(f"{self.command[0]} ended with {self.process.returncode}: {self.last_lines()}")
            time.sleep(0.002)
        lines = self.last_lines()
        self.close()
        raise ServerError(f"{self.command[0]} did not respond within {START_SECONDS_MAX:g} s: {lines}")

    def last_lines(self) -> str:
        """The end of its output."""
        return self.output.read_text(errors="replace")[-2_000:].strip() or "no output"

    def children(self) -> list[int]:
        """The ids of its child processes (the embedded server of `redbroker dev`)."""
        try:
            return [int(pid) for pid in Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()]
        except OSError:
            return []

    def close(self) -> None:
        """Terminate it, kill it after a timeout, and remove its folder."""
        children = self.children()
        self.process.terminate()
        try:
            self.process.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        for child in children:
            stop_orphan(child)
        shutil.rmtree(self.folder, ignore_errors=True)


def stop_orphan(pid: int) -> None:
    """Kill a child process that is still running after its parent has ended."""
    for _ in range(50):
        if not Path(f"/proc/{pid}").exists():
            return
        time.sleep(0.02)
    try:
        os.kill(pid, 9)
    except ProcessLookupError:
        return


def cpu_seconds(pid: int) -> float:
    """The CPU time of a process in seconds, or 0 without /proc."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0.0
    return (int(fields[11]) + int(fields[12])) / CLOCK_TICKS


def resident_megabytes(pid: int) -> float:
    """The resident memory of a process in MB."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) * 1024 / 1e6
    return 0.0
