"""Jobs with `result=` that run at the same time share their calls to Redis, but not their outcomes."""

import asyncio

import pytest

from redbroker import JobError, RedBroker, Retry
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.joined_calls import DATA_BYTES_MAX
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.settings.config import Settings
from tests.support.clusters import a_master
from tests.support.rewriting_proxy import proxy_to
from tests.support.servers import Server

pytestmark = pytest.mark.slow


JOBS = 320


async def test_each_job_of_a_backlog_gets_its_own_outcome_with_few_commands(valkey: Server) -> None:
    result_commands = []

    def note(words: list[bytes]) -> None:
        if words[0] == b"EVALSHA" and words[3].endswith(b":result"):
            result_commands.append(words)

    async with proxy_to(valkey, note) as proxy:
        app = RedBroker(proxy.url)
        started = []
        all_started = asyncio.Event()

        @app.queue("q", concurrency=32, retry=Retry(attempts=1)).function(result=True)
        async def repeat(number: int) -> str:
            started.append(number)
            if len(started) == JOBS - 1:
                all_started.set()
            if number == 7:
                raise ValueError("seven")
            return str(number) * (DATA_BYTES_MAX if number == 9 else 1)

        async with app.sending():
            jobs = await asyncio.gather(*(repeat.send(number) for number in range(JOBS)))
            assert await jobs[8].cancel()
        result_commands.clear()
        async with app:
            await all_started.wait()
            assert len(result_commands) < JOBS / 2
            outcomes = await asyncio.gather(*(job.result() for job in jobs), return_exceptions=True)
    assert sorted(started) == [number for number in range(JOBS) if number != 8]
    failed, cancelled, large = outcomes[7:10]
    assert isinstance(failed, JobError) and "seven" in str(failed)
    assert isinstance(cancelled, JobError) and "cancelled" in str(cancelled)
    assert large == "9" * DATA_BYTES_MAX
    assert outcomes[:7] + outcomes[10:] == [str(number) for number in (*range(7), *range(10, JOBS))]


async def test_a_full_redis_stores_small_results_but_no_large_one_among_them(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        values = {"first": b"=1", "large": b"=" + b"1" * DATA_BYTES_MAX, "last": b"=2"}
        valkey.command("CONFIG", "SET", "maxmemory", 1)
        try:
            may_run = await asyncio.gather(
                *(
                    engine.part(JobParts).results.begin(job_id, "q", 1, lock_ms=9, keep_ms=9, if_cancelled=b"!")
                    for job_id in values
                )
            )
            stores = [engine.part(JobParts).results.store(job_id, value) for job_id, value in values.items()]
            first, large, last = await asyncio.gather(*stores, return_exceptions=True)
        finally:
            valkey.command("CONFIG", "SET", "maxmemory", 0)
    assert may_run == [True] * 3
    assert (first, last) == (None, None)
    assert isinstance(large, KafkaError) and large.code is ErrorCode.KAFKA_STORAGE_ERROR


async def test_each_result_waits_for_the_copies_of_its_own_queue() -> None:
    with a_master() as (master, replica):
        async with open_engine(Settings(storage_url=master.url, replicas=1)) as engine:
            await engine.topics.ensure("quick", 1, {"min.insync.replicas": "1"})
            engine.part(JobParts).results._timeout_ms = 100
            replica.stop()
            topics = ["quick", "safe"] * 3
            stores = [
                engine.part(JobParts).results.store(f"j{number}", b"=1", topic=topic)
                for number, topic in enumerate(topics)
            ]
            outcomes = await asyncio.gather(*stores, return_exceptions=True)
            replica.cont()
    assert outcomes[::2] == [None] * 3
    for outcome in outcomes[1::2]:
        assert isinstance(outcome, KafkaError) and outcome.code is ErrorCode.REQUEST_TIMED_OUT


@pytest.mark.virtual_time
async def test_jobs_that_began_at_different_times_can_all_be_cancelled() -> None:
    app = RedBroker()
    started = asyncio.Semaphore(0)

    @app.queue("q", concurrency=8).function(result=True)
    async def wait(seconds: float) -> None:
        started.release()
        await asyncio.sleep(seconds)

    async with app.test():
        jobs = []
        for seconds in (0.01, 1_000, 1_000, 1_000):
            jobs.append(await wait.send(seconds))
            await started.acquire()
            await asyncio.sleep(0.04)
        for job in jobs[1:]:
            assert await job.cancel()
            with pytest.raises(JobError, match="cancelled"):
                await job.result(timeout_s=5)
