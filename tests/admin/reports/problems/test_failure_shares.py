"""A problem has the error of its own work, the time at which it began, and no severity that only time has raised."""

import asyncio
import time
from collections.abc import AsyncIterator

import pytest

from redbroker import Connection, RedBroker, Retry
from redbroker.admin.reports.problem_rows import Problem
from tests.admin.reports.problems.test_left_behind import find
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.fixture
async def connection(valkey: Server) -> AsyncIterator[Connection]:
    async with Connection(valkey.url) as connection:
        yield connection


async def find_texts(connection: Connection) -> dict[str, str]:
    return {problem["kind"]: f"{problem['sentence']} {problem['effect']}" for problem in await find(connection)}


@pytest.mark.parametrize(("dead_count", "key_count"), [(1, 2), (1, 12), (12, 1)])
async def test_dead_letters_and_waiting_keys_name_their_own_errors(
    connection: Connection, dead_count: int, key_count: int
) -> None:
    app = RedBroker(connection, service_name="shop")
    orders = app.topic("orders", key=str, value=str, partitions=1)

    @orders.subscribe(group="billing", dlq="dead", retry=Retry(attempts=None, on=(KeyError,)))
    async def bill(order: str) -> None:
        raise KeyError(order) if order == "waits" else ValueError("private")

    async def assert_own_errors() -> None:
        texts = await find_texts(connection)
        assert "ValueError (test_failure_shares.py:" in texts["dead_letters"]
        assert "KeyError (test_failure_shares.py:" in texts["waiting_keys"]
        assert "KeyError" not in texts["dead_letters"]
        assert "ValueError" not in texts["waiting_keys"]
        assert "private" not in str(texts)
        assert all("service shop" in text.lower() for text in texts.values())

    async with app:
        for number, order in enumerate(["dies"] * dead_count + ["waits"] * key_count):
            await orders.send(order, key=str(number))
        await asyncio.sleep(40)
        await assert_own_errors()
    await asyncio.sleep(70)
    await assert_own_errors()


async def test_dead_jobs_name_an_error_after_their_service_has_stopped(connection: Connection) -> None:
    app = RedBroker(connection)

    @app.queue("mails", retry=Retry(on=())).function
    async def mail() -> None:
        raise ValueError("private")

    async with app:
        for _ in range(20):
            await mail.send()
        await asyncio.sleep(10)
    assert "One has failed with ValueError (test_failure_shares.py:" in (await find_texts(connection))["dead_letters"]


@pytest.mark.parametrize("healthy_work", ["same handler", "other group"])
async def test_a_problem_neither_moves_nor_grows_after_the_last_call(connection: Connection, healthy_work: str) -> None:
    app = RedBroker(connection, service_name="shop")
    prices = app.queue("prices", value=int, retry=Retry(on=()), dlq=None)
    views = app.topic("views", value=int, partitions=1)

    @prices.worker()
    async def find_price(number: int) -> None:
        if number:
            raise KeyError(number)

    @views.subscribe(group="counter")
    async def count_view(number: int) -> None:
        pass

    async def find_failing() -> list[Problem]:
        return [problem for problem in await find(connection) if problem["kind"] == "failing"]

    async with app:
        await asyncio.sleep(5)
        for second in range(60):
            await prices.send(1)
            if healthy_work == "other group":
                await views.send(0)
            elif second < 30:
                await prices.send(0)
            await asyncio.sleep(1)
        [first] = await find_failing()
        assert time.time() * 1000 - (first["since_ms"] or 0) > 30_000
        for _ in range(22):
            await asyncio.sleep(10)
            for problem in await find_failing():
                assert problem["severity"] == "warning"
                assert problem["since_ms"] == pytest.approx(first["since_ms"], abs=2_000)
