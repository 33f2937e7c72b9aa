"""Changes of jobs: what the model has found, and what happens between two calls to Redis, which it cannot see."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker import RedBroker, Retry, SentJob
from redbroker.admin.dead_letters.resending import Selection, resend
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.shares.delayed import Delayed
from redbroker.engine.shares.shares import ShareLimits
from redbroker.features.jobs.admin.queue_removal import delete_queue, empty_queue
from redbroker.features.jobs.admin.queues import pause_queue, queue_snapshot
from redbroker.features.jobs.storage.changes import QueueChanges
from redbroker.features.jobs.storage.finished import FinishedJobs
from redbroker.features.jobs.storage.keys import ResultKeys
from redbroker.features.jobs.storage.listing import list_jobs
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.results import Results
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


class Mails:
    """A queue that runs one job at a time. A job fails, or takes as many seconds as it says."""

    def __init__(self, url: str) -> None:
        self.app = RedBroker(url)
        self.ran = list[str]()
        self.queue = self.app.queue("mails", value=str, priorities=True, retry=Retry(attempts=2, backoff_s=10))
        self.send = self.queue.send

        @self.queue.worker(concurrency=1, drain_s=0)
        async def work(value: str) -> str:
            self.ran.append(value)
            await asyncio.sleep(int(value))
            return value

    @property
    def changes(self) -> QueueChanges:
        return QueueChanges(self.app.connection.engine, "mails")

    async def snapshot(self) -> dict[str, Any]:
        return await queue_snapshot(OverRedis(self.app.connection.engine, ADMIN_EXTENSIONS), "mails")

    async def redrive(self) -> None:
        letters = self.app.connection.engine.topics.all()["mails.dlq"]
        assert (await resend(RedisSender(self.app.connection, ADMIN_EXTENSIONS, letters), Selection())).sent == {
            "mails": 1
        }

    async def state(self, sent: SentJob, after_s: float = 0) -> tuple[str, int]:
        await asyncio.sleep(after_s)
        status = await self.app.job(sent.id).status()
        assert status is not None
        return status.state, status.attempt


@pytest.fixture
async def mails(valkey: Server) -> AsyncIterator[Mails]:
    async with (found := Mails(valkey.url)).app:
        yield found


async def stop(*_: object, **__: object) -> None:
    raise InterruptedError


@pytest.mark.parametrize("unique", [None, "a"])
async def test_a_dead_letter_that_is_sent_again_is_the_same_job(mails: Mails, unique: str | None) -> None:
    sent = await mails.send("fails", unique=unique, result=True)
    assert await mails.state(sent, 11) == ("failed", 2)
    await mails.send("3")
    await mails.redrive()
    assert await mails.state(sent, 1) == ("waiting", 0)
    assert await mails.state(sent, 3) == ("retrying", 1)
    assert await mails.app.job(sent.id).cancel()
    assert (await mails.snapshot())["retrying"] == 0


async def test_a_job_that_fails_before_its_redrive_ends_keeps_its_error(
    mails: Mails, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = await mails.send("fails", result=True)
    reopen = Results.reopen
    await asyncio.sleep(11)

    async def late(*args: Any, **more: Any) -> None:
        await asyncio.sleep(11)
        await reopen(*args, **more)

    monkeypatch.setattr(Results, "reopen", late)
    await mails.redrive()
    assert (await sent.status()).error.startswith("ValueError")


async def test_a_text_is_found_although_another_priority_had_it_before(mails: Mails) -> None:
    await mails.send("0", unique="a", priority="high")
    sent = await mails.send("99", unique="a", delay="1h", result=True)
    await asyncio.sleep(1)
    assert await mails.changes.run_now("a") == "done"
    assert await mails.state(sent, 1) == ("running", 1)
    assert await mails.changes.cancel("a") == "done"
    assert await mails.state(sent, 1) == ("cancelled", 1)


async def test_a_job_that_is_due_keeps_its_age_if_it_should_run_now(mails: Mails) -> None:
    await mails.send("99")
    await asyncio.sleep(1)
    await mails.send("0", unique="a")
    await asyncio.sleep(5)
    before = await list_jobs(mails.app.connection.engine, "mails", "waiting")
    assert await mails.changes.run_now("a") == "done"
    assert await list_jobs(mails.app.connection.engine, "mails", "waiting") == before


async def test_a_job_that_is_deleted_while_it_runs_is_not_counted_but_has_its_result(mails: Mails) -> None:
    sent = await mails.send("3", result=True)
    engine = mails.app.connection.engine
    await asyncio.sleep(1)
    await engine.log.trim([(engine.topics.all()["mails"], 0, 1)])
    assert await sent.result(10) == "3"
    await asyncio.sleep(1)
    await mails.send("fails")
    await mails.send("0")
    await asyncio.sleep(1)
    seen = await mails.snapshot()
    assert (seen["running"], seen["retrying"], seen["members"][0]["running"]) == (0, 1, 0)


async def test_a_job_that_was_deleted_cannot_be_cancelled(mails: Mails) -> None:
    sent = await mails.send("fails", unique="a", result=True)
    engine = mails.app.connection.engine
    await asyncio.sleep(1)
    await engine.log.trim([(engine.topics.all()["mails"], 0, 1)])
    assert not await mails.queue.cancel("a")
    assert await mails.state(sent) == ("failed", 1)


async def test_a_job_whose_topic_was_deleted_cannot_be_cancelled(valkey: Server) -> None:
    async with (mails := Mails(valkey.url)).app.sending():
        sent = await mails.send("0", result=True)
        await mails.app.connection.engine.topics.delete("mails")
        assert not await sent.cancel()
        assert await mails.state(sent) == ("failed", 0)


async def test_emptying_does_not_count_the_marker_of_deleted_jobs(mails: Mails) -> None:
    engine = mails.app.connection.engine
    for value in ("fails", "0", "0", "0"):
        await mails.send(value)
    await asyncio.sleep(1)
    await pause_queue(OverRedis(engine, ADMIN_EXTENSIONS), "mails")
    await engine.part(FinishedJobs).delete(engine.topics.all()["mails"], 0, "mails", 1, int(time.time() * 1000))
    assert (await mails.snapshot())["partitions"][0]["end"] == 5
    assert await empty_queue(OverRedis(engine, ADMIN_EXTENSIONS), "mails") == 1


@pytest.mark.parametrize("delay", [None, "5s"])
async def test_a_job_is_cancelled_before_that_is_in_its_result(
    mails: Mails, delay: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    await mails.send("1")
    sent = await mails.send("fails", unique="a", delay=delay, result=True)
    await asyncio.sleep(2)
    monkeypatch.setattr(Results, "store", stop)
    with pytest.raises(InterruptedError):
        await mails.queue.cancel("a")
    assert (await mails.state(sent))[0] == "cancelled"


@pytest.mark.parametrize("delay", [None, "1h"])
async def test_a_cancellation_is_complete_although_its_reply_is_lost(
    mails: Mails, delay: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = await mails.send("fails", unique="a", delay=delay, result=True)
    cancel = Delayed.cancel
    errors = [KafkaError(ErrorCode.REQUEST_TIMED_OUT, "no reply")]

    async def without_reply(*args: Any, **more: Any) -> Any:
        reply = await cancel(*args, **more)
        if errors:
            raise errors.pop()
        return reply

    await asyncio.sleep(1)
    monkeypatch.setattr(Delayed, "cancel", without_reply)
    assert await mails.queue.cancel("a")
    assert (await mails.app.connection.engine.part(JobParts).results.read(sent.id)).cancel
    assert (await mails.snapshot())["retrying"] == 0


async def test_a_new_job_gets_the_text_of_one_that_is_half_cancelled(
    mails: Mails, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = await mails.send("1", unique="a", delay="5s", result=True)
    with monkeypatch.context() as patch, pytest.raises(InterruptedError):
        patch.setattr(QueueChanges, "_cancel_unstarted", stop)
        await old.cancel()
    new = await mails.send("2", unique="a", delay="1h", result=True)
    assert new.is_new and (await mails.snapshot())["delayed"] == 1
    assert await mails.state(new, 6) == ("delayed", 0)
    assert (await mails.send("3", unique="a")).id == new.id


async def test_two_processes_store_a_schedule_with_different_priorities_at_once(mails: Mails) -> None:
    await asyncio.gather(*(mails.send("0", every="1h", unique="a", priority=each) for each in ("high", "low")))
    assert len((await mails.snapshot())["schedules"]) == 1


async def test_the_sender_of_a_job_follows_it_after_a_redrive(mails: Mails) -> None:
    sent = await mails.send("fails", result=True)
    await asyncio.sleep(11)
    await mails.send("3")
    await mails.redrive()
    assert (await sent.status()).state == "waiting"
    assert await sent.cancel()


async def test_a_dead_letter_that_a_producer_sends_again_is_retrying_between_its_attempts(
    mails: Mails, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = await mails.send("fails", result=True)
    await asyncio.sleep(11)
    monkeypatch.setattr(Results, "reopen", lambda *_, **__: asyncio.sleep(0))  # as through the Kafka port
    await mails.redrive()
    assert await mails.state(sent, 1) == ("retrying", 1)
    assert await sent.cancel()
    assert await mails.state(sent, 20) == ("cancelled", 1)
    assert len(mails.ran) == 3


async def test_a_dead_letter_returns_to_its_queue_although_its_headers_were_passed_on(mails: Mails) -> None:
    await mails.send("fails", headers={"redbroker-attempt": "1", "redbroker-origin": "mails.low/0/0/0"})
    await asyncio.sleep(11)
    await mails.redrive()


async def test_jobs_are_cancelled_if_their_queue_is_emptied(mails: Mails) -> None:
    jobs = [await mails.send("fails", unique=unique, result=True) for unique in (None, "a")]
    await asyncio.sleep(1)
    await pause_queue(cluster := OverRedis(mails.app.connection.engine, ADMIN_EXTENSIONS), "mails")
    await asyncio.sleep(1)
    jobs += [await mails.send("0", priority=each, result=True) for each in ("high", "normal")]
    assert await empty_queue(cluster, "mails") == 4
    await mails.send("0", unique="a")
    assert [(await mails.state(each))[0] for each in jobs] == ["cancelled"] * 4


async def test_the_results_of_a_deleted_queue_expire_soon(valkey: Server) -> None:
    async with (mails := Mails(valkey.url)).app.sending():
        engine = mails.app.connection.engine
        jobs = [await mails.send("0", delay=delay, result=True) for delay in (None, None, "9d")]
        await engine.shares.of(engine.topics.all()["mails"], 0, "mails").acquire(
            "dead", ShareLimits(), end=1, max_records=1
        )
        await engine.part(JobParts).results.note(jobs[0].id, lock_ms=60_000)
        assert await jobs[0].cancel()
        await delete_queue(OverRedis(engine, ADMIN_EXTENSIONS), "mails")
        assert [(await mails.state(each))[0] for each in jobs] == ["cancelled", "failed", "failed"]
        for key in (ResultKeys(engine.settings.key_prefix, each.id).result for each in jobs):
            assert 0 < await engine.storage.call(key, "PTTL", key) <= 3_600_000


async def test_a_queue_that_is_named_as_a_priority_is_another_one(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    low = app.queue("mails.low", value=str)
    mails = app.queue("mails", value=str)
    async with app.sending():
        engine = app.connection.engine
        for queue in (low, mails):
            await queue.send("news", every="1h", unique="news")
        await low.send("0", unique="a")
        assert await QueueChanges(engine, "mails").cancel("a") == "unknown"
        assert not (await list_jobs(engine, "mails", "waiting"))["jobs"]
        for name in ("mails.low", "mails"):
            assert [
                each["topic"] for each in (await queue_snapshot(OverRedis(engine, ADMIN_EXTENSIONS), name))["schedules"]
            ] == [name]


async def test_dead_letters_count_in_a_topic_with_its_own_name(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    mails = app.queue("mails", value=str, retry=Retry(attempts=1), dlq="failed")

    @mails.worker
    async def work(value: str) -> None:
        raise ValueError

    async with app:
        await mails.send("0")
        await asyncio.sleep(1)
        assert (await queue_snapshot(OverRedis(app.connection.engine, ADMIN_EXTENSIONS), "mails"))["dead_letters"] == 1


async def test_a_name_that_is_not_utf_8_can_be_in_the_audit_log(mails: Mails) -> None:
    _, (_, note) = mails.app.connection.engine.changes.build_note("cancel job", job="a\udcff")
    assert b'"job":"a?"' in note
