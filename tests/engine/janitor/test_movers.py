"""Movers deliver delayed events: on time, once, and through failures of Redis."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from unittest import mock

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.engine import Engine
from redbroker.engine.janitor import movers
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.permissions import format_acl_rules
from redbroker.engine.roles import moving
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings
from tests.support.clusters import Cluster, a_master
from tests.support.delayed_events import HOUR_MS, an_event, count_waiting, read_values, store, wait_for_values
from tests.support.engines import engine_on, records_in
from tests.support.errors import error_of
from tests.support.failures import configured, paused
from tests.support.servers import Server
from tests.support.waiting import at_best_within, until


@pytest.fixture(autouse=True)
def each_engine_moves_all(monkeypatch: pytest.MonkeyPatch) -> None:
    async def list_all(engine: Engine, *, is_elected: bool) -> list[tuple[Topic, int]]:
        topics = engine.topics.list_with_delayed_events()
        return [(topic, index) for topic in topics for index in range(topic.partitions)]

    monkeypatch.setattr(moving, "_list_maintained", list_all)


@pytest.fixture
async def topic(engine: Engine) -> Topic:
    return await engine.topics.create("orders", 1)


@pytest.fixture
async def second_engine(valkey: Server) -> AsyncIterator[Engine]:
    async with engine_on(valkey) as engine:
        yield engine


async def test_an_earlier_event_wakes_the_mover_and_is_never_early(engine: Engine, topic: Topic) -> None:
    await store(engine, topic, [an_event(-1, HOUR_MS)])
    tail = engine.log.partitions.get(topic, 0).keys.tail
    arrivals_s: list[float] = []

    async def measure_worst_lateness_s() -> float:
        latenesses_s = []
        for number in range(10):
            arrivals_s.clear()
            due_s = time.time() + 0.03
            await store(engine, topic, [an_event(number, 30)])
            await until(lambda: arrivals_s, timeout_s=5)
            latenesses_s.append(arrivals_s[0] - due_s)
        assert min(latenesses_s) >= 0
        return max(latenesses_s)

    await engine.notifications.listen(tail, lambda message: message and arrivals_s.append(time.time()))
    await until(lambda: engine.notifications.get_subscription(tail))
    await at_best_within(0.1, measure_worst_lateness_s)


@pytest.mark.slow
async def test_several_movers_append_each_event_once_and_in_order_although_connections_break(
    valkey: Server, engine: Engine, second_engine: Engine, topic: Topic
) -> None:
    async def break_connections() -> None:
        for _ in range(15):
            await asyncio.sleep(0.04)
            valkey.command("CLIENT", "KILL", "TYPE", "normal")
            valkey.command("CLIENT", "KILL", "TYPE", "pubsub")

    await store(engine, topic, [an_event(0)])
    breaking = asyncio.create_task(break_connections())
    sent_count = 1
    while not breaking.done():
        events = [an_event(sent_count + index, 20) for index in range(5)]
        await store(engine, topic, events, sender=1, number=sent_count)
        sent_count += len(events)
    await wait_for_values(second_engine, topic, range(sent_count))


async def test_a_committed_event_comes_right_after_its_marker(
    engine: Engine, second_engine: Engine, topic: Topic
) -> None:
    producer = await engine.transactions.init_producer("billing", 60_000)
    for value in range(3):
        await store(engine, topic, [an_event(value)], transaction=("billing", producer))
        await asyncio.sleep(0.1)
        assert await read_values(engine, topic) == list(range(value))
        producer = await engine.transactions.end("billing", producer, commit=True)
        await wait_for_values(engine, topic, range(value + 1))


async def test_added_partitions_get_movers_and_a_deleted_topic_loses_its_events(
    valkey: Server, engine: Engine, topic: Topic
) -> None:
    await store(engine, topic, [an_event(1, 200), an_event(2, 900)])
    topic = await engine.topics.grow("orders", 2)
    await store(engine, topic, [an_event(3, 10)], partition=1)
    await wait_for_values(engine, topic, [3], partition=1)
    await wait_for_values(engine, topic, [1])
    await engine.topics.delete("orders")
    assert valkey.command("KEYS", "*delayed*") == []
    new_topic = await engine.topics.create("orders", 1)
    assert not new_topic.has_delayed_events
    assert await error_of(store(engine, topic, [an_event(4)])) is ErrorCode.UNKNOWN_TOPIC_ID
    await store(engine, new_topic, [an_event(5, 900)])
    await wait_for_values(engine, new_topic, [5])


async def test_a_full_redis_rejects_new_events_and_delivers_the_others(
    valkey: Server, engine: Engine, topic: Topic
) -> None:
    producer = await engine.transactions.init_producer("billing", 60_000)
    await store(engine, topic, [an_event(1, 300)])
    await store(engine, topic, [an_event(2, 400)], transaction=("billing", producer))
    with configured(valkey, "maxmemory", "1"):
        assert await error_of(store(engine, topic, [an_event(3)])) is ErrorCode.KAFKA_STORAGE_ERROR
        await engine.abandoned_transactions.end_by_hand(topic, 0, producer, commits=True)
        await wait_for_values(engine, topic, [1, 2])
    assert await count_waiting(engine, topic) == 0


async def test_the_rules_for_apps_suffice(valkey: Server) -> None:
    valkey.command("ACL", "SETUSER", "app", ">secret", *format_acl_rules("rb", worker=False).split())
    try:
        async with open_engine(Settings(storage_url=f"redis://app:secret@{valkey.address}")) as engine:
            topic = await engine.topics.create("orders", 1)
            producer = await engine.transactions.init_producer("billing", 60_000)
            await store(engine, topic, [an_event(1)])
            await store(engine, topic, [an_event(2, 50)], transaction=("billing", producer))
            await engine.transactions.end("billing", producer, commit=True)
            await wait_for_values(engine, topic, [1, 2])
            assert await count_waiting(engine, topic) == 0
    finally:
        valkey.command("ACL", "DELUSER", "app")


async def test_an_idle_mover_costs_the_same_for_any_number_of_events(
    valkey: Server, engine: Engine, topic: Topic
) -> None:
    async def count_commands_per_check() -> int:
        before = int(valkey.info("total_commands_processed"))
        for _ in range(200):  # so that the other polls of the engine do not count
            await engine.movers.deliver_due()
        return (int(valkey.info("total_commands_processed")) - before) // 200

    assert await count_commands_per_check() == 0
    await store(engine, topic, [an_event(0, HOUR_MS)])
    assert await count_commands_per_check() == 5
    await store(engine, topic, [an_event(0, 2 * HOUR_MS)] * 10_000)
    assert await count_commands_per_check() == 5
    await asyncio.sleep(0.2)
    with mock.patch.object(engine.movers, "_settle", wraps=engine.movers._settle) as settle:
        await store(engine, topic, [an_event(0, 2 * HOUR_MS)])
        await asyncio.sleep(0.5)
    assert settle.call_count == 0


@pytest.mark.slow
async def test_other_traffic_goes_on_while_100_000_events_are_due(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 50)
    other_topic = await engine.topics.create("other", 1)
    append = Append.of(other_topic, 0, an_event(0).batch)

    async def measure_slowest_append_s() -> float:
        expected_count = await records_in(engine, "orders") + 100_000
        due_ms = int(time.time() * 1000) + 3_000
        for partition in range(50):
            await store(engine, topic, [an_event(0, due_ms=due_ms)] * 2_000, partition)
        slowest_s = 0.0
        async with asyncio.timeout(60):
            while await count_waiting(engine, topic):
                began_s = time.monotonic()
                await engine.log.append([append], acks=-1, timeout_ms=5_000)
                slowest_s = max(slowest_s, time.monotonic() - began_s)
        assert await records_in(engine, "orders") == expected_count
        return slowest_s

    await at_best_within(0.2, measure_slowest_append_s)


@pytest.mark.slow
async def test_events_need_the_replicas_and_a_failing_mover_is_a_trouble(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(movers, "QUIET_S", 0)
    caplog.set_level(logging.INFO, movers.__name__)
    with a_master() as (master, replica):
        async with engine_on(master) as engine:
            topic = await engine.topics.create("orders", 1)
            await store(engine, topic, [an_event(1, 1_500)])
            key = engine.log.partitions.get(topic, 0).keys.delayed
            assert replica.command("ZCARD", key) == 1
            with paused(replica):
                call = store(engine, topic, [an_event(2, 1_500)], sender=1, timeout_ms=100)
                assert await error_of(call) is ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
                call = store(engine, topic, [an_event(2, 1_500)], sender=1, timeout_ms=100)
                assert await error_of(call) is ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
            replica.command("REPLICAOF", "NO", "ONE")
            await until(lambda: "The delayed events of orders:0 wait" in caplog.text)
            assert await error_of(store(engine, topic, [an_event(3)])) is ErrorCode.NOT_ENOUGH_REPLICAS
            replica.command("REPLICAOF", "127.0.0.1", master.port)
            await until(lambda: "orders:0 gets its delayed events again" in caplog.text)
            await wait_for_values(engine, topic, [1, 2])


@pytest.mark.long
async def test_events_survive_a_failover_of_a_redis_cluster(cluster: Cluster) -> None:
    async with engine_on(cluster) as engine:
        topic = await engine.topics.create("orders", 1)
        producer = await engine.transactions.init_producer("billing", 60_000)
        await store(engine, topic, [an_event(value, 10 * value) for value in range(200)])
        await store(engine, topic, [an_event(200, 2_000)], transaction=("billing", producer))
        await asyncio.to_thread(cluster.failover, key_slot(engine.log.partitions.get(topic, 0).keys.log))
        await asyncio.to_thread(cluster.heal)
        await engine.transactions.end("billing", producer, commit=True)
        await until(lambda: _has_records(engine, 202))
        assert await read_values(engine, topic) == list(range(201))


async def _has_records(engine: Engine, count: int) -> bool:
    return await records_in(engine, "orders") >= count
