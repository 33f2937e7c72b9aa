"""A sender warns if Redis has gone back to before its delayed events, and only then."""

import asyncio

import pytest

from tests.support.delayed_events import HOUR_MS, an_event, count_waiting, store
from tests.support.engines import engine_on
from tests.support.servers import Server
from tests.support.waiting import until


@pytest.mark.parametrize("sends_again", ["", "watched", "kept"])
@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_restart_is_reported_if_it_has_taken_events(
    caplog: pytest.LogCaptureFixture, is_lost: bool, sends_again: str
) -> None:
    with Server() as server:
        async with engine_on(server) as engine:
            topic = await engine.topics.create("orders", 1)
            await store(engine, topic, [an_event(1, HOUR_MS)], sender=1, number=1)
            server.command("SAVE")
            await store(engine, topic, [an_event(2, HOUR_MS)], sender=1, number=2)
            if not is_lost:
                server.command("SAVE")
            await asyncio.to_thread(server.restart)
            if sends_again:
                await store(
                    engine, topic, [an_event(3, HOUR_MS)], sender=1, number=3, is_kept_by_caller=sends_again == "kept"
                )
            await until(engine.lost_writes.check)
            assert await count_waiting(engine, topic) == 2 + bool(sends_again) - is_lost
    assert ("delayed events that this process has sent" in caplog.text) == is_lost
