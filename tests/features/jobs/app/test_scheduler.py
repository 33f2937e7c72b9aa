"""Jobs of schedules whose stored times are wrong."""

import asyncio

import pytest

from redbroker.app.wiring.engine import open_in_memory
from redbroker.client.clock import ManualClock
from redbroker.features.jobs.app.scheduler import Scheduler
from redbroker.features.jobs.storage import redis_store
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.schedules import Schedule
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.waiting import until


async def test_there_is_a_pause_if_the_next_time_has_passed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redis_store, "find_next_time_ms", lambda every, tz, after_ms: after_ms - 1)
    clock = ManualClock()
    async with open_in_memory(Settings(), clock.now_ms) as engine:
        topic = await engine.topics.ensure("reports")
        job = build_batch([Record(0, 0, None, b"{}", [])])
        for name in ("first", "second"):
            assert await engine.part(JobParts).schedules.store(
                topic, name, Schedule("UTC 60000ms", clock.now_ms(), job)
            )
        running = asyncio.create_task(Scheduler(redis_store.RedisStore(engine, "reports"), clock, lambda: topic).run())

        async def sent() -> int:
            return len(await engine.delayed.list_waiting(topic, 0, 1_000))

        for jobs in (2, 4, 6):

            async def reached(jobs: int = jobs) -> bool:
                return await sent() == jobs

            await until(reached)
            await asyncio.sleep(0.05)
            assert await sent() == jobs
            clock.advance(1)
        running.cancel()
        await asyncio.wait([running])
