"""Records before the end at which a Kafka consumer has begun are not due. All others are."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, closing

import pytest
from confluent_kafka import Consumer

from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.services import load_service_map
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.first_positions import AskedEnd, confirm_positions, note_lookups, open_positions
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.settings.config import Settings
from tests.engine.groups.test_due import load_lag, start, stop
from tests.engine.groups.test_lag import write
from tests.support.servers import Server
from tests.support.worker_process import addresses_of, running_workers

FIRST = TopicPartition("orders", 0)


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    async with open_engine(Settings(storage_url=valkey.url, group_consumer_assignment_interval_ms=0)) as engine:
        await engine.topics.create("orders", 4)
        for partition in range(4):
            await write(engine, "orders", partition, 3, ago_s=86_400)
        yield engine


async def list_due(engine: Engine, group: str) -> list[int]:
    [group_lag] = await engine.lags.read([group])
    return [value_or_raise(lag).due for lag in value_or_raise(group_lag).partitions.values()]


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_two_consumers_on_one_host_are_distinguished(valkey: Server, engine: Engine, protocol: str) -> None:
    with running_workers(valkey.url) as workers, ExitStack() as stack:
        config = {"bootstrap.servers": addresses_of(workers), "group.protocol": protocol, "enable.auto.commit": False}

        def subscribe(policy: str) -> Consumer:
            consumer = Consumer(config | {"group.id": policy, "auto.offset.reset": policy})
            consumer.subscribe(["orders"])
            return stack.enter_context(closing(consumer))

        latest = subscribe("latest")
        async with asyncio.timeout(60):
            while await list_due(engine, "latest") != [0] * 4:
                assert await asyncio.to_thread(latest.poll, 0.1) is None
        assert len(await asyncio.to_thread(subscribe("earliest").consume, 12, 60)) == 12
        assert await list_due(engine, "earliest") == [3] * 4
        assert await list_due(engine, "latest") == [0] * 4

        await write(engine, "orders", 0, 2, ago_s=600)  # it no longer polls
        assert all(partition.offset < 0 for partition in latest.committed(latest.assignment(), 30))
        lag = await load_lag(engine, group="latest")
        assert (lag.records, lag.due, lag.not_due, lag.wanted_from) == (5, 2, "unwanted", 3)
        assert (lag.seconds, lag.due_s) == pytest.approx((86_400, 600), abs=150)


@pytest.mark.slow
@pytest.mark.parametrize(("commits", "arrivals", "expected"), [(True, 7, [7]), (True, 0, []), (False, 7, [])])
async def test_records_between_two_consumers_that_begin_at_the_end_are_listed(
    valkey: Server, engine: Engine, commits: bool, arrivals: int, expected: list[int]
) -> None:
    """A group that never commits wants only what arrives while it runs."""
    if commits:
        await engine.offsets.commit("tail", [Commit("orders", 1, 3)])
    with running_workers(valkey.url) as workers:
        config = {"bootstrap.servers": addresses_of(workers), "group.protocol": "consumer", "group.id": "tail"}

        async def run_until_it_has_begun() -> None:
            with closing(Consumer(config | {"enable.auto.commit": False})) as consumer:
                consumer.subscribe(["orders"])
                async with asyncio.timeout(60):
                    while not consumer.assignment() or await list_due(engine, "tail") != [0] * 4:
                        assert await asyncio.to_thread(consumer.poll, 0.1) is None

        await run_until_it_has_begun()
        if arrivals:
            await write(engine, "orders", 0, arrivals, ago_s=0)
        await run_until_it_has_begun()
    problems = (await load_service_map(engine, ADMIN_EXTENSIONS, ReportRequest()))["problems"]
    assert [problem["count"] for problem in problems if problem["kind"] == "skipped_records"] == expected


@pytest.mark.parametrize(("is_forgotten", "skipping"), [(False, [FIRST]), (True, [])])
async def test_a_forgotten_partition_has_no_earlier_end(
    engine: Engine, is_forgotten: bool, skipping: list[TopicPartition]
) -> None:
    async def begin_at(end: int, member: str) -> list[TopicPartition]:
        await open_positions(engine.activity, "search", "client", {FIRST: member}, engine.topics.all())
        return await confirm_positions(engine.activity, await note_lookups(engine.activity, "client", {FIRST: end}))

    await start(engine, 1, "orders")
    await stop(engine, 1, "orders")
    assert await begin_at(1, "ann") == []
    if is_forgotten:
        await engine.offsets.commit("search", [Commit("orders", 0, 3)])
        await engine.offsets.delete("search", [FIRST])
    assert await begin_at(3, "bob") == skipping


@pytest.mark.parametrize(
    ("steps", "due"),
    [
        ("open end fetch", 0),
        ("open end", 3),  # it has only asked
        ("end fetch open", 3),
        ("open start end fetch", 3),  # a look into the topic from the same host
        ("open end start fetch", 3),
        ("open end fetch start", 3),  # it goes back
        ("open start open end fetch", 3),  # it measures its own lag
        ("open neighbour end fetch", 3),
        ("open end fetch neighbour start", 0),
        ("open end fetch replace", 3),
    ],
)
async def test_in_doubt_records_are_due(engine: Engine, steps: str, due: int) -> None:
    await start(engine, 1, "orders")
    await engine.groups.handle("other", ConsumerHeartbeat("m", 0, rebalance_timeout_ms=60_000, topics=("orders",)))
    asked_ends: dict[TopicPartition, AskedEnd] = {}
    for step in steps.split():
        if step in ("open", "neighbour"):
            group = "search" if step == "open" else "other"
            await open_positions(engine.activity, group, "client", {FIRST: "1-orders"}, engine.topics.all())
        elif step == "fetch":
            await confirm_positions(engine.activity, asked_ends)
        elif step == "replace":
            await stop(engine, 1, "orders")
            await start(engine, 2, "orders")
        else:
            asked_ends |= await note_lookups(engine.activity, "client", {FIRST: 3 if step == "end" else None})
    assert (await load_lag(engine)).due == due
