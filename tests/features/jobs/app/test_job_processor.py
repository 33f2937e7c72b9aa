"""A result that a worker drops is not lost in silence."""

import asyncio

import pytest
from prometheus_client import CollectorRegistry

from redbroker import RedBroker
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.health.pressure import Pressure
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until


@pytest.mark.virtual_time
async def test_a_result_that_a_full_redis_does_not_get_is_logged_and_counted(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    redirect(monkeypatch, valkey, kafka=None)
    app = RedBroker(valkey.url)
    registry = CollectorRegistry()
    app.metrics(registry)
    queue = app.queue("work", value=str, partitions=1)
    is_full = asyncio.Event()

    @queue.worker
    async def work(value: str) -> str:
        if value == "late":
            await is_full.wait()
        return value

    async with app:
        early = await queue.send("early", result=True)
        assert await early.result() == "early"
        await queue.send("late", result=True)
        await until(lambda: app.health()["queues"][0]["running"] == 1)
        rejection = KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, "Redis is full.")
        monkeypatch.setattr(Pressure, "get_rejection", lambda pressure, key: rejection)
        monkeypatch.setattr(Pressure, "get_used_share", lambda pressure, key: 1.1)
        is_full.set()
        await until(lambda: app.health()["queues"][0]["handled"] == 2)
        assert app.health()["queues"][0]["results_dropped"] == 1
        assert registry.get_sample_value("redbroker_client_job_results_dropped_total", {"queue": "work"}) == 1
    [line] = [message for message in caplog.messages if "its result was not stored" in message]
    assert line.startswith("work:0:1 ") and "Redis is full." in line
