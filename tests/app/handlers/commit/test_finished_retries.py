"""Retries are deleted when they are done, and only then."""

import asyncio
import sys
import time

import pytest

from redbroker import RedBroker, Retry
from redbroker.app.handlers.commit import finished_retries
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.offsets import Commit
from tests.support.engines import records_in
from tests.support.servers import Server
from tests.support.signs import until_called
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def service(url: str, topic: str = "orders", group: str = "billing") -> tuple[RedBroker, list[str]]:
    """An app whose handler succeeds at the second attempt, but not for the order `slow`."""
    app = RedBroker(url)
    seen = list[str]()

    @app.topic(topic, value=str, partitions=1).subscribe(
        group=group, retry=Retry(attempts=2, backoff_s=0.01, keep_order=False), drain_s=0
    )
    async def bill(order: str) -> None:
        seen.append(order)
        if seen.count(order) == 1:
            raise ConnectionError("the bank is away")
        if order == "slow":
            await asyncio.sleep(60)

    return app, seen


@pytest.mark.virtual_time
async def test_retries_that_are_done_are_deleted_regularly(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(finished_retries, "PURGE_S", 0.05)
    app, seen = service(valkey.url)
    async with app, asyncio.timeout(20):
        for order in ("tea", "milk", "slow", "last"):
            await app.send("orders", order)
        await until(lambda: seen.count("slow") == 2)
        while await records_in(app.connection.engine, "orders.billing.retry-1") != 2:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        await until_called(finished_retries, "delete_before", 3)
        assert await records_in(app.connection.engine, "orders.billing.retry-1") == 2


async def test_an_app_that_stops_leaves_only_retries_that_are_not_done(valkey: Server) -> None:
    """If the offsets of its group expire, it reads them all again."""
    app, seen = service(valkey.url)
    async with app:
        for order in ("tea", "slow"):
            await app.send("orders", order)
        await until(lambda: seen.count("slow") == 2)
    async with app.sending():
        assert await records_in(app.connection.engine, "orders.billing.retry-1") == 1


@pytest.mark.virtual_time
async def test_retries_of_another_group_in_the_same_topic_stay(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """The ambiguous name of this retry topic also stands for the group `eu.billing` of `orders`."""
    monkeypatch.setattr(finished_retries, "PURGE_S", 0.05)
    app, seen = service(valkey.url, "orders.eu")
    async with app, asyncio.timeout(20):
        engine = app.connection.engine
        orders = await engine.topics.create("orders", 1)
        await engine.offsets.commit("eu.billing", [Commit(orders.name, 0, 0)])
        await app.send("orders.eu", "tea")
        await until(lambda: len(seen) == 2)
        shared = "orders.eu.billing.retry-1"
        retry = TopicPartition(shared, 0)
        while (await engine.offsets.fetch("billing", [retry]))[retry].offset != 1:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        await until_called(finished_retries, "delete_before", 3)
        assert await records_in(engine, shared) == 1
        await engine.offsets.commit("eu.billing", [Commit(shared, 0, 1)])
        while await records_in(engine, shared):  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def test_an_old_repair_stays_as_long_as_an_older_dead_letter(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the repair shows `dlq retry` that the record of a dead letter is handled."""
    in_a_year_ms = time.time_ns() // 1_000_000 + 365 * 86_400_000
    monkeypatch.setattr(finished_retries.FinishedRetries, "_compute_cutoff_ms", lambda _: in_a_year_ms)
    monkeypatch.setattr(finished_retries, "PURGE_S", 0.05)
    app = RedBroker(valkey.url)
    seen = list[str]()

    @app.topic("orders", value=str, partitions=1).subscribe(group="billing", retry=Retry(attempts=1))
    async def bill(order: str) -> None:
        seen.append(order)
        assert len(seen) > 1

    async with app, asyncio.timeout(40):
        engine = app.connection.engine
        await app.send("orders", "tea")
        await until(lambda: engine.topics.get("billing.dlq"))
        while not await records_in(engine, "billing.dlq"):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        words = "dlq", "retry", "billing.dlq", "--all", "--yes", "--storage", valkey.url
        process = await asyncio.create_subprocess_exec(sys.executable, "-m", "redbroker", *words)
        assert await process.wait() == 0
        repairs = TopicPartition("orders.billing.retry-0", 0)
        while (await engine.offsets.fetch("billing", [repairs]))[repairs].offset != 1:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        await until_called(finished_retries, "delete_before", 3)
        assert await records_in(engine, repairs.topic) == 1
        await engine.topics.delete("billing.dlq")
        while await records_in(engine, repairs.topic):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
