"""After Redis has returned from a snapshot, each job that it has runs to its end."""

import asyncio
import itertools
import random
from typing import Any

import pytest

from redbroker import Connection, JobError, RedBroker
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits, SharePartition
from redbroker.features.jobs.remote.reader import WorkerShare
from tests.client.conftest import connection as connection
from tests.support.reading import append, orders
from tests.support.remote_engines import redirect
from tests.support.repetitions import seeds
from tests.support.snapshots import Snapshot
from tests.support.virtual_redis import VirtualRedis
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("seed", seeds(quick=2, total=20))
async def test_random_snapshots(valkey: VirtualRedis, seed: int) -> None:
    chance = random.Random(seed)
    app = RedBroker(valkey.url)
    mails = app.queue("mails", value=int, partitions=1)
    numbers = itertools.count()
    finished = set()
    stored = set()

    @mails.worker(concurrency=8)
    async def deliver(number: int) -> None:
        await asyncio.sleep(chance.choice([0, 0.1, 3]))
        finished.add(number)

    async def send_some() -> set[int]:
        sent = set(itertools.islice(numbers, chance.randint(1, 6)))
        for number in sent:
            await mails.send(number, delay=chance.choice([None, None, "1s"]))
        await asyncio.sleep(chance.choice([0, 0.05, 2]))
        return sent

    async with app:
        for _ in range(3):
            stored |= await send_some()
            snapshot = Snapshot(valkey)
            await send_some()
            snapshot.restore()
        stored |= await send_some()
        await until(lambda: stored <= finished, timeout_s=200)


@pytest.mark.parametrize("has_epoch", [True, False], ids=["redis", "as with kafka://"])
async def test_a_new_job_runs_while_the_lost_one_with_its_offset_still_does(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, has_epoch: bool
) -> None:
    if not has_epoch:
        acknowledge = SharePartition.acknowledge
        monkeypatch.setattr(SharePartition, "acknowledge", lambda *args: acknowledge(*args[:4]))
    app = RedBroker(valkey.url)
    mails = app.queue("mails", value=str, partitions=1)
    started = []
    finished = []

    @mails.worker(concurrency=2)
    async def deliver(mail: str) -> None:
        started.append(mail)
        await asyncio.sleep(8 if mail == "lost" else 25)
        finished.append(mail)

    async with app:
        await asyncio.sleep(1)
        snapshot = Snapshot(valkey)
        await mails.send("lost")
        await until(lambda: started)
        snapshot.restore()
        await mails.send("new")
        await until(lambda: "new" in finished, timeout_s=40)


async def test_the_acknowledgement_of_a_lost_job_does_not_finish_a_new_one(
    valkey: VirtualRedis, connection: Connection
) -> None:
    topic = await orders(connection, b"kept")
    share = connection.engine.shares.of(topic, 0, "orders")
    limits = ShareLimits()
    snapshot = Snapshot(valkey)
    await append(connection, topic, b"lost")
    before = await share.acquire("ann", limits, end=2, max_records=2, begin=0)
    snapshot.restore()
    await append(connection, topic, b"new")
    await share.acquire("ann", limits, end=2, max_records=2, begin=0)

    assert await share.acknowledge("ann", limits, [Acknowledgement("accept", 0, 1)], before.leader_epoch) == [0]
    renewals = [Acknowledgement("renew", 0, 0), Acknowledgement("renew", 1, 1)]
    assert await share.acknowledge("ann", limits, renewals) == [0], "only the job that was kept is finished"


async def test_an_acknowledgement_that_can_finish_a_new_job_is_reported_with_kafkas_protocol(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    redirect(monkeypatch, valkey, None)
    acknowledge = WorkerShare.acknowledge
    is_on_its_way = asyncio.Event()
    has_new_job = asyncio.Event()

    async def acknowledge_late(*args: Any) -> list[int]:
        is_on_its_way.set()
        await has_new_job.wait()
        return await acknowledge(*args)

    monkeypatch.setattr(WorkerShare, "acknowledge", acknowledge_late)
    app = RedBroker(valkey.url)
    mails = app.queue("mails", value=str, partitions=1)

    @mails.worker(concurrency=2)
    async def deliver(mail: str) -> None:
        if mail == "new":
            has_new_job.set()

    async with app:
        await asyncio.sleep(1)
        snapshot = Snapshot(valkey)
        await mails.send("lost")
        await is_on_its_way.wait()
        snapshot.restore()
        await mails.send("new")
        await until(has_new_job.is_set, timeout_s=40)
        assert app.health()["queues"][0]["reruns"]["lost_lock"] >= 1
    assert caplog.text.count("These may end the new jobs from offset 0 on") == 1


async def test_the_sender_of_a_lost_job_does_not_wait_for_its_result(valkey: VirtualRedis) -> None:
    app = RedBroker(valkey.url)
    mails = app.queue("mails", value=str, partitions=1)
    async with app:
        snapshot = Snapshot(valkey)
        job = await mails.send("lost", result=True)
        snapshot.restore()
        with pytest.raises(JobError, match="has no result"):
            await asyncio.wait_for(job.result(), 600)
