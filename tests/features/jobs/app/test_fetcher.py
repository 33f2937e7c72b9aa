"""A job whose read has lost its reply runs soon, once, and in its first attempt. Jobs that run stay locked."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker import Job, RedBroker, Retry
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.jobs.remote.reader import WorkerReader
from tests.support.closing_proxy import ClosingProxy
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import addresses_of, running_workers

pytestmark = pytest.mark.slow

LOCK_OWNER = b"$37\r\n="
"""Begins the owner of a lock in a reply of Redis: a member id after an equals sign."""


@pytest.fixture
def proxy(valkey: Server) -> Iterator[ClosingProxy]:
    with ClosingProxy(valkey.port) as running:
        yield running


async def check_jobs(url: str, lose_next_reply: Any) -> None:
    app = RedBroker(url)
    queue = app.queue("mails", value=int, partitions=1, lock="10m", retry=Retry(attempts=1))
    attempts = []
    may_end = asyncio.Event()

    @queue.worker(concurrency=8)
    async def mail(number: int, job: Job) -> None:
        attempts.append((number, job.attempt))
        await may_end.wait()

    async with app:
        for number in range(5):
            if number % 2:
                lose_next_reply()
            await queue.send(number)
            await until(lambda number=number: len(attempts) > number)
        may_end.set()
        await until(lambda: app.health()["queues"][0]["handled"] == 5)
    assert attempts == [(number, 1) for number in range(5)]


async def check_jobs_behind_proxy(url: str, proxy: ClosingProxy) -> None:
    def lose_next_reply() -> None:
        proxy.lose_next = LOCK_OWNER

    await check_jobs(url, lose_next_reply)
    assert proxy.lose_next is None


async def test_redis_loses_the_reply_to_the_app(proxy: ClosingProxy) -> None:
    await check_jobs_behind_proxy(f"redis://127.0.0.1:{proxy.port}", proxy)


async def test_redis_loses_the_reply_to_a_worker(proxy: ClosingProxy) -> None:
    with running_workers(f"redis://127.0.0.1:{proxy.port}", count=1) as workers:
        await check_jobs_behind_proxy(f"kafka://{addresses_of(workers)}", proxy)


async def test_a_worker_loses_the_response(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    losses: list[KafkaError] = []
    send = WorkerReader._send_lock_jobs

    async def send_and_lose(reader: WorkerReader, partitions: Any, **fields: Any) -> Any:
        response = await send(reader, partitions, **fields)
        if losses and any(result.ranges for result in response.partitions):
            raise losses.pop()
        return response

    monkeypatch.setattr(WorkerReader, "_send_lock_jobs", send_and_lose)
    with running_workers(valkey.url, count=1) as workers:
        url = f"kafka://{addresses_of(workers)}"
        await check_jobs(url, lambda: losses.append(KafkaError(ErrorCode.NETWORK_EXCEPTION)))
    assert not losses
