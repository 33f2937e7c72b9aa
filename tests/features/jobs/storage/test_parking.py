"""Jobs that wait in Redis for the limit of their function."""

import asyncio

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.engine import Engine
from redbroker.engine.log.log import Append
from redbroker.engine.shares.shares import PARK_MS, Acknowledgement, ShareLimits, SharePartition
from redbroker.features.jobs.storage.parking import NONE_PARKED, count_parked, park_jobs, wake_parked
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.engine.shares.conftest import engine as engine
from tests.support.servers import Server

LIMITS = ShareLimits(lock_ms=3_600_000, in_flight_max=10, one_by_one=True)


async def fill(engine: Engine, count: int = 100) -> SharePartition:
    topic = await engine.topics.create("jobs", 1, {"retention.ms": "-1"})
    batch = build_batch([Record(offset, 1000, None, b"") for offset in range(count)])
    await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=30_000)
    return engine.shares.of(topic, 0, "jobs")


async def lock(share: SharePartition, end: int) -> dict[int, int]:
    """Lock what is due, and the new jobs before `end`. Return their attempts by offset."""
    acquired = await share.acquire("ann", LIMITS, end=end, max_records=100, begin=0)
    return {
        offset: locked.attempts
        for locked in acquired.ranges
        for offset in range(locked.first_offset, locked.last_offset + 1)
    }


async def test_jobs_are_woken_by_function_and_oldest_first_and_lose_no_attempt(engine: Engine) -> None:
    share = await fill(engine)
    storage = engine.storage
    await lock(share, 10)
    assert await park_jobs(storage, share, "ben", "f", range(10)) == 0, "he has not locked them"
    assert await park_jobs(storage, share, "ann", "f", [7, 8, 9]) == 3
    assert await park_jobs(storage, share, "ann", "f", [1, 2, 7]) == 2
    assert await park_jobs(storage, share, "ann", "f2", [0]) == 1
    assert await lock(share, 10) == {}
    assert await wake_parked(storage, share, {"f": 3, "g": 1}) == [(3, 8), (0, NONE_PARKED)]
    assert await wake_parked(storage, share, {"f": 1}) == [(1, 8)], "those that are woken come first"
    assert await lock(share, 10) == {1: 1, 2: 1, 7: 1}
    assert [await count_parked(storage, share, function) for function in ("f", "f2")] == [2, 1]


async def test_parked_jobs_leave_the_limit_of_jobs_in_flight_to_the_others(engine: Engine) -> None:
    share = await fill(engine)
    for first in range(0, 50, 10):
        assert list(await lock(share, 100)) == list(range(first, first + 10))
        await park_jobs(engine.storage, share, "ann", "f", range(first, first + 10))
    assert await share.find_first_unfinished() == 0


@pytest.mark.slow
async def test_more_separate_jobs_than_one_script_reads_are_counted(engine: Engine) -> None:
    share = await fill(engine, 11_000)
    await share.acquire("ann", LIMITS._replace(in_flight_max=11_000), end=11_000, max_records=11_000, begin=0)
    for first in range(0, 11_000, 1_000):
        await park_jobs(engine.storage, share, "ann", "f", range(first, first + 1_000, 2))
    await park_jobs(engine.storage, share, "ann", "e", [1])
    await park_jobs(engine.storage, share, "ann", "f.g", [3])
    assert await count_parked(engine.storage, share, "f") == 5_500


async def test_a_job_that_was_cancelled_or_has_run_meanwhile_is_not_woken(engine: Engine) -> None:
    share = await fill(engine)
    await lock(share, 4)
    await park_jobs(engine.storage, share, "ann", "f", range(4))
    epoch = (await share.acquire("ann", LIMITS, end=0, max_records=0)).leader_epoch
    assert await share.change("cancel", 0, epoch) == "done"
    assert await share.change("run", 2, epoch) == "done"
    assert await lock(share, 4) == {2: 1}
    await share.acknowledge("ann", LIMITS, [Acknowledgement("release", 2, 2, delay_ms=3_600_000)])
    assert await count_parked(engine.storage, share, "f") == 2
    assert await wake_parked(engine.storage, share, {"f": 9}) == [(2, NONE_PARKED)]
    assert await lock(share, 4) == {1: 1, 3: 1}


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_job_that_is_not_woken_is_due_at_last_and_leaves_no_entry(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        share = await fill(engine)
        await lock(share, 2)
        await park_jobs(engine.storage, share, "ann", "f", [0])
        await asyncio.sleep(5)
        await park_jobs(engine.storage, share, "ann", "f", [1])
        await asyncio.sleep(PARK_MS / 1000 - 4)
        assert await lock(share, 2) == {0: 1}
        await park_jobs(engine.storage, share, "ann", "f", [0])
        assert await engine.storage.call(share.keys.parked, "ZCARD", share.keys.parked) == 2
