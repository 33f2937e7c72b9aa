"""The retry of a handler does not send its jobs again, unless it would miss one."""

from typing import Any

import pytest

from redbroker import Context, Job, RedBroker, Retry
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "options", [{}, {"delay": "1m"}, {"unique": "one"}, {"result": True}, {"expires": "1h"}, {"timeout_s": 5}], ids=str
)
async def test_a_retry_gets_the_handles_of_equal_jobs_and_sends_the_others(options: dict[str, Any]) -> None:
    app = RedBroker()
    ran = []
    ids = set()
    mails = app.queue("mails", value=str, partitions=5)
    mails.worker(lambda text: ran.append(text))

    @app.topic("orders").subscribe(group="billing")
    async def bill(order: bytes, ctx: Context) -> None:
        job = await mails.send("thanks", **options)
        ids.add((job.id, job.is_new))
        await mails.send(f"attempt {ctx.attempt}", delay=1)
        await mails.send("later", delay=ctx.attempt)
        if ctx.attempt < 3:
            raise ValueError

    async with app.test() as t:
        await t.send("orders", b"")
        await t.advance(100)
        assert sorted(ran) == ["attempt 1", "attempt 2", "attempt 3", *["later"] * 3, "thanks"]
        assert len(ids) == 1
        assert len(t.failures) == 2


@pytest.mark.parametrize("way", ["before", "after", "by its handle", "another key"])
async def test_a_job_that_the_handler_has_cancelled_is_sent_again(way: str) -> None:
    app = RedBroker()
    ran = []
    ids = set()
    mails = app.queue("mails", value=str)
    mails.worker(lambda text: ran.append(text))

    @app.topic("orders").subscribe(group="billing")
    async def bill(order: bytes, ctx: Context) -> None:
        if way in ("before", "another key"):
            await mails.cancel("reminder" if way == "before" else "other")
        job = await mails.send("pay", unique="reminder", delay="1m", result=True)
        ids.add(job.id)
        if ctx.attempt == 1:
            if way == "after":
                await mails.cancel("reminder")
            elif way == "by its handle":
                await app.job(job.id).cancel()
            raise ValueError

    async with app.test() as t:
        await t.send("orders", b"")
        await t.advance(100)
        assert ran == ["pay"]
        assert len(ids) == (1 if way == "another key" else 2)
        assert len(t.failures) == 1


async def test_a_job_whose_result_the_handler_needs_is_sent_again_until_it_succeeds(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    ran = []
    results = []

    @app.queue("prices", retry=Retry(attempts=1)).function(result=True)
    async def find_price() -> int:
        ran.append(1)
        if len(ran) == 1:
            raise ValueError
        return len(ran)

    @app.topic("orders", partitions=1).subscribe(group="billing", retry=Retry(backoff_s=0))
    async def bill(order: bytes, ctx: Context) -> None:
        job = await find_price.send()
        results.append(await job.result())
        if ctx.attempt < 3:
            raise ValueError

    async with app:
        await app.send("orders", b"")
        await until(lambda: len(results) == 2)
    assert results == [2, 2]


async def test_the_retry_of_a_job_sends_again() -> None:
    app = RedBroker()
    events = app.topic("events", value=str)
    mails = app.queue("mails", value=str)

    @mails.worker
    async def deliver(text: str, job: Job) -> None:
        await events.send(text)
        if job.attempt == 1:
            raise ValueError

    async with app.test() as t:
        await mails.send("hello")
        await t.advance(100)
        assert await t.sent(events) == ["hello", "hello"]
        assert len(t.failures) == 1
