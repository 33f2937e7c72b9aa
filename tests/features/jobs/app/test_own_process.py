"""Functions with `own_process=True`, on a real server."""

import asyncio
import contextlib
import ctypes
import fcntl
import logging
import os
import signal
import subprocess
import threading
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest

from redbroker import Job, JobError, RedBroker, Retry, TryAgain
from redbroker.wire.records import iter_records
from tests.support.children import exists, runs
from tests.support.engines import read_partition
from tests.support.programs import ROOT
from tests.support.servers import Server, free_port
from tests.support.waiting import ATTEMPTS, until
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow


QUICKLY = Retry(attempts=3, backoff_s=0.001)


class Notes:
    """Lines that all processes can add."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()

    def add(self, *words: Any) -> None:
        with self.path.open("a") as file:
            file.write(" ".join(map(str, words)) + "\n")

    @property
    def lines(self) -> list[str]:
        return self.path.read_text().splitlines()


@pytest.fixture
def notes(tmp_path: Path) -> Notes:
    return Notes(tmp_path / "notes")


def hang(notes: Notes) -> None:
    """Note this process and a program, and block all Python code."""
    notes.add(os.getpid(), subprocess.Popen(["sleep", "100"]).pid)
    ctypes.PyDLL(None).sleep(100)


async def hanging(notes: Notes) -> list[int]:
    await until(lambda: notes.lines)
    return [int(each) for each in notes.lines[0].split()]


async def test_a_function_that_timed_out_never_runs_twice_at_once(valkey: Server, notes: Notes) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("convert", value=int, retry=QUICKLY)

    @queue.worker(own_process=True, timeout_s=0.3)
    def convert(_: int, job: Job) -> None:
        with notes.path.open() as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:  # an earlier attempt or its program lives
                notes.add("overlap")
                raise
            notes.add(job.attempt)
            subprocess.run(["sleep", "100"], stdin=file, check=False)

    async with app:
        for _ in range(ATTEMPTS):  # on a busy machine, an attempt can time out before it has written its note
            notes.path.write_text("")
            with pytest.raises(JobError, match=r"TimeoutError: .*convert took longer than timeout_s"):
                await (await queue.send(1, result=True)).result(timeout_s=30)
            assert "overlap" not in notes.lines
            if len(notes.lines) >= 3:
                break
    assert notes.lines == ["1", "2", "3"]


async def test_another_process_cancels_a_running_job(valkey: Server, notes: Notes) -> None:
    app = RedBroker(valkey.url)
    web = RedBroker(valkey.url)

    @app.queue("work").function(own_process=True, result=True)
    def export(job: Job) -> None:
        job.report_progress({"page": 1})
        hang(notes)

    async def has(**fields: Any) -> bool:
        status = await web.job(id).status()
        return all(getattr(status, name) == value for name, value in fields.items())

    async with app, web.sending():
        id = (await export.send()).id
        pids = await hanging(notes)
        await until(lambda: has(state="running", progress={"page": 1}))
        assert await web.job(id).cancel()
        await until(lambda: has(state="cancelled"))
        assert not any(map(exists, pids))
    assert len(notes.lines) == 1


async def test_a_job_is_killed_after_drain_s_and_loses_no_attempt(valkey: Server, notes: Notes) -> None:
    app = RedBroker(valkey.url)

    @app.queue("work", drain_s=0.05).function(own_process=True, result=True)
    def work(job: Job) -> int:
        if not notes.lines:
            hang(notes)
        return job.attempt

    async with app:
        id = (await work.send()).id
        pids = await hanging(notes)
    assert not any(map(exists, pids))
    async with app:
        assert await app.job(id).result(timeout_s=30) == 1


async def test_a_job_is_killed_if_its_lock_is_lost(valkey: Server, notes: Notes) -> None:
    app = RedBroker(valkey.url)

    @app.queue("work", lock="1s", drain_s=0, concurrency=1).function(own_process=True)
    def work() -> None:
        hang(notes)

    async with app:
        await work.send()
        pids = await hanging(notes)
        await app.connection.engine.shares.of(app.connection.engine.topics.all()["work"], 0, "work").move(0)
        await until(lambda: not any(map(exists, pids)))


async def test_values_results_and_errors_are_those_of_a_thread(valkey: Server, notes: Notes) -> None:
    @dataclass
    class Size:  # pickle cannot find it
        width: int

    class Busy(Exception):
        def __init__(self, *, code: int) -> None:
            super().__init__(f"code {code}")

    app = RedBroker(valkey.url)
    queue = app.queue("sizes", value=Size, retry=Retry(attempts=9, backoff_s=0.001, on=(Busy,)))

    @queue.worker(own_process=True)
    def double(size: Size, job: Job) -> Size:
        notes.add(job.key, job.attempt)
        if size.width > 0:
            return Size(size.width * 2)
        raise [Busy(code=503), TryAgain(0.001), ValueError("no width")][job.attempt - 1]

    async with app:
        assert await (await queue.send(Size(4), key="a", result=True)).result(timeout_s=30) in (Size(8), {"width": 8})
        with pytest.raises(JobError, match="ValueError: no width"):
            await (await queue.send(Size(0), key="b", result=True)).result(timeout_s=30)
        [letter] = await dead_letters(app, "sizes.dlq")
    assert notes.lines == ["a 1", "b 1", "b 2", "b 3"]
    assert b"in double\n    raise [Busy(code=503)" in letter["redbroker-traceback"]


async def dead_letters(app: RedBroker, topic: str) -> list[dict[str, Any]]:
    found = await read_partition(app.connection.engine, app.connection.engine.topics.all()[topic])
    return [dict(record.headers) for each in found.batches for record in iter_records(each.batch)]


async def test_a_crash_fails_only_its_job(valkey: Server) -> None:
    app = RedBroker(valkey.url)

    @app.queue("work", retry=QUICKLY, concurrency=2).function(own_process=True, result=True)
    def work(job: Job, number: int) -> int:
        if number == 3:
            signal.raise_signal(signal.SIGKILL)
        return job.attempt

    async with app:
        sent = [await work.send(number) for number in range(8)]
        with pytest.raises(JobError, match=r"ProcessDiedError: The process of the job \(\d+\) was killed by SIGKILL"):
            await sent.pop(3).result(timeout_s=30)
        assert [await each.result(timeout_s=30) for each in sent] == [1] * 7


@pytest.mark.parametrize("how", ["blocking", "without await", "asyncio.run"])
async def test_a_child_sends(valkey: Server, how: str) -> None:
    app = RedBroker(valkey.url)
    seen = list[int]()
    queue = app.queue("work", retry=Retry(attempts=1))

    @queue.function
    async def second(number: int) -> None:
        seen.append(number)

    @queue.function(own_process=True, result=True)
    def first(number: int) -> None:
        sending: Any = second.blocking.send(number) if how == "blocking" else second.send(number)
        if how == "asyncio.run":
            asyncio.run(sending)

    async with app:
        for number in range(2):
            await (await first.send(number)).result(timeout_s=30)
        await until(lambda: seen == [0, 1])


async def test_plain_hooks_run_in_the_child_and_its_start_has_no_time_limit(valkey: Server, notes: Notes) -> None:
    app = RedBroker(valkey.url)
    parent = os.getpid()
    log = logging.Logger("jobs")
    log.addHandler(handler := logging.FileHandler(notes.path))
    handler.setFormatter(logging.Formatter("%(message)s of %(group)s, attempt %(attempt)d"))

    def around(name: str) -> Iterator[None]:
        where = "app" if os.getpid() == parent else "child"
        notes.add(where, "begins", name)
        yield
        notes.add(where, "ends", name)

    @app.around_process
    def process() -> Iterator[None]:
        time.sleep(0 if os.getpid() == parent else 3.2)
        yield from around("process")

    @app.around_job
    def plain() -> Iterator[None]:
        yield from around("plain")

    @app.around_job
    async def in_loop() -> AsyncIterator[None]:
        for _ in around("async"):
            yield

    @app.queue("work").function(own_process=True, result=True, timeout_s=3)
    def work() -> None:
        log.warning("a line")

    with contextlib.closing(handler):
        async with app:
            await (await work.send()).result(timeout_s=30)
    assert notes.lines == [
        "app begins process",
        "app begins async",
        "child begins process",
        "child begins plain",
        "a line of work, attempt 1",
        "child ends plain",
        "app ends async",
        "child ends process",
        "app ends process",
    ]


async def test_in_a_test_it_runs_in_a_thread_and_can_be_cancelled() -> None:
    app = RedBroker()
    seen = list[int]()
    done = threading.Event()

    @app.queue("work").function(own_process=True, result=True)
    def work() -> None:
        seen.append(os.getpid())
        done.wait(30)

    async with app.test() as t:
        sent = await work.send()
        await until(lambda: seen == [os.getpid()])
        assert await sent.cancel()
        await t.settle()
        assert getattr(await sent.status(), "state", None) == "cancelled"
        done.set()


def test_async_functions_are_rejected() -> None:
    app = RedBroker()
    queue = app.queue("work", retry=Retry(attempts=1))

    async def work(number: int) -> None: ...

    for declare in (app.queue("numbers", value=int).worker, queue.function):
        with pytest.raises(TypeError, match=r"work is async.*Fix: remove own_process=True, or write `def`"):
            declare(own_process=True)(work)
        with pytest.raises(TypeError, match="own_process = 4 is wrong"):
            declare(own_process=4)(abs)


# --- an app in a process of its own ---------------------------------------------------------------------------------

SERVICE = """
import ctypes, os, subprocess, sys, threading, time
from redbroker import RedBroker

app = RedBroker(sys.argv[1])
threads = []
os.register_at_fork(before=lambda: threads.append(threading.active_count()))

@app.queue("work", value=str).worker(own_process=True)
def work(how: str) -> None:
    assert threads == [1, 1], "neither the app nor the template had threads at the fork"
    program = subprocess.Popen(["cat"], stdin=subprocess.PIPE if how == "hang" else None)
    print(os.getppid(), os.getpid(), program.pid, subprocess.Popen(["sleep", "100"]).pid)
    if how == "hang":
        ctypes.PyDLL(None).sleep(100)
    print("finished", program.wait())

@app.around_process
def keep_sockets_open():
    if sys.argv[3] == "fork" and len(threads) == 1 and not os.fork():
        sys.stdin.read()
        os._exit(0)
    yield

app.run(http=sys.argv[2])
"""


@dataclass
class Service:
    """`pids`: the template, the child, and two programs of the job."""

    process: asyncio.subprocess.Process
    pids: list[int]
    port: int


@contextlib.asynccontextmanager
async def service(valkey: Server, how: str, fork: str = "") -> AsyncIterator[Service]:
    """A service that runs one job. Unless that hangs, it ends with the standard input."""
    sender = RedBroker(valkey.url)
    queue = sender.queue("work", value=str)
    async with sender:
        await queue.send(how)
    port = free_port()
    pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = *WARM, "-c", SERVICE, valkey.url, f"127.0.0.1:{port}", fork
    process = await asyncio.create_subprocess_exec(*command, cwd=ROOT, process_group=0, **pipes)
    try:
        assert process.stdout
        line = await asyncio.wait_for(process.stdout.readline(), 30)
        assert len(line.split()) == 4
        yield Service(process, [int(each) for each in line.split()], port)
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
        print(*await process.communicate(b"\n"), process.returncode)  # shown if the test fails


@pytest.mark.parametrize("killed", ["app", "app that has forked", "app and template"])
async def test_nothing_lives_on_after_sigkill(valkey: Server, killed: str) -> None:
    async with service(valkey, "hang", "fork" if "forked" in killed else "") as s:
        both = killed == "app and template"
        if both:
            os.kill(s.pids[0], signal.SIGSTOP)  # so it can do nothing
        s.process.kill()
        if both:
            os.kill(s.pids[0], signal.SIGKILL)
        await until(lambda: not any(map(runs, s.pids)), 10)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_a_signal_to_the_process_group_lets_jobs_finish(valkey: Server, number: int) -> None:
    async with service(valkey, "finish") as s:
        async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{s.port}", trust_env=False) as probes:

            async def says(state: str) -> bool:
                return (await probes.get("/readyz")).text == f"{state}\n"

            await until(lambda: says("ready"))
            os.killpg(s.process.pid, number)
            for pid in s.pids[:2]:  # as systemd does
                os.kill(pid, number)
            await until(lambda: says("stopping"))
        output, errors = await s.process.communicate(b"\n")
        assert output == b"\nfinished 0\n"
        assert b"Traceback" not in errors
        assert s.process.returncode == 0
        assert not any(map(exists, s.pids))


async def test_if_the_template_dies_the_app_stops_and_says_why(valkey: Server) -> None:
    async with service(valkey, "hang") as s:
        os.kill(s.pids[0], signal.SIGKILL)
        _, errors = await s.process.communicate()
        assert s.process.returncode == 1
        assert b"TemplateError: The template process" in errors
        assert not any(map(runs, s.pids))


@pytest.mark.parametrize("own_process", [False, True])
async def test_the_last_try_again_names_its_cause(
    valkey: Server, caplog: pytest.LogCaptureFixture, own_process: bool
) -> None:
    app = RedBroker(valkey.url)

    @app.queue("pages").function(own_process=own_process, result=True, retry=Retry(attempts=2))
    def read() -> None:
        raise TryAgain("1ms") from OSError("locked")

    message = "TryAgain: no attempt is left after OSError: locked"
    async with app:
        job = await read.send()
        with pytest.raises(JobError, match=message):
            await job.result()
        assert (await job.status()).error == message
    assert message in caplog.text
