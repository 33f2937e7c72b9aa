"""Who waits for the result of a job learns soon that it can no longer come, and why."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from redbroker.admin.over_redis import OverRedis
from redbroker.app.app import RedBroker
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine.shares.delayed import new_id
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits
from redbroker.features.jobs.admin.queues import cancel_job
from redbroker.features.jobs.app.job_results import JobError
from redbroker.features.jobs.app.queue import Queue
from redbroker.features.jobs.app.sent_job import SentJob
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.repeated import call_with_retries
from tests.support.servers import Server

pytestmark = pytest.mark.slow


SOON_S = 8.0


@pytest.fixture
async def jobs(valkey: Server) -> AsyncIterator[Queue[str]]:
    """A queue without a worker."""
    app = RedBroker(valkey.url)
    queue = app.queue("jobs", value=str, partitions=1)
    async with app:
        yield queue


async def reason(sent: SentJob, then: Callable[[], Awaitable[object]] | None = None) -> str:
    """Why a job has no result. `then` happens during the wait."""
    began_s = time.monotonic()
    waiting = asyncio.create_task(sent.result(60))
    await asyncio.sleep(0.1)
    assert not waiting.done()
    if then is not None:
        await then()
    with pytest.raises(JobError) as error:
        await waiting
    assert time.monotonic() - began_s < SOON_S
    assert str(error.value).startswith(f"Job {sent.id} of queue jobs ")
    return str(error.value)


@pytest.mark.virtual_time
async def test_a_cancelled_job(jobs: Queue[str]) -> None:
    engine = jobs.app.connection.engine
    topic = engine.topics.all()["jobs"]
    for cancel in (lambda: jobs.cancel("one"), lambda: cancel_job(OverRedis(engine, ADMIN_EXTENSIONS), "jobs", "one")):
        for delay in ("1h", None):
            began_s = time.monotonic()
            sent = await jobs.send("a", unique="one", delay=delay, result=True)
            assert "was cancelled." in await reason(sent, cancel)
            assert time.monotonic() - began_s < 0.9, "without a look at the job"
            with pytest.raises(JobError, match="was cancelled"):
                await sent.result()

    async def cancel_without_trace() -> None:
        """Cancel the job, and leave nothing that shows this to its sender."""
        gone = await engine.delayed.cancel(topic, 0, "jobs", "one", id=new_id())
        await engine.delayed.forget(topic, 0, f"cancelled {gone.id}")

    sent = await jobs.send("a", unique="one", delay=9, result=True)
    assert "it was cancelled, deleted" in await reason(sent, cancel_without_trace)
    sent = await jobs.send("a", unique="one", result=True)
    await engine.log.append_due(topic, 0)
    assert "was cancelled." in await reason(sent, cancel_without_trace)


async def test_nothing_is_stored_for_cancelled_jobs_without_a_result(jobs: Queue[str], valkey: Server) -> None:
    await jobs.send("a", unique="one", delay="1h")
    assert await jobs.cancel("one")
    assert valkey.command("KEYS", "*:result") == []


@pytest.mark.virtual_time
async def test_another_job_with_the_same_unique_text(jobs: Queue[str]) -> None:
    engine = jobs.app.connection.engine
    first = await jobs.send("a", unique="one", delay="1h")
    second = await jobs.send("b", unique="one", result=True)
    assert (second.id, second.is_new) == (first.id, False)
    assert "stores no result. Fix: send it with result=True" in await reason(second)
    await jobs.cancel("one")

    await jobs.send("a", unique="one")
    await engine.log.append_due(engine.topics.all()["jobs"], 0)
    assert "stores no result" in await reason(await jobs.send("b", unique="one", result=True))
    await jobs.cancel("one")

    first = await jobs.send("a", unique="one", result=True)
    second = await jobs.send("b", unique="one", result=True)
    with pytest.raises(TimeoutError):
        await second.result(1.5)
    await engine.part(JobParts).results.store(first.id, b'="done"')
    assert await second.result() == "done"


@pytest.mark.parametrize("delay", [None, 0.001])
@pytest.mark.virtual_time
async def test_a_job_that_is_deleted_or_skipped(jobs: Queue[str], delay: float | None) -> None:
    engine = jobs.app.connection.engine
    topic = engine.topics.all()["jobs"]
    share = engine.shares.of(topic, 0, "jobs")
    limits = ShareLimits()

    async def send() -> SentJob:
        sent = await jobs.send("a", delay=delay, result=True)
        await asyncio.sleep(0.01)
        await engine.log.append_due(topic, 0)
        return sent

    async def end(kind: str) -> None:
        """Acknowledge the next job, as a worker with a Kafka client."""
        found = await share.acquire("kafka", limits, end=1 << 40, max_records=1, begin=0)
        said = Acknowledgement(kind, found.ranges[0].first_offset, found.ranges[0].last_offset)  # type: ignore[arg-type]
        assert await share.acknowledge("kafka", limits, [said]) == []

    assert "Workers with Kafka's clients store none" in await reason(await send(), lambda: end("accept"))
    assert "Workers with Kafka's clients store none" in await reason(await send(), lambda: end("reject"))
    assert "`redbroker group seek` skips jobs" in await reason(await send(), lambda: share.move(3))
    assert "it was deleted" in await reason(await send(), lambda: engine.log.trim([(topic, 0, 4)]))
    assert "its topic was deleted" in await reason(await send(), lambda: engine.topics.delete("jobs"))


async def test_the_wait_continues_after_a_restart_of_redis() -> None:
    with Server("--appendonly", "yes", "--appendfsync", "always") as server:
        app = RedBroker(server.url)
        other = RedBroker(server.url)
        jobs = app.queue("jobs", value=str, partitions=1)
        async with app, other:
            early, late = [await jobs.send("a", delay="1h", unique=each, result=True) for each in ("early", "late")]
            waiting = [asyncio.create_task(each.result(30)) for each in (early, late)]
            await asyncio.sleep(0.2)
            server.kill()
            await asyncio.sleep(1.2)
            await asyncio.to_thread(server.start)
            await call_with_retries(lambda: other.connection.engine.part(JobParts).results.store(early.id, b'="done"'))
            assert await waiting[0] == "done"
            assert not waiting[1].done()
            server.kill()
            for path in (server.directory / "appendonlydir").iterdir():
                path.unlink()
            await asyncio.to_thread(server.start)
            with pytest.raises(JobError, match="its topic was deleted, or Redis has lost its data"):
                await asyncio.wait_for(waiting[1], SOON_S)
