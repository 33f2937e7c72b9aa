"""Queues with only share groups: on Apache Kafka, and on a worker whose APIs for queues the app does not see."""

import asyncio
import time
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest

from redbroker import Job, Producer, RedBroker, Retry
from redbroker.base.errors import KafkaError
from redbroker.client.remote.brokers import Brokers
from redbroker.features.jobs.apis import CALL_QUEUES
from redbroker.features.jobs.app.stores import get_queue_store
from redbroker.features.jobs.remote.plain_reader import load_group_offsets
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess


@pytest.fixture(
    scope="module",
    params=[pytest.param("worker", marks=pytest.mark.long), pytest.param("kafka", marks=pytest.mark.matrix)],
)
def url(request: pytest.FixtureRequest) -> Iterator[str]:
    if request.param == "kafka":
        yield f"kafka://{request.getfixturevalue('open_kafka')}"
        return
    with Server() as storage, WorkerProcess(storage.url) as worker, pytest.MonkeyPatch.context() as patch:
        has = Brokers.has_api
        patch.setattr(Brokers, "has_api", lambda self, api: api is not CALL_QUEUES and has(self, api))
        yield f"kafka://127.0.0.1:{worker.wait_ready()}"


class Service:
    """A job fails if it is "bad". If it is a number, it takes so many seconds."""

    def __init__(self, url: str, name: str = "", **options: Any) -> None:
        self.app = RedBroker(url)
        self.began = list[tuple[str, int]]()
        self.queue = self.app.queue(name or uuid4().hex, value=str, **options)

        @self.queue.worker
        async def work(text: str, job: Job) -> None:
            self.began.append((text, job.attempt))
            if text == "bad":
                raise ValueError(text)
            await asyncio.sleep(int(text) if text.isdigit() else 0)

    async def finishes(self, attempts: int) -> None:
        """Wait until so many have begun, and the brokers know no unfinished job."""

        async def is_done() -> bool:
            read = await load_group_offsets(self.app.connection.engine.brokers, self.queue.name)
            return max(each.lag for each in read.values()) == 0  # -1 for an empty partition

        await until(lambda: len(self.began) >= attempts, 60)
        await until(is_done, 30)


async def test_jobs_from_before_the_first_member_run_once_and_are_deleted_later(url: str) -> None:
    web = RedBroker(url)
    name = uuid4().hex
    options = {"partitions": 3, "priorities": True}
    jobs = web.queue(name, value=str, **options)
    texts = [f"job {number}" for number in range(600)]
    async with web:
        await asyncio.gather(*(jobs.send(each, priority="low" if "7" in each else "normal") for each in texts))
    first = Service(url, name, **options)
    second = Service(url, name, **options)
    async with first.app, second.app:
        await until(lambda: len(first.began + second.began) >= 600, 60)
        await first.finishes(0)
        assert sorted(first.began + second.began) == sorted((each, 1) for each in texts)
    async with web:
        engine = web.connection.engine
        last = await web.send(name, "unfinished", partition=0)
        place = engine.topics.all()[name], 0
        for keep_ms, starts in ((3_600_000, [0]), (0, range(1, last.offset + 1))):  # Kafka reports the last ones late
            await get_queue_store(jobs.sender, name).delete_finished(*place, keep_ms, int(time.time() * 1000) + 1_000)
            assert (await engine.log.bounds([place]))[0].log_start_offset in starts


async def test_a_job_and_a_pause_can_be_longer_than_the_lock(url: str) -> None:
    service = Service(url, lock="15s", retry=Retry(attempts=2, backoff_s=18))
    letters = list[Any]()
    service.app.topic(f"{service.queue.name}.dlq", value=str).subscribe(group=uuid4().hex)(lambda v: letters.append(v))
    async with service.app:
        await asyncio.gather(*map(service.queue.send, ("bad", "18")))
        await until(lambda: len(service.began) == 2, 60)
        began_s = time.monotonic()
        await until(lambda: len(service.began) == 3, 60)
        assert time.monotonic() - began_s > 17
        await service.finishes(2)
        await until(lambda: letters == ["bad"])
    assert sorted(service.began) == [("18", 1), ("bad", 1), ("bad", 2)]


async def test_a_stop_finishes_running_jobs_and_aborted_ones_never_run(url: str) -> None:
    service = Service(url)
    async with service.app:
        await service.queue.send("2")
        await until(lambda: service.began, 60)
    async with service.app, Producer(url, transactional_id=uuid4().hex) as producer:
        with pytest.raises(LookupError):
            async with producer.transaction() as transaction:
                await transaction.send(service.queue.name, b"aborted")
                raise LookupError
        async with producer.transaction() as transaction:
            await transaction.send(service.queue.name, b"committed")
        await service.queue.send("last")
        await service.finishes(3)
    assert service.began == [("2", 1), ("committed", 1), ("last", 1)]


async def test_after_a_lost_connection_the_member_continues(url: str) -> None:
    service = Service(url, lock="15s")
    async with service.app:
        await service.queue.send("2")
        await until(lambda: service.began, 60)
        for connections in service.app.connection.engine.brokers._connections.values():
            for connection in connections:
                connection._disconnect()
        await service.queue.send("next")
        await service.finishes(2)
    assert {text for text, _ in service.began} == {"2", "next"}


async def test_what_needs_redbroker_is_refused(url: str, request: pytest.FixtureRequest) -> None:
    service = Service(url)
    other = RedBroker(url)
    async with service.app:
        for options in ({"delay": 1}, {"unique": "u"}, {"result": True}, {"every": "1h", "unique": "u"}):
            with pytest.raises(ValueError, match="the brokers are Apache Kafka"):
                await service.queue.send("a", **options)
        for call in (service.queue.cancel("u"), service.app.job("0" * 16).status()):
            with pytest.raises(KafkaError, match="the brokers are Apache Kafka"):
                await call
    service.queue.every("1h", "a", unique="u")
    other.queue(service.queue.name).function(name="f", result=True)(lambda: 1)
    refused = {service.app: "cannot have schedules", other: "cannot have functions with result="}
    if request.node.get_closest_marker("matrix"):
        refused[Service(url, lock="2m").app] = "share.record.lock.duration.ms"
        refused[Service(url, retry=Retry(attempts=10)).app] = "share.delivery.count.limit"
    for app, reason in refused.items():
        with pytest.raises(ValueError, match=reason):
            await app.__aenter__()
