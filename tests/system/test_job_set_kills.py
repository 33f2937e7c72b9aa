"""A job set finishes once, although its creator, its services and a real Redis are killed."""

import contextlib
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.support.servers import Server, wait_until

pytestmark = pytest.mark.slow


PAGES = 150
PROGRAM = f"""
import asyncio, os, signal, sys
from redbroker import Job, RedBroker, Retry

app = RedBroker(sys.argv[1])
documents = app.queue("documents", lock="10s")
pages = app.queue("pages", concurrency=4, lock="10s")

def note(file, line):
    with open(file, "a") as lines:
        print(line, file=lines)

@pages.function(max_running_per_key=1, retry=Retry(on=(OSError,)))
async def read(page: int) -> int:
    note("reads", page)
    while page >= 100 and not os.path.exists("last pages"):
        await asyncio.sleep(0.01)
    return 1000 // page

@documents.function
async def finish(job: Job) -> None:
    note("finals", [(member.state, member.result) async for member in job.set.members()])

@documents.function
async def split(job: Job) -> None:
    async with finish.open_set() as job_set:
        for page in range({PAGES}):
            await job_set.add(read.options(key=str(page % 7)), page)
        if job.attempt == 1:
            os.kill(os.getpid(), signal.SIGKILL)
    if job.attempt == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    note("splits", job_set.is_new)

if sys.argv[2] == "send":
    split.blocking.send()
else:
    app.run(queues=[sys.argv[2]])
"""


@pytest.mark.timeout(300)
def test_a_set_survives_kills_and_a_restart_of_redis(tmp_path: Path) -> None:
    (tmp_path / "scanner.py").write_text(PROGRAM)

    def read_lines(name: str) -> list[str]:
        path = tmp_path / name
        return path.read_text().splitlines() if path.exists() else []

    with Server("--appendonly", "yes", "--appendfsync", "always") as redis, contextlib.ExitStack() as stack:

        def start(role: str) -> subprocess.Popen[bytes]:
            process = subprocess.Popen([sys.executable, "scanner.py", redis.url, role], cwd=tmp_path)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        assert start("send").wait() == 0
        reader = start("pages")
        assert start("documents").wait() == -9  # within the block, when a part of the members is stored
        assert not read_lines("reads")
        assert start("documents").wait() == -9  # after the block
        finisher = start("documents")
        wait_until(lambda: len(read_lines("reads")) >= 30, timeout_s=60)
        reader.kill()
        reader.wait()
        reads_before_kill = Counter(read_lines("reads"))
        start("pages")
        wait_until(lambda: read_lines("splits") and len(read_lines("reads")) > reads_before_kill.total(), timeout_s=60)
        assert not read_lines("finals")
        redis.kill()
        (tmp_path / "last pages").touch()
        redis.start()
        wait_until(lambda: read_lines("finals"), timeout_s=120)
        finisher.terminate()
        finisher.wait()

    outcomes = [("failed", None)] + [("succeeded", 1000 // page) for page in range(1, PAGES)]
    assert read_lines("finals") == [str(outcomes)]
    assert set(read_lines("splits")) == {"False"}
    reads_after_kill = Counter(read_lines("reads")) - reads_before_kill
    assert max(reads_after_kill.values()) == 1
    assert len(reads_after_kill & reads_before_kill) <= 4  # the concurrency
