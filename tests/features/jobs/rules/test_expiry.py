"""A job that has not started by its `expires` is dropped and counted. Any other one runs as without the option."""

import asyncio
import logging
from datetime import UTC, date, datetime
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from redbroker import Job, JobError, RedBroker, Retry
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.jobs.app.endings import JobEndings
from redbroker.features.jobs.app.executor import JobExecutor
from redbroker.features.jobs.storage.activity import load_function_stats
from redbroker.features.jobs.storage.changes import QueueChanges
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

LONG_AGO = datetime(2001, 1, 1, tzinfo=UTC)


def count_expired(app: RedBroker) -> int:
    return int(app.health()["queues"][0]["expired"])


@pytest.mark.virtual_time
@pytest.mark.parametrize("through_worker", [False, True])
async def test_an_expired_job_is_dropped_and_counted(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, through_worker: bool
) -> None:
    if through_worker:
        redirect(monkeypatch, valkey, kafka=None)
    app = RedBroker(valkey.url)
    registry = CollectorRegistry()
    app.metrics(registry)
    started = []

    @app.queue("work").function(expires="1s", result=True)
    async def work(job: Job, name: str) -> None:
        started.append((name, job.headers))

    async with app.sending():
        late_jobs = [
            await work.send("default"),
            await work.options(unique="a").send("unique"),
            await work.options(delay="1s", expires=LONG_AGO).send("delayed"),
        ]
        await work.options(result=False).send("without result")
        cancelled = await work.send("cancelled")
        await cancelled.cancel()
        timely = await work.options(expires=None).send("timely")
    await asyncio.sleep(3)
    async with app:
        await timely.result()
        for job in late_jobs:
            with pytest.raises(JobError, match="has expired"):
                await job.result()
            status = await job.status()
            assert status and (status.state, status.attempt, status.error) == ("expired", 0, None)
            assert status.has_ended and not await job.cancel()
        await until(lambda: count_expired(app) == 4)
        assert registry.get_sample_value("redbroker_client_jobs_expired_total", {"queue": "work"}) == 4
        assert app.health()["queues"][0]["dead"] == 0
        assert started == [("timely", [])]
        again = await work.options(unique="a", expires="1h").send("again")
        await again.result()
        if not through_worker:
            await asyncio.sleep(5)
            engine: Any = app.connection.engine
            [row] = await load_function_stats(engine, "work")
            assert (row["succeeded"], row["failed"], row["expired"]) == (2, 0, 4)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("limited", ["queue", "function"])
async def test_expired_jobs_use_no_permit_of_a_rate(limited: str) -> None:
    app = RedBroker()
    queue = app.queue("work", partitions=1, rate="1/m" if limited == "queue" else None)
    started = []

    @queue.function(rate="1/m" if limited == "function" else None)
    async def work(number: int) -> None:
        started.append(number)

    async with app.test() as t:
        for number in range(20):
            await work.options(expires="30s").send(number)
        await work.send(20)
        await t.advance(60)
        assert (started, count_expired(app)) == ([0, 20], 19)


@pytest.mark.virtual_time
async def test_a_job_that_a_stop_has_interrupted_does_not_expire(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    attempts = []

    @app.queue("work", drain_s=1).function(expires="10s", result=True)
    async def work(job: Job) -> None:
        attempts.append(job.attempt)
        await asyncio.sleep(20)

    async with app:
        sent = await work.send()
        await until(lambda: attempts)
    await asyncio.sleep(15)
    async with app:
        await sent.result(timeout_s=60)
    assert attempts == [1, 2]


@pytest.mark.virtual_time
@pytest.mark.parametrize("through_worker", [False, True])
@pytest.mark.parametrize("expires", ["10s", None])
async def test_an_expired_job_gives_its_unique_key_to_a_new_one(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, through_worker: bool, expires: str | None
) -> None:
    if through_worker:
        redirect(monkeypatch, valkey, kafka=None)
    app = RedBroker(valkey.url)
    started = []

    @app.queue("work").function(expires="10s", retry=Retry(backoff_s="10m"))
    async def work(name: str) -> None:
        started.append(name)
        raise ValueError

    send = work.options(unique="a").send
    async with app.sending():
        await send("late")
        assert not (await send("duplicate")).is_new
        await asyncio.sleep(11)
        assert (await work.options(unique="a", expires=expires).send("new")).is_new
    async with app:
        await asyncio.sleep(20)
        assert not (await send("duplicate of one that has started")).is_new
    assert started == ["new"]


@pytest.mark.virtual_time
async def test_a_job_that_has_expired_in_an_outage_gives_its_unique_key_to_a_new_one(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    started = []

    @app.queue("work").function(retry=Retry(outage_on=(ConnectionError,)))
    async def work() -> None:
        started.append(True)
        raise ConnectionError

    async with app:
        await work.options(unique="a", expires="30s").send()
        await until(lambda: started)
    async with app.sending():
        assert not (await work.options(unique="a").send()).is_new
        await asyncio.sleep(31)
        assert (await work.options(unique="a").send()).is_new


async def test_a_job_that_is_being_dropped_gives_its_unique_key_to_a_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker()
    started = []
    expire = JobEndings.expire

    @app.queue("work").function
    async def work(name: str) -> None:
        started.append(name)

    async def send_and_expire(*args: Any) -> None:
        await work.options(unique="a").send("new")
        await expire(*args)

    monkeypatch.setattr(JobEndings, "expire", send_and_expire)
    async with app.test() as t:
        await work.options(unique="a", expires=LONG_AGO).send("late")
        await t.settle()
    assert started == ["new"]


async def test_jobs_expire_while_they_wait_for_an_outage() -> None:
    app = RedBroker()
    is_away = True
    done = []

    @app.queue("work").function(retry=Retry(outage_on=(ConnectionError,)))
    async def work(number: int) -> None:
        if is_away:
            raise ConnectionError
        done.append(number)

    async with app.test() as t:
        for number in range(30):
            await work.options(expires="10s" if number % 2 else None).send(number)
        await t.advance(20)
        is_away = False
        await t.advance(20)
        assert (sorted(done), count_expired(app)) == (list(range(0, 30, 2)), 15)
        assert t.failures


@pytest.mark.parametrize("expires", [0, -1, "5", True, datetime(2040, 1, 1), date(2040, 1, 1)])
async def test_a_wrong_value_is_rejected(expires: Any) -> None:
    queue = RedBroker().queue("work")
    with pytest.raises(ValueError, match="expires = "):
        queue.function(expires=expires)
    async with queue.app.test():
        with pytest.raises(ValueError, match="expires = "):
            await queue.send(b"", expires=expires)


async def test_a_function_and_a_schedule_need_a_duration() -> None:
    queue: Any = RedBroker().queue("work")
    with pytest.raises(ValueError, match="pass a duration"):
        queue.function(expires=LONG_AGO)
    with pytest.raises(ValueError, match="pass a duration"):
        queue.every("1h", b"", unique="a", expires=LONG_AGO)
    async with queue.app.test():
        with pytest.raises(ValueError, match="pass a duration"):
            await queue.send(b"", every="1h", unique="a", expires=LONG_AGO)


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_back_in_time", [False, True])
async def test_a_job_that_is_locked_after_an_outage_keeps_its_key_only_if_it_runs(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, is_back_in_time: bool
) -> None:
    app = RedBroker(valkey.url)
    started = []
    are_new = []
    run_job = JobExecutor.run_job

    @app.queue("work").function(retry=Retry(outage_on=(ConnectionError,)))
    async def work(name: str) -> None:
        started.append(name)
        if is_back_in_time and len(started) == 2:
            await asyncio.sleep(30)
            are_new.append((await work.options(unique="a").send("new")).is_new)
        elif name == "old":
            raise ConnectionError

    async def send_and_run(executor: JobExecutor, job: Any, dispatcher: Any) -> None:
        if executor._processor.has_expired(job):
            are_new.append((await work.options(unique="a").send("new")).is_new)
        await run_job(executor, job, dispatcher)

    monkeypatch.setattr(JobExecutor, "run_job", send_and_run)
    async with app:
        await work.options(unique="a", expires="20s").send("old")
        await asyncio.sleep(60)
    assert are_new == [not is_back_in_time]
    assert started[-1] == ("old" if is_back_in_time else "new")


@pytest.mark.parametrize("expires", [None, "1h", LONG_AGO])
async def test_duplicates_load_the_owner_once_and_survive_a_failed_read(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, expires: Any
) -> None:
    queue = RedBroker(valkey.url).queue("work")
    load = QueueChanges._load_unfinished
    loads = []

    async def fail_once(*args: Any) -> Any:
        loads.append(args)
        if len(loads) == 1:
            raise KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR, "as planned")
        return await load(*args)

    monkeypatch.setattr(QueueChanges, "_load_unfinished", fail_once)
    async with queue.app.sending():
        await queue.send(b"", unique="a", expires=expires)
        are_new = [(await queue.send(b"", unique="a")).is_new for _ in range(5)]
    assert are_new == [False, expires is LONG_AGO, False, False, False]
    assert len(loads) == 2 + sum(are_new)
