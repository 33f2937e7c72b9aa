"""A process that was held up for longer than a lock starts only those jobs that are still its own."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from redbroker import RedBroker, Retry
from redbroker.app.jobs.locked_partition import LockedPartition
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.shares.reader import ShareReader
from redbroker.engine.shares.shares import ShareLimits
from redbroker.jobs.redis_store import RedisStore
from tests.support.servers import Server
from tests.support.virtual_redis import block_loop
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

LOCK_S = 2


class Service:
    """An app whose jobs note their number in `began`, and then block the event loop for `blocking_s`."""

    def __init__(self, url: str, blocking_s: float = 0, concurrency: int = 16, **options: Any) -> None:
        self.app = RedBroker(url)
        self.queue = self.app.queue("numbers", value=int, partitions=1, lock=LOCK_S, **options)
        self.began = list[int]()

        @self.queue.worker(concurrency=concurrency)
        async def work(number: int) -> None:
            self.began.append(number)
            block_loop(blocking_s)

    @property
    def health(self) -> Any:
        return self.app.health()["queues"][0]

    async def lose_first_job(self) -> None:
        """Stall beyond the lock, and let another member lock the first job."""
        block_loop(2 * LOCK_S)
        engine: Any = self.app.connection.engine
        share = engine.shares.of(engine.topics.get("numbers"), 0, "numbers")
        state = await share.acquire("other", ShareLimits(), end=1, max_records=1)
        assert state.ranges

    async def expect_only_the_next_job(self) -> None:
        """Check that the lost job does not start, and that the process continues."""
        await until(lambda: self.health["reruns"]["lost_lock"])
        await self.queue.send(2)
        await until(lambda: 2 in self.began)
        assert self.began == [2]


def lose_job_in_read(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the service lose its first job before it sees the reply that has locked it."""
    read = ShareReader.read

    async def read_and_stall(*arguments: Any, **options: Any) -> Any:
        deliveries: Any = await read(*arguments, **options)
        if any(delivery.ranges for delivery in deliveries):
            monkeypatch.setattr(ShareReader, "read", read)
            await service.lose_first_job()
        return deliveries

    monkeypatch.setattr(ShareReader, "read", read_and_stall)


async def test_a_job_that_is_lost_during_its_read_does_not_start(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = Service(valkey.url)
    lose_job_in_read(service, monkeypatch)
    async with service.app:
        await service.queue.send(1)
        await service.expect_only_the_next_job()


async def test_a_lost_job_does_not_use_up_a_rate(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    service = Service(valkey.url, rate="1/h")
    lose_job_in_read(service, monkeypatch)
    async with service.app:
        await service.queue.send(1)
        await service.expect_only_the_next_job()


async def test_a_job_does_not_start_while_its_lock_cannot_be_renewed(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = Service(valkey.url)
    lose_job_in_read(service, monkeypatch)
    renew = LockedPartition.renew
    errors = [KafkaError(ErrorCode.REQUEST_TIMED_OUT, "No reply.") for _ in range(3)]

    async def fail_at_first(*arguments: Any) -> None:
        if errors:
            raise errors.pop()
        await renew(*arguments)

    monkeypatch.setattr(LockedPartition, "renew", fail_at_first)
    async with service.app:
        await service.queue.send(1)
        await service.expect_only_the_next_job()


async def test_a_job_that_is_lost_while_its_status_is_stored_does_not_start(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = Service(valkey.url, concurrency=1)
    begin = RedisStore.begin

    async def begin_and_stall(*arguments: Any, **options: Any) -> Any:
        may_run = await begin(*arguments, **options)
        await service.lose_first_job()
        return may_run

    monkeypatch.setattr(RedisStore, "begin", begin_and_stall)
    monkeypatch.setattr("redbroker.app.jobs.locks.RENEWALS_PER_LOCK", 0.1)  # no regular renewal comes first
    async with service.app:
        await service.queue.send(1, result=True)
        await service.expect_only_the_next_job()


async def test_a_job_that_is_lost_while_it_waits_for_a_new_permit_does_not_start(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = Service(valkey.url, concurrency=1, rate="10/s", max_running=1)
    take_permits = RedisStore.take_permits
    grant_count = 0

    async def delay_permits(*arguments: Any, **options: Any) -> Any:
        nonlocal grant_count
        grants, rooms = await take_permits(*arguments, **options)
        if any(grants):
            grant_count += 1
            if grant_count == 1:
                await asyncio.sleep(0.5)  # the permit is spent, but the lock lasts
            elif grant_count == 2:
                await service.lose_first_job()
        return grants, rooms

    monkeypatch.setattr(RedisStore, "take_permits", delay_permits)
    monkeypatch.setattr("redbroker.app.jobs.locks.RENEWALS_PER_LOCK", 0.1)  # no regular renewal comes first
    async with service.app:
        await service.queue.send(1)
        await service.expect_only_the_next_job()


@pytest.mark.parametrize("job_count", [12, 40])
@pytest.mark.parametrize("blocking_s", [LOCK_S / 4, 2 * LOCK_S])
async def test_jobs_that_block_each_other_beyond_their_locks_lose_no_attempt(
    valkey: Server, blocking_s: float, job_count: int
) -> None:
    service = Service(valkey.url, blocking_s, retry=Retry(attempts=1))
    async with service.app.sending():
        for number in range(job_count):
            await service.queue.send(number)
    async with service.app:
        await until(lambda: service.health["handled"] + service.health["dead"] >= job_count, 600)
        await asyncio.sleep(2 * LOCK_S)
        assert service.health["dead"] == 0
    assert sorted(service.began) == list(range(job_count))
