"""The console's process cannot harm its worker, and ends with it."""

import asyncio
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from redbroker.console.hosting.process import ConsoleProcess
from redbroker.settings.config import Settings
from tests.support.servers import Server, wait_until
from tests.support.tools import need
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


START_S = 90
"""A busy machine needs long for the first page."""


@contextmanager
def worker(storage: str, **settings: str) -> Iterator[tuple[WorkerProcess, str]]:
    """Run a worker, and return the URL of its HTTP port, too."""
    process = WorkerProcess(storage, http_port="0", **settings)
    try:
        process.wait_ready()
        [port] = re.findall(r"http 127\.0\.0\.1:(\d+)", process.ready_line)
        yield process, f"http://127.0.0.1:{port}"
    finally:
        process.stop()


def opened(url: str) -> httpx.Response:
    """Return a page. While it is not available, try again as a browser does."""
    ends_s = time.monotonic() + START_S
    while True:
        response = httpx.get(url, timeout=30, verify=False)
        if response.status_code != 503 or time.monotonic() > ends_s:
            return response
        time.sleep(0.5)


def children(pid: int) -> list[int]:
    """Return the ids of the child processes."""
    found = subprocess.run([need("ps"), "--ppid", str(pid), "-o", "pid="], capture_output=True, check=False)
    return [int(each) for each in found.stdout.split()]


def test_the_first_user_starts_the_console_and_it_ends_with_the_worker(valkey: Server) -> None:
    with worker(valkey.url) as (process, url):
        pid = process.process.pid
        assert children(pid) == []
        assert "Overview" in opened(url).text
        [console] = children(pid)
        os.kill(console, signal.SIGKILL)
        assert "Overview" in opened(url).text, "the next user starts it again"
        [console] = children(pid)
        assert os.getpriority(os.PRIO_PROCESS, console) > os.getpriority(os.PRIO_PROCESS, pid)
        process.process.kill()
        wait_until(lambda: not Path(f"/proc/{console}").exists(), 20, "the console has ended")


@pytest.mark.long
def test_without_redis_a_page_has_the_reason_and_an_open_page_does_not_delay_the_end() -> None:
    with Server() as server, worker(server.url) as (process, url):
        server.kill()
        response = httpx.get(url, timeout=30)
        assert response.status_code == 503
        assert "tries again" in response.text
        assert httpx.get(f"{url}/livez", timeout=30).status_code == 200
        server.start()
        assert "Overview" in opened(url).text
        with socket.create_connection(("127.0.0.1", int(url.rpartition(":")[2]))) as half_open:
            half_open.sendall(b"POST /topics HTTP/1.1\r\nHost: a\r\nContent-Length: 100\r\n\r\n")
            began_s = time.monotonic()
            process.process.terminate()
            process.process.wait(20)
            assert time.monotonic() - began_s < 10


def run(code: str) -> subprocess.CompletedProcess[str]:
    """Run code with the module of the console's process."""
    code = f"import asyncio, time, redbroker.console.__main__ as process\n{code}"
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)


def test_a_page_cannot_take_the_memory_of_the_worker() -> None:
    ended = run(
        "process.yield_to_worker()\nlen(bytes(100 << 20))\ntry: bytes(600 << 20)\nexcept MemoryError: print('ok')"
    )
    assert ended.stdout == "ok\n", ended.stderr


def test_a_process_that_hangs_ends_with_a_traceback() -> None:
    ended = run(
        "process.HANG_S = 4\n"
        "async def main():\n"
        "    watch = asyncio.create_task(process._end_if_busy())\n"
        "    await asyncio.sleep(4.5)\n"
        "    print('works', flush=True)\n"
        "    time.sleep(50)\n"
        "asyncio.run(main())"
    )
    assert (ended.returncode, ended.stdout) == (1, "works\n")
    assert "in main" in ended.stderr


@pytest.mark.parametrize("program", ["/nothing", "/bin/false"])
async def test_a_console_that_cannot_start_keeps_no_user_waiting(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, program: str
) -> None:
    monkeypatch.setattr("sys.executable", program)
    monkeypatch.setattr("redbroker.console.hosting.process.RESTART_DELAY_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        running = asyncio.create_task(ConsoleProcess(listener, Settings(), may_change=False).run())
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        response = await asyncio.wait_for(reader.read(), 20)
        assert response.startswith(b"HTTP/1.1 503 ")
        assert b"The console cannot start." in response
        writer.close()
        await until(lambda: "has ended with code 1" in caplog.text)
        await asyncio.sleep(0.3)
        assert caplog.text.count("has ended with code 1") == 1, "it starts only for users"
        assert not running.done()
        running.cancel()
