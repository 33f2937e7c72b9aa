"""The console's history: rates and lag of the last hour, gaps while Redis is silent, and its limits."""

import asyncio
import threading
from typing import Any

import pytest

from redbroker import Admin, Connection, Producer
from redbroker.admin.reports import ReportRequest
from redbroker.client.clock import ManualClock
from redbroker.console import history
from redbroker.console.history import History, Series
from redbroker.engine.groups.offsets import Commit
from tests.admin.reports.test_dead_letters import bury, dismiss
from tests.support.console import Site, running_console
from tests.support.servers import Server, wait_until
from tests.support.storages import impatient


async def send(connection: Connection, topic: str, count: int) -> None:
    async with Producer(connection) as producer:
        await asyncio.gather(*(producer.send(topic, b"x", partition=index % 2) for index in range(count)))


async def test_rates_and_lag_come_from_the_difference_of_samples(valkey: Server) -> None:
    async with Connection(valkey.url) as connection, Admin(connection) as admin:
        await admin.create_topic("orders", 2)
        clock = ManualClock(1_000_000)
        seen = History(connection.engine, clock.now_s)
        await seen.refresh()
        assert seen.get_rate("orders") is None
        await send(connection, "orders", 60)
        await connection.engine.offsets.commit("billing", [Commit("orders", 0, 10)])
        clock.advance(10)
        await seen.refresh()
        assert (seen.get_rate("orders"), seen.get_partition_rates("orders")) == (6.0, [3.0, 3.0])
        assert seen.get_traffic("orders") == seen.get_traffic() == [(1_010.0, 6.0)]
        [before, (time_s, records, seconds)] = seen.get_lag("billing")
        assert before == (1_000.0, None, None)
        assert (time_s, records) == (1_010.0, 50)
        assert seconds is not None
        assert 0 <= seconds < 60

        await admin.delete_topic("orders")
        await admin.create_topic("orders", 2)
        clock.advance(10)
        await seen.refresh()
        assert seen.get_rate("orders") is None  # its offsets began again


async def test_while_redis_is_silent_there_is_a_gap() -> None:
    with Server() as server:
        async with Connection(server.url) as connection, Admin(connection) as admin:
            await admin.create_topic("orders", 2)
            clock = ManualClock(1_000_000)
            seen = History(connection.engine, clock.now_s)
            for silent in (False, False, True, False, False):
                if silent:
                    server.stop()
                clock.advance(10)
                with impatient(connection.engine.storage, 300 if silent else 5_000):
                    await seen.refresh()
                server.cont()
            assert [rate for _, rate in seen.get_traffic("orders")] == [0, None, None, 0]
            assert seen.get_rate("orders") == 0


async def test_an_expensive_sample_delays_the_next_one(valkey: Server) -> None:
    async with Connection(valkey.url) as connection:
        clock = ManualClock()
        cpu = iter(range(100))
        seen = History(connection.engine, clock.now_s, lambda: next(cpu))  # each sample takes a second
        await seen.refresh()
        for after_s, samples in ((1, 1), (48, 1), (2, 2)):
            clock.advance(after_s)
            await seen.refresh()
            assert len(seen.get_lag("x")) == samples


async def test_the_number_of_samples_topics_and_partitions_has_a_limit(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    series = Series()
    for place in range(history.SAMPLES_MAX + 5):
        series.add(float(place), {"a": (place, 1)})
    assert len(series.get_points("a")) == history.SAMPLES_MAX
    monkeypatch.setattr(history, "PARTITIONS_MAX", 4)
    async with Connection(valkey.url) as connection, Admin(connection) as admin:
        for name, partitions in (("a", 2), ("b", 3), ("c", 2)):
            await admin.create_topic(name, partitions)
        offsets = connection.engine.offsets
        await offsets.commit("one", [Commit("a", 0, 0)])
        seen = History(connection.engine)
        await seen.refresh()
        assert list(seen.logs) == ["a", "c"], "a topic is sampled completely, or not at all"
        assert [row["group"] for row in seen.lag_rows] == ["one"]


@pytest.mark.usefixtures("frequent_samples")
def test_the_console_samples_by_itself_and_charts_get_columns(site: Site) -> None:
    async def fill(connection: Connection) -> None:
        await connection.engine.topics.create("orders", 2)
        await connection.engine.offsets.commit("a group/1", [Commit("orders", 0, 0)])

    site.run(fill)

    def newest() -> list[Any]:
        return [column[-1] for column in site.get("/charts/lag", params={"group": "a group/1"}).json()[1:] if column]

    wait_until(lambda: newest() and newest()[0] is not None, 15)
    assert newest() == [0, 0]
    assert len(site.get("/charts/traffic", params={"topic": "orders"}).json()) == 2


def test_after_a_test_has_stored_something_no_page_shows_a_sample_that_began_before(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a sample can have the new lag and the old topics."""
    has_topics = threading.Event()
    is_filled = threading.Event()
    read_lags = History._read_lags

    async def read_late(self: History) -> object:
        has_topics.set()
        await asyncio.to_thread(is_filled.wait, 30)
        return await read_lags(self)

    async def create(connection: Connection) -> None:
        await connection.engine.topics.create("orders", 1)

    async def fill(connection: Connection) -> None:
        await connection.engine.topics.create("payments", 1)
        async with Producer(connection) as producer:
            await asyncio.gather(*(producer.send("orders", b"x") for _ in range(20)))
        await connection.engine.offsets.commit("billing", [Commit("orders", 0, 4)])
        is_filled.set()

    monkeypatch.setattr(History, "_read_lags", read_late)
    Site("", valkey.url).run(create)
    with running_console(valkey.url) as site:
        assert has_topics.wait(30)
        site.run(fill)
        page = site.get("/topics").text
    assert 'title="16 messages"' in page
    assert 'href="/topics/payments"' in page


async def test_pages_read_only_topics_with_open_dead_letters_again(valkey: Server) -> None:
    async def count_open() -> int:
        return sum(row["open"] for row in await seen.load_dead_letters(ReportRequest()))

    async with Connection(valkey.url) as connection:
        await connection.engine.topics.create("empty.dlq", 200)
        await bury(connection, "orders.dlq", "billing")
        clock = ManualClock(1_000_000)
        seen = History(connection.engine, clock.now_s)
        await seen.refresh()
        assert await seen.load_dead_letters(ReportRequest(allows=lambda *_: False)) == []
        commands_before = int(valkey.info("total_commands_processed"))
        assert await count_open() == 1
        await dismiss(connection, "orders.dlq", 0)
        assert await count_open() == 0
        assert int(valkey.info("total_commands_processed")) - commands_before < 200

        await bury(connection, "orders.dlq", "billing")
        clock.advance(history.INTERVAL_MAX_S)
        await seen.refresh()
        assert await count_open() == 1
