"""An exception of a batch handler fails only the records that cause it, with few calls."""

import asyncio
import sqlite3
import threading
import time
from collections.abc import Collection
from contextlib import closing
from typing import Any

import pytest

from redbroker import BatchContext, Connection, RedBroker, Retry
from redbroker.app.calls.log_fields import log_fields
from redbroker.app.handlers.order import partition_work
from tests.support.reading import FIRST, committed, orders, reader, values
from tests.support.waiting import until

pytestmark = pytest.mark.slow

THRICE = Retry(attempts=3, backoff_s=1)
TWICE_AT_ONCE = Retry(attempts=2, backoff_s=0.01)


class Warehouse:
    """A batch handler that stores all numbers of a call, or none if one is in `refused`."""

    def __init__(self, size: int, refused: Collection[int], **options: Any) -> None:
        self.app = RedBroker("redis://localhost:1")
        self.size = size
        self.refused = refused
        self.calls: list[list[int]] = []
        self.stored: list[int] = []
        self.app.topic("results", key=str, value=int, partitions=1)
        self.app.topic("dead", partitions=1)
        topic = self.app.topic("numbers", key=str, value=int, partitions=1)
        topic.subscribe(group="g", batch=size, batch_wait="1s", dlq="dead", **options)(self.store)

    async def store(self, numbers: list[int], ctx: BatchContext) -> list[int]:
        self.calls.append(numbers)
        await self.prepare(numbers, ctx)
        for number in numbers:
            if number in self.refused:
                raise ValueError(number)
        self.stored += numbers
        return numbers

    async def prepare(self, numbers: list[int], ctx: BatchContext) -> None:
        """Do what a test adds to each call."""

    async def run(self, seconds: float = 20) -> list[int]:
        """Handle one batch, and return its dead letters. Their errors are then in `errors`."""
        async with self.app.test() as t:
            await asyncio.gather(*(self.app.send("numbers", number, key="ann") for number in range(self.size)))
            await t.settle()
            await t.advance(seconds)
            self.results = await t.sent("results")
            self.errors = [error for _, error in t.failures]
            [self.health] = self.app.health()["subscriptions"]
            return [int(value) for value in await t.sent("dead")]


@pytest.mark.parametrize("exactly_once", [False, True])
@pytest.mark.parametrize(
    ("options", "attempts"),
    [
        ({}, 1),
        ({"retry": THRICE}, 3),
        ({"retry": Retry(attempts=3, keep_order=False)}, 3),
        ({"retry": Retry(on=(TimeoutError,))}, 1),
    ],
)
async def test_one_refused_record_is_the_only_dead_letter(
    options: dict[str, Any], attempts: int, exactly_once: bool
) -> None:
    warehouse = Warehouse(64, [21], to="results", exactly_once=exactly_once, **options)
    assert await warehouse.run() == [21]
    assert warehouse.stored == warehouse.results == [number for number in range(64) if number != 21]
    assert len(warehouse.calls) <= attempts + 2 * 6
    assert [warehouse.health[name] for name in ("handled", "retried", "dead")] == [63, attempts - 1, 1]


@pytest.mark.parametrize("refused", [[0], [199], [0, 1, 2, 3, 4], list(range(0, 200, 3))])
async def test_each_dead_letter_has_its_own_error(refused: list[int]) -> None:
    warehouse = Warehouse(200, refused)
    assert await warehouse.run() == refused
    assert [error.args[0] for error in warehouse.errors] == refused
    assert warehouse.stored == [number for number in range(200) if number not in refused]


async def test_the_search_goes_on_behind_a_long_run_of_bad_records() -> None:
    warehouse = Warehouse(256, [*range(30), 200])
    assert await warehouse.run(seconds=100) == [*range(30), 200]


async def test_a_record_that_the_handler_has_failed_is_not_tried_again() -> None:
    class Checking(Warehouse):
        async def prepare(self, numbers: list[int], ctx: BatchContext) -> None:
            assert log_fields()["offset"] == numbers[0]
            if 2 in numbers:
                ctx.records[numbers.index(2)].fail(KeyError())

    warehouse = Checking(4, [0])
    assert await warehouse.run() == [2, 0]
    assert warehouse.calls == [[0, 1, 2, 3], [0], [1, 3]]
    assert warehouse.stored == [1, 3]


async def test_exactly_once_stores_no_send_of_a_call_that_has_raised() -> None:
    class Sending(Warehouse):
        async def prepare(self, numbers: list[int], ctx: BatchContext) -> None:
            for number in numbers:
                await ctx.send("results", number)
            if numbers == [4, 5, 6, 7]:
                ctx.records[3].fail(KeyError())

    warehouse = Sending(8, [1], exactly_once=True)
    assert await warehouse.run() == [1, 7]
    assert warehouse.results == [0, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("exactly_once", [False, True])
async def test_an_outage_that_begins_during_the_search_makes_no_dead_letters(exactly_once: bool) -> None:
    class Interrupted(Warehouse):
        async def prepare(self, numbers: list[int], ctx: BatchContext) -> None:
            if 6 <= len(self.calls) < 9:
                raise ConnectionError

    retry = Retry(attempts=1, outage_on=(ConnectionError,))
    warehouse = Interrupted(16, [0], retry=retry, to="results", exactly_once=exactly_once)
    assert await warehouse.run() == [0]
    assert warehouse.stored == warehouse.results == list(range(1, 16))


async def test_each_call_gets_the_values_as_they_were_sent() -> None:
    app = RedBroker("redis://localhost:1")
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE prices (cents INTEGER CHECK (cents > 0))")

        @app.topic("prices", value=dict, partitions=1).subscribe(group="g", batch=3, batch_wait="1s", dlq="dead")
        async def store(prices: list[dict[str, int]]) -> None:
            for price in prices:
                price["amount"] *= 100
            with database:
                database.executemany("INSERT INTO prices VALUES (:amount)", prices)

        async with app.test() as t:
            for amount in (1, 0, 2):
                await t.send("prices", {"amount": amount})
            assert t.failures
        assert database.execute("SELECT cents FROM prices").fetchall() == [(100,), (200,)]


async def test_a_record_that_hangs_is_found_and_the_search_is_not_stuck(connection: Connection) -> None:
    await orders(connection, *(b"%d" % number for number in range(64)))
    app = RedBroker(connection)
    states = set()

    @app.topic("orders", value=int).subscribe(
        group="g", batch=64, timeout_s=0.3, stuck_after_s=1, retry=TWICE_AT_ONCE, dlq="dead"
    )
    async def store(numbers: list[int]) -> None:
        states.add(app.health()["subscriptions"][0]["state"])
        if 0 in numbers:
            await asyncio.Event().wait()

    async with app, reader(connection, "dead") as dead:
        assert await values(dead, 1) == [b"0"]
        # The retries may come in several batches.
        await until(lambda: app.health()["subscriptions"][0]["handled"] == 63)
    assert "stuck" not in states


async def test_without_retries_a_timeout_repeats_no_work(connection: Connection) -> None:
    await orders(connection, *(b"%d" % number for number in range(8)))
    app = RedBroker(connection)
    stored = []

    def insert(numbers: list[int]) -> None:
        stored.extend(numbers)
        time.sleep(0.3)

    @app.topic("orders", value=int).subscribe(group="g", batch=8, timeout_s=0.1, dlq="dead")
    async def store(numbers: list[int]) -> None:
        await asyncio.to_thread(insert, numbers)

    async with app:
        await until(lambda: app.health()["subscriptions"][0]["dead"] == 8)
    assert stored == list(range(8))


async def test_a_call_that_still_runs_in_its_thread_is_split_only_for_the_next_attempt(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    def find_cause_slowly(reason: str) -> str:
        time.sleep(0.02)  # time that passes between the failures of one call must not separate their retries
        return find_cause(reason)

    find_cause = partition_work.find_cause
    monkeypatch.setattr(partition_work, "find_cause", find_cause_slowly)
    await orders(connection, b"0", b"1", b"2", b"3")
    app = RedBroker(connection)
    calls = []
    may_end = threading.Event()
    twice = Retry(attempts=2, backoff_s=0.3)

    @app.topic("orders", value=int).subscribe(group="g", batch=4, timeout_s=0.2, retry=twice, dlq="dead")
    def store(numbers: list[int]) -> None:
        calls.append(numbers)
        may_end.wait(10)

    async with app:
        await until(lambda: app.health()["subscriptions"][0]["dead"] == 4)
        may_end.set()
    assert calls == [[0, 1, 2, 3], [0, 1], [2, 3]]


async def test_a_stop_during_the_search_loses_nothing_and_doubles_no_dead_letter(connection: Connection) -> None:
    await orders(connection, b"0", b"1", b"2", b"3")
    calls = []

    def build_app(*, hangs: bool) -> RedBroker:
        app = RedBroker(connection)

        @app.topic("orders", value=int).subscribe(group="g", batch=4, dlq="dead", drain_s=0.1)
        async def store(numbers: list[int]) -> None:
            calls.append(numbers)
            if 0 in numbers:
                raise ValueError
            if hangs and 3 in numbers:
                await asyncio.Event().wait()

        return app

    async with build_app(hangs=True):
        await until(lambda: [2, 3] in calls)
    async with build_app(hangs=False):
        await until(lambda: calls.count([2, 3]) == 2)
    assert (await committed(connection, "g"))[FIRST] == 4
    async with reader(connection, "dead") as dead:
        assert await values(dead, 1) == [b"0"]
        assert await dead.getmany(timeout_ms=100) == []


async def test_only_the_record_that_fails_alone_is_logged_as_a_retry(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "redbroker")
    await Warehouse(64, [21], retry=THRICE).run()
    lines = [message for message in caplog.messages if "the next one is in" in message]
    assert len(lines) == 2
    assert all(line.startswith("numbers:0:21") for line in lines)
