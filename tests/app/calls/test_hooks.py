"""Hooks run around the work of a process, and around each job."""

import asyncio
import contextlib
import threading
from typing import Any

import pytest

from redbroker import Job, RedBroker, Retry
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_hooks_of_the_process_surround_all_jobs_and_can_send(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    seen = list[Any]()

    @app.queue("work").function
    async def work(text: str) -> None:
        seen.append(text)
        await asyncio.sleep(0.1)
        seen.append("done")

    @app.around_process
    async def first():
        seen.append("first")
        yield
        await work.options(delay="1h").send("later")
        seen.append("first ends")

    @app.around_process
    def second():
        thread = threading.current_thread()
        work.blocking.send("job")
        seen.append("second")
        yield
        work.options(delay="1h").blocking.send("later")
        seen.append(thread is threading.current_thread() is not threading.main_thread())

    async with app.sending():
        assert not seen
    async with app:
        await until(lambda: "job" in seen)
    assert seen == ["first", "second", "job", "done", True, "first ends"]


async def test_if_a_hook_fails_the_app_does_not_start_and_earlier_ones_end() -> None:
    app = RedBroker()
    seen = list[str]()

    @app.around_process
    async def pool():
        yield
        seen.append("closed")

    @app.around_process
    def broken():
        if not seen:
            raise OSError("no database")
        yield

    with pytest.raises(OSError, match="no database"):
        async with app.test():
            pass
    assert seen == ["closed"]
    async with app.test():
        assert app.health()["healthy"]


@pytest.mark.parametrize("is_async", [False, True])
async def test_hooks_of_jobs_see_the_error_and_cannot_hide_it(is_async: bool) -> None:
    app = RedBroker()
    seen = list[str]()
    threads = set[threading.Thread]()

    @app.around_job
    def plain(job: Job):
        threads.add(threading.current_thread())
        seen.append(f"plain {job.attempt}")
        with contextlib.suppress(ValueError):
            yield
        seen.append("plain ends")

    @app.around_job
    async def awaiting():
        seen.append("async")
        try:
            yield
        except ValueError as error:
            seen.append(f"async saw {error}")

    def function(value: int) -> None:
        threads.add(threading.current_thread())
        raise ValueError(value)

    async def async_function(value: int) -> None:
        function(value)

    app.queue("work", value=int, retry=Retry(attempts=1)).worker(async_function if is_async else function)
    async with app.test() as t:
        await t.send("work", 7)
        assert len(await t.records("work.dlq")) == 1
    in_loop = ["plain 1", "async", "async saw 7", "plain ends"]
    assert seen == (in_loop if is_async else ["async", "plain 1", "plain ends", "async saw 7"])
    assert len(threads) == 1


async def test_a_hook_that_fails_or_hangs_fails_the_attempt() -> None:
    app = RedBroker()
    runs = list[int]()

    @app.around_job
    async def hook(job: Job):
        if job.attempt == 1:
            raise OSError("no session")
        await asyncio.sleep(60 if job.attempt == 2 else 0)
        yield

    @app.queue("work").function(timeout_s=5)
    async def function(job: Job) -> None:
        runs.append(job.attempt)

    async with app.test() as t:
        await function.send()
        await t.advance(60)
        assert ([type(error) for _, error in t.failures], runs) == ([OSError, TimeoutError], [3])


async def test_wrong_hooks_name_the_fix() -> None:
    app = RedBroker()

    def needs(job, other):
        yield

    with pytest.raises(TypeError, match="has no `yield`"):
        app.around_process(lambda: None)
    with pytest.raises(TypeError, match=r"needs\(job\)\.$"):
        app.around_job(needs)
    async with app.test():
        with pytest.raises(RuntimeError, match="cannot add a hook"):
            app.around_job(needs)


async def test_a_hook_sees_the_time_limit_as_an_error() -> None:
    app = RedBroker()
    seen = list[str]()
    done = threading.Event()

    @app.around_job
    async def alert():
        try:
            yield
        except Exception as error:
            await asyncio.sleep(0)
            seen.append(repr(error))

    work = app.queue("work", retry=Retry(attempts=1))
    function = work.function(name="f", timeout_s=5)(lambda: done.wait(30))
    async with app.test() as t:
        await function.send()
        await t.advance(5)
        done.set()
        assert seen == [repr(error) for _, error in t.failures]
        assert "took longer than timeout_s (5)" in seen[0]
