"""The lag that a service reports follows the log, also while it reads nothing. The referee is the group's lag."""

import asyncio
import random
import time
from typing import Any

import pytest

from redbroker import Admin, Producer, RedBroker, Retry
from redbroker.engine.log.log import Log
from tests.support.remote_engines import redirect
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

FOLLOWS_WITHIN_S = 6
OPTIONS: dict[str, dict[str, Any]] = {
    "slow": {},
    "slow batches": {"batch": 10},
    "retry topic": {
        "dlq": "orders.dlq",
        "retry": Retry(attempts=2, backoff_s=600, backoff_max_s=600, keep_order=False),
    },
    "keep_order": {"dlq": "orders.dlq", "retry": Retry(attempts=2, backoff_s=600, backoff_max_s=600, keep_order=True)},
}


async def hang(value: Any) -> None:
    await asyncio.sleep(600)


async def fail(value: Any) -> None:
    raise ValueError


async def send(producer: Producer, count: int) -> None:
    for _ in range(count):
        producer.send_nowait("orders", "order", key="ann")
    await producer.flush()


@pytest.mark.parametrize("kind", OPTIONS)
@pytest.mark.parametrize("storage", ["redis", "kafka"])
async def test_the_lag_of_a_handler_is_that_of_its_group(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, storage: str, kind: str
) -> None:
    if storage == "kafka":
        redirect(monkeypatch, valkey, kafka=None)
    monkeypatch.setattr("redbroker.app.handlers.read_limits.WAITING_RECORDS_MAX", 60)
    monkeypatch.setattr("redbroker.app.handlers.read_limits.AHEAD_RECORDS_MAX", 60)
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=str, value=str, partitions=1)
    orders.subscribe(group="billing", drain_s=0, **OPTIONS[kind])(hang if "slow" in kind else fail)
    dice = random.Random(f"{storage} {kind}")
    async with app, Producer(valkey.url) as producer, Admin(valkey.url) as admin:
        await asyncio.sleep(FOLLOWS_WITHIN_S)  # until the partitions are assigned and read
        began_s = time.time()
        for _ in range(3):
            await send(producer, dice.randint(70, 120))
            await asyncio.sleep(FOLLOWS_WITHIN_S)
            [health] = app.health()["subscriptions"]
            group = await admin.describe_group("billing")
            assert health["lag_records"] + health["in_flight"] == group.lag_records >= 70
            expected_lag_s = 0 if kind == "retry topic" else time.time() - began_s
            assert health["lag_s"] == pytest.approx(expected_lag_s, abs=1)


@pytest.mark.parametrize("kind", ["queue", "stream"])
async def test_the_lag_of_a_busy_queue_or_stream_grows_with_its_topic(valkey: Server, kind: str) -> None:
    app = RedBroker(valkey.url, application_id="billing")
    if kind == "queue":
        app.queue("orders", value=str, partitions=1).worker(drain_s=0)(hang)
    else:
        app.topic("orders", key=str, value=str, partitions=1)
        app.stream("orders").map_async(hang).to("results")

    def measure_lag() -> tuple[int, float]:
        health = app.health()
        if kind == "queue":
            return health["queues"][0]["waiting"], health["queues"][0]["oldest_waiting_s"]
        return health["streams"]["lag_records"], health["streams"]["lag_s"]

    async with app, Producer(valkey.url) as producer:
        for _ in range(3):
            await send(producer, 4_000)
            await asyncio.sleep(FOLLOWS_WITHIN_S)
        records_before, _ = measure_lag()
        await send(producer, 123)
        await asyncio.sleep(FOLLOWS_WITHIN_S)
        records, seconds = measure_lag()
        assert records == records_before + 123
        assert seconds >= 2 * FOLLOWS_WITHIN_S


@pytest.mark.parametrize("storage", ["redis", "kafka"])
async def test_an_idle_handler_does_not_look_up_the_end(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, storage: str
) -> None:
    if storage == "kafka":
        redirect(monkeypatch, valkey, kafka=None)
    look_ups: list[object] = []
    load_bounds = Log.bounds

    async def record_look_up(log: Log, partitions: Any, **keywords: Any) -> Any:
        look_ups.extend(partitions)
        return await load_bounds(log, partitions, **keywords)

    app = RedBroker(valkey.url)
    app.topic("orders", value=str, partitions=3).subscribe(group="billing")(hang)
    async with app:
        await asyncio.sleep(FOLLOWS_WITHIN_S)
        monkeypatch.setattr(Log, "bounds", record_look_up)
        await asyncio.sleep(20)
        assert not look_ups
