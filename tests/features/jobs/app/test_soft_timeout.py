"""`soft_timeout_s`, in real child processes and in `app.test()`."""

import asyncio
import logging
import multiprocessing
import os
import re
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from redbroker import Job, JobError, RedBroker, Retry, SoftTimeout
from tests.support.children import runs
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ONCE = Retry(attempts=1)


def receive_nothing() -> None:
    reader, _writer = socket.socketpair()
    reader.recv(1)


def sleep_with_own_alarm() -> None:
    signal.alarm(100)
    time.sleep(100)


async def test_it_interrupts_blocking_calls_and_the_clean_up_can_send(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("work", concurrency=2, retry=ONCE)
    echo = queue.function(name="echo", result=True)(lambda name: name)
    calls: dict[str, Any] = {
        "sleep": sleep_with_own_alarm,
        "socket": receive_nothing,
        "lock": lambda: threading.Event().wait(),
        "program": lambda: subprocess.run(["sleep", "100"], check=False),
        "pattern": lambda: re.match(r"(a+)+b", "a" * 100),
        "event loop": lambda: asyncio.run(asyncio.sleep(100)),
        "result": lambda: echo.options(delay="1h").blocking.send("never").result(100),
    }

    @queue.function(own_process=True, soft_timeout_s=0.3, timeout_s=30, result=True)
    def hang(name: str) -> Any:
        try:
            return calls[name]()
        except SoftTimeout:
            return echo.blocking.send(name).result()

    async with app:
        jobs = [await hang.send(name) for name in calls]
        assert [await job.result() for job in jobs] == list(calls)


async def test_hooks_see_it_and_the_child_ends_with_its_programs(valkey: Server, tmp_path: Path) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("work", value=int, retry=ONCE)

    @app.around_job
    def start_program(job: Job) -> Iterator[None]:
        program = subprocess.Popen(["sleep", "100"])
        try:
            yield
        except SoftTimeout:
            (tmp_path / "pids").write_text(f"{os.getpid()} {program.pid}")

    queue.worker(own_process=True, soft_timeout_s="10ms")(lambda _: time.sleep(100))
    async with app:
        sent = await queue.send(1, result=True)
        with pytest.raises(JobError, match=r"SoftTimeout: .* soft_timeout_s \(0.01\)"):
            await sent.result()
        pids = (tmp_path / "pids").read_text().split()
        await until(lambda: not any(runs(int(pid)) for pid in pids))


async def test_a_clean_up_that_hangs_is_killed(valkey: Server) -> None:
    app = RedBroker(valkey.url)

    @app.queue("work", retry=ONCE).function(own_process=True, soft_timeout_s=0.3, timeout_s=1, result=True)
    def hang() -> None:
        try:
            time.sleep(100)
        finally:
            time.sleep(100)

    async with app:
        sent = await hang.send()
        with pytest.raises(JobError, match="longer than timeout_s"):
            await sent.result()


async def test_it_breaks_no_message_to_the_app_and_never_hits_the_next_job(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("work", concurrency=1, retry=ONCE)
    lengths = set()

    class SlowHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            lengths.add(len(record.getMessage()))
            time.sleep(0.002)

    log = logging.getLogger("test_soft_timeout")
    log.propagate = False
    log.handlers = [SlowHandler()]

    @queue.function(own_process=True, soft_timeout_s=0.02, result=True)
    def chatter(job: Job) -> None:
        while True:
            log.warning("x" * 1_000_000)
            job.report_progress("x" * 60_000)

    close = queue.function(name="close", own_process=True, soft_timeout_s=0.02)(lambda seconds: time.sleep(seconds))
    calm = queue.function(name="calm", own_process=True, soft_timeout_s=60, result=True)(lambda: time.sleep(0.02))
    async with app:
        for step in range(15):
            sent = await chatter.send()
            with pytest.raises(JobError, match="SoftTimeout"):
                await sent.result()
            await close.send(0.018 + step * 0.0003)
            sent = await calm.send()
            await sent.result()
    assert lengths == {1_000_000}


async def test_it_is_not_taken_for_a_value_that_cannot_be_encoded(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("work", retry=ONCE)
    rows = [{"id": number} for number in range(3_000)]
    store = queue.function(name="store")(lambda rows: None)

    @queue.function(own_process=True, soft_timeout_s=0.05, timeout_s=20, result=True)
    def encode(job: Job, as_progress: bool) -> None:
        while as_progress:
            job.report_progress(rows)
        while True:
            store.signature.encode((rows,), {})

    async with app:
        for as_progress in (True, False) * 3:
            sent = await encode.send(as_progress)
            with pytest.raises(JobError, match="SoftTimeout"):
                await sent.result()


def expire_now() -> None:
    signal.raise_signal(signal.SIGUSR1)


def expire_in_log_record() -> None:
    multiprocessing.current_process = expire_now  # `LogRecord` ignores its exceptions
    logging.getLogger("shop").warning("still working")


@pytest.mark.parametrize("expire", [expire_now, expire_in_log_record])
async def test_the_function_gets_it_once_also_while_it_logs(valkey: Server, expire: Any) -> None:
    app = RedBroker(valkey.url)

    @app.queue("work", retry=ONCE).function(own_process=True, soft_timeout_s=60, result=True)
    def count_timeouts() -> int:
        count = 0
        for step in (expire, time.time):
            try:
                step()
                time.sleep(0.01)
            except SoftTimeout:
                count += 1
        return count

    async with app:
        sent = await count_timeouts.send()
        assert await sent.result() == 1


async def test_it_is_reported_from_an_instruction_without_a_line_number(valkey: Server) -> None:
    app = RedBroker(valkey.url)

    @app.queue("work", retry=ONCE).function(own_process=True, soft_timeout_s=0.05, result=True)
    def add_odd_numbers() -> None:
        total = 0
        for number in range(10**12):  # Python handles the signal in the jump back, which belongs to no line
            if number % 2:
                total += number

    async with app:
        sent = await add_odd_numbers.send()
        with pytest.raises(JobError, match="SoftTimeout"):
            await sent.result()


def declare_endless(app: RedBroker, events: list[str]) -> Any:
    @app.queue("work", retry=ONCE).function(own_process=True, soft_timeout_s="4m", timeout_s="5m")
    def convert() -> None:
        try:
            while True:
                time.sleep(0.001)
        except SoftTimeout:
            events.append("cleaned up")
            raise

    return convert


async def test_the_clock_of_an_async_test_raises_it() -> None:
    app = RedBroker()
    events: list[str] = []
    convert = declare_endless(app, events)
    async with app.test() as t:
        await convert.send()
        await t.advance("4m")
        assert t.failures
    assert events == ["cleaned up"]
    assert [type(error) for _, error in t.failures] == [SoftTimeout]


def test_the_clock_of_a_synchronous_test_raises_it() -> None:
    app = RedBroker()
    events: list[str] = []
    convert = declare_endless(app, events)
    with app.test() as t:
        convert.blocking.send()
        t.advance("4m")
        assert t.failures
    assert events == ["cleaned up"]
    assert "soft_timeout_s" in str(t.failures[0][1])


def test_a_limit_that_cannot_work_is_refused() -> None:
    queue = RedBroker().queue("work")

    async def download() -> None: ...
    def convert() -> None: ...

    with pytest.raises(TypeError, match="Fix: use timeout_s"):
        queue.function(soft_timeout_s=1)(download)
    with pytest.raises(ValueError, match="Fix: add own_process=True"):
        queue.function(soft_timeout_s=1)(convert)
    with pytest.raises(ValueError, match="Fix: make timeout_s longer"):
        queue.function(soft_timeout_s=60, timeout_s="1m", own_process=True)(convert)
    with pytest.raises(ValueError, match="soft_timeout_s"):
        queue.function(soft_timeout_s=0, own_process=True)(convert)
