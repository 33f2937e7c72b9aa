"""Queues with many functions."""

import asyncio
import logging
import threading
from datetime import date
from typing import Any
from unittest import mock

import pytest

from redbroker import Job, RedBroker, Retry
from redbroker.features.jobs.app import fetcher, job_processor, options
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow


def causes(letters: list[Any]) -> list[str]:
    return [dict(each.headers)["redbroker-cause"].decode() for each in letters]


async def test_each_function_gets_its_jobs() -> None:
    app = RedBroker()
    seen = list[Any]()
    work = app.queue("work")

    @work.function
    def resize(image: int, width: int = 800) -> None:
        """Makes it smaller."""
        seen.append((image, width))

    @work.function(name="mail", result=True)
    async def send_mail(job: Job, day: date) -> date:
        seen.append((job.function, job.attempt, job.key))
        return day

    async with app.test() as t:
        await resize.send(7, width=100)
        await t.settle()
        await asyncio.to_thread(resize.options(delay="1h").blocking.send, 8)
        sent = await send_mail.options(key="ann").send(date(2026, 1, 2))
        assert await sent.result() == date(2026, 1, 2)
        assert await t.jobs(resize) == [{"image": 7, "width": 100}, {"image": 8}]
        await t.advance(3600)
        await t.send("work", b'{"arguments": {"image": 1}, "function": "resize"}')  # from another language
    assert seen.pop() == (1, 800)
    assert seen == [(7, 100), ("mail", 1, "ann"), (8, 800)]
    resize(9)
    assert await send_mail(day=date.min) == date.min
    assert seen[3:] == [(9, 800), ("mail", 1, None)]
    assert (resize.__name__, resize.__doc__) == ("resize", "Makes it smaller.")
    with mock.patch.object(resize, "send") as send:
        await resize.send(1)
    send.assert_awaited_once_with(1)
    with mock.patch.object(resize.blocking, "send") as send:
        resize.blocking.send(1)
    send.assert_called_once_with(1)
    with pytest.raises(AttributeError, match=r"Fix: `\.blocking\.send"):
        resize.delay(1)


async def test_each_function_has_its_own_retry_time_limit_priority_and_schedule() -> None:
    app = RedBroker()
    seen = list[str]()
    work = app.queue("work", retry=Retry(attempts=2), priorities=True)

    def failing(name: str, **options: Any) -> Any:
        async def function() -> None:
            seen.append(name)
            await asyncio.sleep(60 if "timeout_s" in options else 0)
            raise ValueError(name)

        return work.function(name=name, **options)(function)

    once = Retry(attempts=1)
    functions = [failing("default"), failing("seven", retry=Retry(attempts=7), priority="low")]
    functions.append(failing("slow", retry=once, timeout_s=5))
    failing("nightly", retry=once, every="0 3 * * *", result=True)
    async with app.test() as t:
        for each in functions:
            await each.send()
        assert await t.sent("work.low") == [b'{"function":"seven","arguments":{}}']
        await t.advance(2 * 86_400)
        assert sorted(seen) == ["default"] * 2 + ["nightly"] * 2 + ["seven"] * 7 + ["slow"]
        assert sum("took longer than timeout_s (5)" in each for each in causes(await t.records("work.dlq"))) == 1


async def test_functions_share_the_threads_of_their_queue() -> None:
    app = RedBroker()
    threads = set[threading.Thread]()
    work = app.queue("work", concurrency=1)
    functions = [work.function(name=f"f{n}")(lambda: threads.add(threading.current_thread())) for n in range(20)]
    async with app.test() as t:
        await asyncio.gather(*(each.send() for each in functions))
        await t.settle()
        assert (app.health()["queues"][0]["handled"], len(threads)) == (20, 1)


async def test_only_the_chosen_queues_run() -> None:
    app = RedBroker()
    seen = list[str]()
    functions = [app.queue(name).function(name="f")(lambda text: seen.append(text)) for name in ("a", "b")]
    async with app.test(queues=["b"]) as t:
        await asyncio.gather(functions[0].send("a"), functions[1].send("b"))
        await t.settle()
        assert (seen, await t.jobs(functions[0])) == (["b"], [{"text": "a"}])
    with pytest.raises(ValueError, match="no functions for the queue 'c', only for: a, b"):
        app.run(queues=["c"])


async def test_two_versions_work_side_by_side(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """A job that the old version cannot run loses no attempt there, although it has only one."""
    monkeypatch.setattr(job_processor, "UNKNOWN_DELAY_MS", 20)
    old = RedBroker(valkey.url)
    new = RedBroker(valkey.url)
    seen = list[Any]()
    old_queue, new_queue = (each.queue("work", retry=Retry(attempts=1)) for each in (old, new))

    @old_queue.function(name="delete")
    async def old_delete(user: int) -> None:
        seen.append(("old", user))

    @new_queue.function
    async def delete(job: Job, dry_run: bool = False, *, user: int) -> None:
        seen.append(("new", user, dry_run, job.attempt))

    @new_queue.function
    async def restore(job: Job) -> None:
        seen.append(("restore", job.attempt))

    returned = mock.Mock(wraps=job_processor.UnknownCall.__str__)
    monkeypatch.setattr(job_processor.UnknownCall, "__str__", lambda self: returned(self))
    async with old:
        async with new.sending():
            await asyncio.gather(delete.send(user=1), delete.send(True, user=2), restore.send())
        await until(lambda: returned.call_count > 50)  # more often than any job has attempts
        await old_delete.options(delay=0.5).send(3)
    assert seen == [("old", 1)]
    async with new:
        await until(lambda: len(seen) == 4)
    assert set(seen[1:]) == {("new", 2, True, 1), ("new", 3, False, 1), ("restore", 1)}


async def test_a_job_that_no_version_knows_fails_after_an_hour(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_processor, "UNKNOWN_DELAY_MS", 600_000)
    monkeypatch.setattr(job_processor, "UNKNOWN_DELAY_MS_MAX", 600_000)
    app = RedBroker()
    known = app.queue("work").function(name="known")(lambda: None)
    async with app.test() as t:
        await t.send("work", b'{"function":"gone","arguments":{}}', timestamp_ms=t.clock.now_ms() - 7_200_000)
        await t.send("work", b"no job")
        assert await t.jobs(known) == []
        await t.advance(3500)
        assert [each[:36] for each in causes(await t.records("work.dlq"))] == ["ValueError: The queue has functions,"]
        await t.advance(200)
        assert (
            causes(await t.records("work.dlq"))[1] == "UnknownCall: Queue work has no function 'gone' in this process."
        )
    assert sum("wait an hour" in text for _, level, text in caplog.record_tuples if level == logging.WARNING) == 1


async def test_a_schedule_that_the_code_has_lost_is_reported(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    for every in "1h", "1h", None:
        app = RedBroker(valkey.url)
        app.queue("work").function(name="clean", every=every)(lambda: None)
        async with app:
            assert ("Fix: redbroker queue cancel work clean" in caplog.text) == (every is None)


KILLER = """
import asyncio, os, sys
from redbroker import RedBroker, Retry

app = RedBroker(sys.argv[1])
work = app.queue("work", lock=1, retry=Retry(attempts=20))

@work.function(retry=Retry(attempts=3))
async def job(number: int):
    if number == 3:
        print("killed", flush=True)
        os._exit(1)
    await asyncio.sleep(0.2)

app.run()
"""


async def test_a_job_that_kills_its_process_has_only_the_attempts_of_its_function(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    killed = 0
    function = app.queue("work").function(name="job", result=True)(lambda number: None)
    async with app.sending():
        jobs = [await function.send(number) for number in range(6)]
        ended = asyncio.ensure_future(asyncio.gather(*(each.result(100) for each in jobs), return_exceptions=True))
        while not ended.done():
            process = await asyncio.create_subprocess_exec(*WARM, "-c", KILLER, valkey.url, stdout=-1)
            output = asyncio.ensure_future(process.communicate())
            await asyncio.wait({ended, output}, return_when=asyncio.FIRST_COMPLETED)
            if process.returncode is None:
                process.kill()
            killed += (await output)[0].count(b"killed")
    results = ended.result()
    assert str(results.pop(3)).startswith(
        "UnfinishedJob: The job has no attempt left, and Redis has no result of attempt 3"
    )
    assert (results, killed) == ([None] * 5, 3)


def test_wrong_declarations_name_the_fix() -> None:
    app = RedBroker()
    work = app.queue("work", concurrency=2)
    typed = app.queue("typed", value=int)
    plain = app.queue("plain")

    def function(image: int) -> None: ...

    declared = work.function(function)
    plain.worker(function)
    for declare, text in (
        (lambda: work.function(function), "has a function 'function' already. Fix: function\\(name=\"…\"\\)"),
        (lambda: work.worker(function), "are for its functions"),
        (lambda: typed.function(function), "Fix: remove value="),
        (lambda: plain.function(function), "has a worker already"),
        (lambda: work.function(lambda: None), "'<lambda>' is no name"),
        (lambda: work.function("resize"), "Fix: @queue.function\\(name='resize'\\)"),
        (lambda: work.function(priority="high"), "priorities=True"),
        (lambda: work.function(result="soon"), "result = 'soon' is wrong"),
        (lambda: work.function(name="a", retry=3)(function), "it is a Retry"),
        (lambda: work.function(name="a", every="1h")(function), "missing a required argument: 'image'"),
        (lambda: declared.options(countdown=3), "countdown is no option of a job. Fix: use one of at, delay"),
        (lambda: app.queue("more", concurrency=0), "concurrency = 0 is wrong"),
    ):
        with pytest.raises((TypeError, ValueError), match=text):
            declare()


@pytest.mark.virtual_time
async def test_jobs_of_an_unknown_function_hold_up_no_other(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are due again faster than they are returned, and are more than may be in flight."""
    monkeypatch.setattr(job_processor, "UNKNOWN_DELAY_MS_MAX", 15)
    monkeypatch.setattr(fetcher, "PREFETCH_MAX", 0)
    lock = fetcher.JobFetcher._lock_jobs

    async def slowly(self: fetcher.JobFetcher, max_jobs: int) -> bool:
        await asyncio.sleep(0.02)
        return await lock(self, max_jobs)

    monkeypatch.setattr(fetcher.JobFetcher, "_lock_jobs", slowly)
    monkeypatch.setattr(options, "IN_FLIGHT_MAX", 50)
    app = RedBroker(valkey.url)
    known = app.queue("work").function(name="known", result=True)(lambda: 7)
    async with app.sending():
        await asyncio.gather(*(app.send_bytes("work", b'{"function":"new","arguments":{}}') for _ in range(200)))
        sent = await known.send()
    async with app:
        assert await app.job(sent.id).result(5) == 7


@pytest.mark.virtual_time
async def test_a_schedule_runs_once_after_each_deploy_or_the_log_says_that_it_stays(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    async def deploy(**declared: Any) -> tuple[int, str]:
        app = RedBroker(valkey.url)
        runs = []
        queue = app.queue("work", priorities=True)
        queue.function(name="other")(lambda: None)

        async def bill() -> None:
            runs.append(1)

        if declared:
            queue.function(**declared)(bill)
        caplog.clear()
        async with app:
            await asyncio.sleep(0.5)
            runs.clear()
            await asyncio.sleep(30)
        return len(runs), "".join(each for each in caplog.messages if "earlier schedule" in each)

    assert await deploy(every="10s") == await deploy(every="10s", priority="high") == (3, "")
    runs, warning = await deploy(name="bill")
    assert (runs, "bill has no every=" in warning) == (3, True)
    assert (await deploy())[1].endswith(
        "is not in this process, but its earlier schedule continues. Fix: redbroker queue cancel work bill"
    )
