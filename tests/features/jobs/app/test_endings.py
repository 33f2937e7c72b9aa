"""A job does not start against its stored end or its expiry, if a process was interrupted between two requests."""

import asyncio
from typing import Any

import pytest

from redbroker import JobError
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.jobs.app.attempt import Attempt
from tests.features.jobs.app.sets.test_job_set import LONG_AGO, Scanner
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def abandon_job_after_its_result(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the next job that ends stay locked, as if its process had died when its result was stored."""
    store_result = Attempt.store_result

    async def store_and_fail(self: Attempt, result: bytes | None) -> None:
        monkeypatch.setattr(Attempt, "store_result", store_result)
        await store_result(self, result)
        raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, "on purpose")

    monkeypatch.setattr(Attempt, "store_result", store_and_fail)


async def test_a_job_whose_status_says_expired_never_runs(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    scanner = Scanner(valkey.url)
    abandon_job_after_its_result(monkeypatch)
    async with scanner.app:
        job = await scanner.read.options(expires=LONG_AGO, result=True).send(1)
        await asyncio.sleep(70)
        assert ((await job.status()).state, scanner.runs) == ("expired", {})


async def test_a_member_with_a_result_does_not_run_again(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its set could notice the result at any time, and the final job would then run beside it."""
    scanner = Scanner(valkey.url)
    abandon_job_after_its_result(monkeypatch)
    async with scanner.app:
        async with scanner.finish.open_set(1) as job_set:
            for _ in range(10):  # the checks of the set look only at these
                await job_set.add(scanner.read.options(delay="70s"), 0)
            await job_set.add(scanner.read, 1)
        assert await job_set.final.result(timeout_s=100) == 2
    assert scanner.runs == {0: 10, 1: 1}


async def test_a_job_expires_while_its_start_waits_for_redis(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    scanner = Scanner(valkey.url)
    begin = Attempt.begin

    async def begin_late(*args: Any) -> bool:
        await asyncio.sleep(3)
        return await begin(*args)

    monkeypatch.setattr(Attempt, "begin", begin_late)
    async with scanner.app:
        job = await scanner.read.options(expires="2s", result=True).send(1)
        with pytest.raises(JobError, match="has expired"):
            await job.result()
    assert not scanner.runs
