"""Any process finds a job by its id: its state, progress and result. It can also cancel it."""

import asyncio
import contextlib
import re
import threading
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any
from unittest import mock

import pytest

from redbroker import Job, JobError, JobStatus, KafkaError, RedBroker, Retry, TryAgain
from redbroker.base.errors import ErrorCode
from redbroker.features.jobs.app import sent_job
from redbroker.features.jobs.app.attempt import Attempt
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.results import Results
from tests.support.apps import instance_of
from tests.support.errors import error_of
from tests.support.failures import configured
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@dataclass
class Report:
    pages: int


class Service:
    """An app with functions that run until the test lets them end."""

    def __init__(self, url: str | None = None, **options: Any) -> None:
        self.app = RedBroker(url)
        self.queue = self.app.queue("work", **({"retry": Retry(attempts=2, backoff_s=60), "drain_s": 0} | options))
        self.go = threading.Event()
        self.seen = list[str]()

        @self.queue.function(result=True)
        async def export(job: Job, pages: int) -> Report:
            self.seen.append("began")
            job.report_progress("half")
            try:
                await until(self.go.is_set, 60)
            except asyncio.CancelledError:
                self.seen.append("stopped")
                raise
            if pages < 0:
                raise ValueError("no pages")
            job.report_progress("all")
            return Report(pages)

        @self.queue.function(result=True)
        def plain(job: Job, checks: bool) -> str:
            job.report_progress("half")
            while not self.go.wait(0.01):
                if checks:
                    job.raise_if_cancelled()
            return "done"

        self.export = export
        self.plain = plain


@pytest.fixture
async def web(valkey: Server) -> AsyncIterator[RedBroker]:
    """A process that knows neither the queue nor its functions."""
    async with RedBroker(valkey.url) as app:
        yield app


async def reaches(app: RedBroker, id: str, state: str, progress: Any = ...) -> JobStatus:
    async def reached() -> bool:
        status = await app.job(id).status()
        return status is not None and status.state == state and progress in (..., status.progress)

    await until(reached, 4)  # less than the pause in which a worker asks without a notification
    return await app.job(id).status()


async def test_another_process_sees_each_state(valkey: Server, web: RedBroker) -> None:
    service = Service(valkey.url)
    async with service.app.sending():
        now = await service.export.send(3)
        later = await service.export.options(delay="1h").send(3)
        failing = await service.export.send(-1)
    assert re.fullmatch("[0-9a-f]{16}", now.id)
    assert await web.job(now.id).status() == JobStatus(now.id, "work", "export", "waiting")
    assert (await web.job(later.id).status()).state == "delayed"
    async with service.app:
        assert (await reaches(web, now.id, "running", "half")).attempt == 1
        service.go.set()
        assert await web.job(now.id).result() == {"pages": 3}
        assert await service.app.job(now.id).status() == JobStatus(
            now.id, "work", "export", "succeeded", 1, "all", Report(3)
        )
        retrying = await reaches(web, failing.id, "retrying")
        assert (retrying.error, retrying.has_ended) == ("ValueError: no pages", False)
    assert not await web.job(now.id).cancel()
    assert (await asyncio.to_thread(web.job(now.id).blocking.status)).has_ended


@pytest.mark.parametrize("id", ["0123456789abcdef", "", "work/0/0", "}{x", "\ud800", "a" * 100_000, None], ids=type)
async def test_ids_of_no_job(id: Any) -> None:
    app = RedBroker()
    async with app.test():
        assert (await app.job(id).status(), await app.job(id).cancel()) == (None, False)
        with pytest.raises(JobError, match="no job with this id"):
            await app.job(id).result()


async def test_a_job_is_kept_as_long_as_its_sender_says() -> None:
    service = Service()
    service.go.set()
    async with service.app.test() as t:
        hour = await service.export.send(1)
        day = await service.export.options(result="1d").send(-1)
        late = await service.export.options(delay="90d").send(1)
        await t.advance(3700)
        assert await hour.status() is None
        assert await day.status() == JobStatus(
            day.id, "work", "export", "failed", 2, "half", None, "ValueError: no pages"
        )
        await t.advance(60 * 86_400)
        assert (await day.status(), (await late.status()).state) == (None, "delayed")
        with pytest.raises(RuntimeError, match="Fix: send it with result=True"):
            await (await service.export.options(result=False).send(1)).status()


@pytest.mark.parametrize(
    "options", [{}, {"delay": 0.001}, {"delay": 60}, {"unique": "a"}, {"unique": "a", "delay": 60}]
)
async def test_a_cancelled_job_does_not_start_and_leaves_nothing(valkey: Server, web: RedBroker, options: Any) -> None:
    service = Service(valkey.url)
    service.go.set()
    async with service.app.sending():
        sent = await service.export.options(**options).send(1)
        engine = service.app.connection.engine
        await asyncio.sleep(0.01)
        await engine.log.append_due(engine.topics.all()["work"], 0)
        waiting = asyncio.ensure_future(web.job(sent.id).result())
        assert [await web.job(sent.id).cancel() for _ in range(2)] == [True, True]
        with pytest.raises(JobError, match="was cancelled"):
            await waiting
        assert await engine.delayed.count(engine.topics.all()["work"], 0) == 0
    async with service.app:
        other = await service.export.options(unique="a").send(2)
        assert other.is_new
        await other.result()
        await until(lambda: valkey.command("PTTL", f"rb:{{r:{sent.id}}}:result") <= 3_600_000)
    assert (service.seen, (await web.job(sent.id).status()).state) == (["began"], "cancelled")


async def test_cancelling_by_the_unique_text_and_by_an_old_id() -> None:
    service = Service()
    async with service.app.test():
        send = service.export.options(unique="a", delay=60).send
        first = await send(1)
        assert await service.queue.cancel("a")
        second = await send(2)
        assert await first.cancel()
        assert [(await each.status()).state for each in (first, second)] == ["cancelled", "delayed"]


async def test_running_jobs_are_stopped(valkey: Server, web: RedBroker) -> None:
    service = Service(valkey.url, retry=Retry(backoff_s=0))
    async with service.app:
        jobs = [await service.export.send(1), await service.plain.send(True), await service.plain.send(False)]
        for each in jobs:
            await reaches(web, each.id, "running", "half")
        await asyncio.sleep(0.2)  # now they wait for a notification
        assert [await web.job(each.id).cancel() for each in jobs] == [True] * 3
        for each in jobs[:2]:
            assert (await reaches(web, each.id, "cancelled")).attempt == 1
        assert (await jobs[2].status()).state == "running", "its thread cannot be stopped"
        service.go.set()
        assert await jobs[2].result() == "done"
        assert (await jobs[2].status()).state == "succeeded"
        health = service.app.health()["queues"][0]
    assert (service.seen, health["retried"], health["dead"]) == (["began", "stopped"], 0, 0)


async def test_a_job_that_waits_for_its_next_attempt_or_fails_just_then_is_cancelled() -> None:
    app = RedBroker()
    runs = list[bool]()

    @app.queue("work").function(result=True)
    async def failing(job: Job, cancels: bool) -> None:
        runs.append(cancels)
        if cancels:
            assert await app.job(job.id).cancel()
        raise TryAgain("1m")

    async with app.test() as t:
        jobs = [await failing.send(False), await failing.send(True)]
        await t.settle()
        assert [(await each.status()).state for each in jobs] == ["retrying", "cancelled"]
        assert await jobs[0].cancel()
        await t.advance(600)
        assert (runs, await t.records("work.dlq"), (await jobs[0].status()).state) == ([False, True], [], "cancelled")


@pytest.mark.parametrize("dies", [False, True])
@pytest.mark.virtual_time
async def test_a_job_counts_as_running_only_while_a_process_has_it(
    valkey: Server, web: RedBroker, monkeypatch: pytest.MonkeyPatch, dies: bool
) -> None:
    service = Service(valkey.url, lock=1.5 if dies else 60)
    if dies:
        monkeypatch.setattr(Attempt, "store_returned", mock.AsyncMock())  # it stores nothing at its end
    async with service.app:
        jobs = [await service.export.send(1) for _ in range(2)]
        await reaches(web, jobs[1].id, "running")
        await asyncio.sleep(2 * dies)
        assert (await jobs[0].status()).state == "running"
    assert await web.job(jobs[1].id).cancel()
    await reaches(web, jobs[0].id, "retrying" if dies else "waiting")  # a stop takes no attempt
    await reaches(web, jobs[1].id, "cancelled")
    with pytest.raises(JobError, match="was cancelled"):
        await web.job(jobs[1].id).result(3)
    service.go.set()
    async with service.app:
        await jobs[0].result()
        await until(instance_of(service.app).jobs[0].is_settled)
    assert service.seen.count("began") == 3


async def test_an_exception_that_cannot_be_changed_keeps_its_class() -> None:
    @dataclass(frozen=True)
    class Declined(Exception):
        code: int

    app = RedBroker()

    @app.queue("work", retry=Retry(attempts=1)).function(result=True)
    async def pay() -> None:
        raise Declined(1)

    async with app.test():
        with pytest.raises(JobError, match="Declined: 1"):
            await (await pay.send()).result()


async def test_progress_is_stored_rarely_and_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker()
    notes = list[Any]()
    note = Results.note
    monkeypatch.setattr(Results, "note", lambda *args, **fields: notes.append(fields) or note(*args, **fields))

    @app.queue("work").function(result=True)
    def count(job: Job) -> None:
        for wrong in "x" * 70_000, object():
            with pytest.raises(ValueError, match="Fix: "):
                job.report_progress(wrong)
        for number in range(20_001):
            job.report_progress(number)

    async with app.test():
        began_s = time.monotonic()
        sent = await count.send()
        await sent.result()
        assert (await sent.status()).progress == 20_000
    assert len(notes) <= 3 + (time.monotonic() - began_s) * 10


async def test_a_dead_letter_that_is_sent_again_keeps_its_id() -> None:
    app = RedBroker()
    broken = [True]
    numbers = app.queue("numbers", value=int, retry=Retry(attempts=1))

    @numbers.worker
    async def double(number: int) -> Any:
        return 1 / 0 if broken else object()

    async with app.test() as t:
        sent = await numbers.send(1, result=True)
        await t.settle()
        assert (await app.job(sent.id).status()).state == "failed"
        [letter] = await t.records("numbers.dlq")
        broken[:] = []
        await t.send("numbers", 1, headers=letter.headers)
        status = await app.job(sent.id).status()
        assert (status.state, status.function, status.result) == ("succeeded", "", None)
        assert "its result cannot be stored" in status.error


async def test_jobs_of_a_transaction_are_found_and_cancelled() -> None:
    service = Service()
    ids = list[str]()

    @service.app.topic("orders", value=int).subscribe(group="g", exactly_once=True)
    async def handle(number: int) -> None:
        ids.extend([(await service.export.options(delay=delay).send(number)).id for delay in (None, 60)])

    async with service.app.test(queues=[]) as t:
        await t.send("orders", 1)
        jobs = [service.app.job(each) for each in ids]
        assert [(await each.status()).state for each in jobs] == ["waiting", "delayed"]
        assert [await each.cancel() and (await each.status()).state for each in jobs] == ["cancelled"] * 2


@pytest.mark.virtual_time
async def test_a_job_that_has_ended_without_a_result_has_failed(valkey: Server, web: RedBroker) -> None:
    service = Service(valkey.url)
    async with service.app.sending():
        trimmed = await service.export.send(1)
        lost = await service.export.send(2)
    await web.connection.engine.topics.reload()
    await web.connection.engine.log.trim([(web.connection.engine.topics.all()["work"], 0, 1)])
    assert "it was deleted" in (await reaches(web, trimmed.id, "failed")).error
    assert not await web.job(trimmed.id).cancel()
    await web.connection.engine.topics.delete("work")
    assert "its topic was deleted" in (await reaches(web, lost.id, "failed")).error
    with pytest.raises(JobError, match="its topic was deleted"):
        await web.job(lost.id).result(5)


async def test_without_redis_a_question_fails_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sent_job, "REQUEST_TIMEOUT_S", 0.3)
    with Server() as server:
        async with RedBroker(server.url) as app:
            server.kill()
            for ask in app.job("0" * 16).status, app.job("0" * 16).cancel:
                with pytest.raises(KafkaError) as error:
                    await ask()
                assert "delivery_timeout_ms" not in str(error.value)


async def test_a_job_that_ends_while_redis_is_full_is_not_repeated(
    valkey: Server, web: RedBroker, caplog: pytest.LogCaptureFixture
) -> None:
    is_remote = web.connection.engine.is_remote
    lock_s = 3 if is_remote else 60  # a job whose result was dropped is shown as running until its lock ends
    service = Service(valkey.url, drain_s=2, lock=lock_s)
    with contextlib.ExitStack() as full:
        async with service.app:
            job = await service.export.send(3)
            await reaches(web, job.id, "running")
            full.enter_context(configured(valkey, "maxmemory", "1"))
            service.go.set()
    # A worker stores no result once it has measured that Redis is so far above `maxmemory`.
    is_dropped = is_remote and "its result was not stored" in caplog.text
    async with service.app:
        await reaches(web, job.id, "failed" if is_dropped else "succeeded")
    assert service.seen == ["began"]


async def test_a_large_result_waits_while_redis_is_full(valkey: Server, web: RedBroker) -> None:
    with configured(valkey, "maxmemory", "1"):
        await web.connection.engine.part(JobParts).results.store("small", bytes(4_096))
        assert (
            await error_of(web.connection.engine.part(JobParts).results.store("large", bytes(4_097)))
            is ErrorCode.KAFKA_STORAGE_ERROR
        )


@pytest.mark.virtual_time
async def test_a_cancellation_that_no_replica_has_confirmed_can_be_repeated(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = RedBroker(valkey.url, acks=1)
    queue = app.queue("q")
    async with app.sending():
        monkeypatch.setattr(type(app.connection.engine.durability), "required_copies", lambda *_: 2)
        began_s = asyncio.get_running_loop().time()
        first = await queue.send(b"x", result=True, delay="1h", unique="u")
        assert asyncio.get_running_loop().time() < began_s + 1  # acks=1 waits for no replica
        assert await error_of(first.cancel()) is ErrorCode.REQUEST_TIMED_OUT
        monkeypatch.setattr(type(app.connection.engine.durability), "required_copies", lambda *_: 1)
        assert await first.cancel()
        assert (await queue.send(b"y", unique="u")).is_new
