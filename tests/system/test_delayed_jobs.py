"""Delayed jobs start at their time and once, although the Redis master that stores them is killed."""

import asyncio
from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest

from redbroker import RedBroker
from redbroker.base.types import split_into_chunks
from tests.support.clusters import Cluster
from tests.support.servers import wait_until

pytestmark = pytest.mark.long

JOBS = 10_000
AT_ONCE = 500


async def test_delayed_jobs_start_once_over_a_failover(cluster: Cluster) -> None:
    app = RedBroker(cluster.url)
    starts = Counter[int]()
    jobs = app.queue("jobs", value=int, lock="8s")

    @jobs.worker(concurrency=100)
    async def run(number: int) -> None:
        starts[number] += 1

    async def started(count: int) -> None:
        while len(starts) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async with app, asyncio.timeout(120):
        first = datetime.now(UTC) + timedelta(seconds=15)
        for some in split_into_chunks(range(JOBS), AT_ONCE):
            await asyncio.gather(*(jobs.send(each, at=first + timedelta(milliseconds=each)) for each in some))
        await started(JOBS // 5)
        engine = app.connection.engine
        master = cluster.master_of(engine.log.partitions.get(engine.topics.get("jobs"), 0).slot)
        replica = cluster.replica_of(master)
        master.kill()
        await asyncio.to_thread(wait_until, lambda: replica.command("ROLE")[0] == b"master", 30, "failover")
        await asyncio.to_thread(cluster.heal)  # acks=all needs a replica
        await started(JOBS)
        await asyncio.sleep(9)  # longer than a lock
    assert starts.total() == JOBS
