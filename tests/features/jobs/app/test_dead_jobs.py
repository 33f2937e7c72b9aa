"""Dead letters for jobs whose process has died."""

import asyncio
import time
from typing import Any

import pytest

from redbroker import RedBroker, Retry
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.metadata.configs import QUEUE_CONFIGS
from redbroker.engine.shares.shares import ShareLimits, ShareRules
from redbroker.features.jobs.app import records
from redbroker.features.jobs.app.dead_jobs import DeadJobs
from redbroker.features.jobs.storage.redis_store import RedisStore
from redbroker.settings.config import Settings
from tests.support.reading import reader
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def abandon_three_jobs(url: str) -> RedBroker:
    """Send the jobs 0, 1 and 2 as one batch, and lock them as a process that dies. Return an app that buries them."""
    app = RedBroker(url)
    jobs = app.queue("jobs", value=int, lock="2s", retry=Retry(attempts=1))
    async with app.sending():
        await asyncio.gather(*(jobs.send(number) for number in range(3)))
        engine: Any = app.connection.engine
        share = engine.shares.of(engine.topics.get("jobs"), 0, "jobs")
        limits = ShareLimits(lock_ms=1_000)
        await share.acquire("ann", limits, end=3, max_records=3, begin=0)
    jobs.worker(lambda number: None)
    return app


async def read_dead_letters(app: RedBroker) -> list[Any]:
    """Wait until the queue has no unfinished job, and return the values of its dead letters."""
    engine: Any = app.connection.engine
    share = engine.shares.of(engine.topics.get("jobs"), 0, "jobs")

    async def is_finished() -> bool:
        return not (await share.describe()).in_flight

    await until(is_finished, 120)
    await asyncio.sleep(1)
    async with reader(app.connection, "jobs.dlq") as consumer:
        return [record.value for record in await consumer.getmany(10, timeout_ms=5_000)]


async def test_the_other_jobs_become_dead_letters_if_the_first_one_is_deleted_meanwhile(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = await abandon_three_jobs(valkey.url)
    bury_range = DeadJobs._bury_range

    async def trim_and_bury(*arguments: Any) -> None:
        engine: Any = app.connection.engine
        await engine.log.trim([(engine.topics.get("jobs"), 0, 1)])
        await bury_range(*arguments)

    monkeypatch.setattr(DeadJobs, "_bury_range", trim_and_bury)
    async with app:
        assert await read_dead_letters(app) == [b"1", b"2"]


async def test_dead_letters_that_cannot_be_stored_now_are_stored_later(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    app = await abandon_three_jobs(valkey.url)
    bury_range = DeadJobs._bury_range

    async def fail_once(*_: Any) -> None:
        monkeypatch.setattr(DeadJobs, "_bury_range", bury_range)
        raise KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, "Redis is full.")

    monkeypatch.setattr(DeadJobs, "_bury_range", fail_once)
    async with app:
        assert await read_dead_letters(app) == [b"0", b"1", b"2"]
    assert "dead letters of jobs will be stored later" in caplog.text


async def test_a_batch_that_cannot_be_decoded_becomes_one_dead_letter(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken_batches: list[bytes] = []

    def fail(batch: bytes, *_: Any, **__: Any) -> None:
        broken_batches.append(bytes(batch))
        raise KafkaError(ErrorCode.CORRUPT_MESSAGE, "The batch is damaged.")

    app = await abandon_three_jobs(valkey.url)
    monkeypatch.setattr(records, "decode_batch", fail)
    async with app:
        assert await read_dead_letters(app) == [broken_batches[0]]


@pytest.mark.parametrize("copier", ["service", "worker"])
@pytest.mark.parametrize("options", [{"result": True}, {"unique": "one"}], ids=str)
async def test_a_cancelled_job_gets_no_dead_letter(valkey: Server, copier: str, options: Any) -> None:
    app = RedBroker(valkey.url)
    jobs = app.queue("jobs", value=int, lock="2s", retry=Retry(attempts=1))
    limits = ShareLimits(lock_ms=1_000, attempts_max=1, dead_letters=True)
    async with app.sending(), open_engine(Settings(storage_url=valkey.url)) as engine:
        await jobs.send(0, result=True)
        job = await jobs.send(1, **options)
        await engine.topics.reload()
        topic = engine.topics.get("jobs")
        share = engine.shares.of(topic, 0, "jobs")
        dying = RedisStore(engine, "jobs").create_reader("ann", lambda: ShareRules(limits), print, time.monotonic)

        async def has_locked_both() -> bool:
            await dying.read([(topic, 0)], max_records=2, max_bytes=1 << 20)
            return (await share.describe()).in_flight == 2

        await until(has_locked_both)
        await dying.close()
        assert await (jobs.cancel("one") if "unique" in options else job.cancel())
        if copier == "worker":
            configs = {
                "errors.deadletterqueue.topic.name": "jobs.dlq",
                "errors.deadletterqueue.copy.record.enable": "true",
            }
            await engine.topics.ensure("jobs.dlq", 1)
            await engine.topics.configs.change_group("jobs", QUEUE_CONFIGS | configs)
            await asyncio.sleep(2)
            acquired = await share.acquire("ben", limits, end=2, max_records=2)
            engine.dead_letters.copy(share, acquired.ranges)
            assert await read_dead_letters(app) == [b"0"]
            return
    jobs.worker(lambda number: None)
    async with app:
        assert await read_dead_letters(app) == [b"0"]
