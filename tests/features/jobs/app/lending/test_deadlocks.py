"""A queue whose jobs block the jobs for which they wait says so. One that only looks like that says nothing."""

import asyncio
import contextlib
import time
from typing import Any

import pytest

from redbroker import Job, RedBroker
from redbroker.features.jobs.app.lending import deadlocks, polls
from redbroker.features.jobs.app.lending.lent_slots import FIX
from tests.features.jobs.app.lending.test_lent_slots import list_warnings
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

WAYS = ["status", "result", "short results", "set", "final"]


async def send_and_wait(way: str, function: Any, final: Any) -> None:
    if way in ("set", "final"):
        async with final.open_set() as job_set:
            await job_set.add(function)
        sent = job_set.final
    else:
        sent = await function.options(result=True).send()
    while True:
        if way == "set":
            if not (await job_set.status()).unfinished:
                return None
        elif "result" in way:
            with contextlib.suppress(TimeoutError):
                return await sent.result(600 if way == "result" else 0.1)
        elif (await sent.status()).has_ended:
            return None
        await asyncio.sleep(2)


@pytest.mark.virtual_time
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("option", ["concurrency", "max_running", "max_running_per_key"])
async def test_a_deadlock_is_a_stall(way: str, option: str, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()
    queue = app.queue("reports", concurrency=1 if option == "concurrency" else 16, drain_s=0)
    limit = {} if option == "concurrency" else {option: 1}

    @queue.function(**limit)
    async def descend() -> None:
        await send_and_wait(way, descend.options(key="a"), descend.options(key="a"))

    async with app.test():
        await descend.options(key="a").send()
        await asyncio.sleep(45)
        assert not app.health()["progressing"]
        [warning] = list_warnings(caplog)
    assert f"the {option} that those need. {FIX}" in warning


@pytest.mark.parametrize(("own_process", "has_worker"), [(False, True), (True, False)])
async def test_synchronous_functions_that_poll_are_noticed(
    valkey: Server, own_process: bool, has_worker: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(polls, "SPAN_S_MIN", 0)
    monkeypatch.setattr(deadlocks, "CHECK_INTERVAL_S", 0.1)
    monkeypatch.setattr(deadlocks, "STALLED_S", 0.1)
    if has_worker:
        redirect(monkeypatch, valkey, None)
    app = RedBroker(valkey.url)
    queue = app.queue("reports", max_running_per_key=1)

    @queue.function(own_process=own_process, result=True)
    def report(job: Job, is_parent: bool) -> None:
        if is_parent:
            sent = report.options(key="a").blocking.send(is_parent=False)
            while not sent.status().has_ended:
                job.raise_if_cancelled()
                time.sleep(0.05)

    async with app:
        sent = await report.options(key="a").send(is_parent=True)
        try:
            await until(lambda: FIX in str(app.health()), 40)
        finally:
            await sent.cancel()
        await until(lambda: app.health()["progressing"], 40)


@pytest.mark.virtual_time
@pytest.mark.parametrize("way", ["status", "result", "final"])
@pytest.mark.parametrize("cause", ["other process", "delay", "own queue", "other key"])
async def test_a_wait_that_can_end_is_no_stall(
    valkey: Server, way: str, cause: str, caplog: pytest.LogCaptureFixture
) -> None:
    done = []

    def create_app(concurrency: int) -> tuple[RedBroker, Any, Any]:
        app = RedBroker(valkey.url)
        queue = app.queue("reports", concurrency=concurrency, max_running_per_key=1)
        chart_queue = app.queue("charts") if cause == "own queue" else queue

        @chart_queue.function
        async def chart() -> None:
            await asyncio.sleep(45)

        @queue.function(key="c")
        async def finish() -> None: ...

        @queue.function
        async def report() -> None:
            await send_and_wait(way, chart.options(key="b", delay=45 if cause == "delay" else None), finish)
            done.append(True)

        return app, report, chart

    first, report, _ = create_app(concurrency=2 if cause == "other key" else 1)
    second, _, chart = create_app(concurrency=1)
    async with second:
        if cause == "other key":
            await chart.options(key="b").send()
            await asyncio.sleep(1)
        async with first:
            caplog.clear()
            await report.options(key="a").send()
            await asyncio.sleep(105)
            assert done
            assert not list_warnings(caplog)


@pytest.mark.virtual_time
@pytest.mark.parametrize("delays_s", [[90], [30] * 3, [1] * 10 + [80]], ids=["once", "now and then", "at first"])
async def test_jobs_that_look_and_work_on_keep_their_slots(
    delays_s: list[int], caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker()
    queue = app.queue("reports", concurrency=2)
    events = []

    @queue.function(result=True)
    async def chart() -> None:
        events.append("chart")

    @queue.function
    async def report() -> None:
        await asyncio.sleep(1)
        sent = await chart.send()
        for delay_s in delays_s:
            await sent.status()
            await asyncio.sleep(delay_s)
        events.append("report")

    async with app.test():
        await asyncio.gather(report.send(), report.send())
        await asyncio.sleep(95)
    assert (events[0], len(events)) == ("report", 4)
    assert not list_warnings(caplog)


@pytest.mark.virtual_time
async def test_a_member_may_watch_its_set_for_a_cancel(caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()

    @app.queue("pages", concurrency=1, drain_s=0).function
    async def read(job: Job) -> None:
        while not (await job.set.status()).is_cancelled:  # noqa: ASYNC110
            await asyncio.sleep(2)

    async with app.test():
        async with read.open_set() as pages:
            await pages.add(read)
            await pages.add(read)
        await asyncio.sleep(45)
        assert not list_warnings(caplog)
