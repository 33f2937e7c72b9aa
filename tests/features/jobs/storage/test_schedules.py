"""Records that are appended again and again, in Redis and in memory."""

import asyncio
import time
from unittest import mock

import pytest

from redbroker.engine import Engine
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares.delayed import new_id
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.schedules import Schedule
from tests.engine.shares.conftest import engine as engine
from tests.engine.shares.members import Member, a_record


@pytest.fixture
async def topic(engine: Engine) -> Topic:
    return await engine.topics.create("jobs", 1)


async def test_each_time_of_a_schedule_is_used_once(engine: Engine, topic: Topic) -> None:
    nightly = Schedule("0 3 * * * Europe/Berlin", 1000, a_record(7))
    version = engine.part(JobParts).schedules.watch(topic)
    waiting = asyncio.create_task(engine.part(JobParts).schedules.wait_for_change(topic, version, 5))
    assert await engine.part(JobParts).schedules.store(topic, "report", nightly._replace(text="0 2 * * *"))
    assert await waiting
    assert not await engine.part(JobParts).schedules.store(topic, "report", nightly)
    assert await engine.part(JobParts).schedules.store(topic, "report", nightly, nightly._replace(text="0 2 * * *"))
    assert await engine.part(JobParts).schedules.load_next(topic) == {"report": nightly}
    fired = await asyncio.gather(
        *(engine.part(JobParts).schedules.fire(topic, "report", nightly, 2000, a_record(7)) for _ in range(5))
    )
    assert sorted(fired) == [False] * 4 + [True]
    assert (await engine.part(JobParts).schedules.load_all(topic))["report"].next_ms == 2000
    assert await Member(engine, topic).next() == [7]
    assert await engine.part(JobParts).schedules.delete(topic, "report", id="0123456789abcdef")
    assert await engine.part(JobParts).schedules.delete(topic, "report", id="0123456789abcdef")  # the same call
    assert not await engine.part(JobParts).schedules.delete(topic, "report", id=new_id())
    assert not await engine.part(JobParts).schedules.fire(
        topic, "report", nightly._replace(next_ms=2000), 3000, a_record(7)
    )


async def test_only_schedules_that_are_due_are_read(engine: Engine, topic: Topic) -> None:
    assert await engine.part(JobParts).schedules.load_due(topic) == (mock.ANY, None, {})
    now_ms = await engine.delayed.now_ms(topic)
    assert abs(now_ms - time.time() * 1000) < 5000
    later = Schedule("UTC 1h", now_ms + 3_600_000, a_record(1))
    due = Schedule("UTC 1s", now_ms, a_record(2))
    assert await engine.part(JobParts).schedules.store(topic, "later", later)
    assert await engine.part(JobParts).schedules.store(topic, "due", due)
    assert await engine.part(JobParts).schedules.find(topic, "later") == later
    assert await engine.part(JobParts).schedules.find(topic, "other") is None
    assert await engine.part(JobParts).schedules.load_due(topic) == (mock.ANY, 0, {"due": due})
    assert await engine.part(JobParts).schedules.fire(topic, "due", due, now_ms + 7_200_000, a_record(2))
    _, wait_ms, found = await engine.part(JobParts).schedules.load_due(topic)
    assert found == {}
    assert 3_500_000 < (wait_ms or 0) <= 3_600_000
