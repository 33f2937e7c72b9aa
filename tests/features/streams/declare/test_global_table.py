"""Global tables on a real server: a join finds each row that was stored before its record."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from redbroker import Producer, RedBroker
from tests.support.servers import Server
from tests.support.streams import until_settled

COUNTRIES = 3_000
ORDERS = 30


def shop(url: str) -> RedBroker:
    app = RedBroker(url, application_id="shop")
    countries = app.global_table("countries", partitions=3)
    orders = app.stream("orders", partitions=2)
    named = orders.join(countries, lambda order, country: str(country), on=lambda order: order["to"], how="left")
    named.group_by(lambda country: country).count(store="orders-by-country")
    return app


async def test_the_first_record_finds_a_complete_table(valkey: Server) -> None:
    """Other tasks process the table. It ends with a marker, and its keys are not where the partitioner puts them."""
    async with shop(valkey.url):
        pass  # this creates the topics
    async with Producer(valkey.url, transactional_id="import") as producer:
        async with producer.transaction() as t:
            for number in range(COUNTRIES):
                t.send("countries", b'"c%d"' % number, key=b"%d" % number, partition=number % 3)
        async with producer.transaction() as t:
            for number in range(ORDERS):
                t.send("orders", b'{"to": "%d"}' % (number * 100))
    app = shop(valkey.url)
    async with app, asyncio.timeout(20):
        await until_settled(app)
        found = {country: count async for country, count in app.query("orders-by-country").items()}
    assert found == {f"c{number * 100}": 1 for number in range(ORDERS)}


@pytest.mark.slow
@pytest.mark.parametrize("instance_count", [1, 2])
async def test_later_records_find_the_rows_before_them(valkey: Server, instance_count: int) -> None:
    apps = [shop(valkey.url) for _ in range(instance_count)]
    expected = {}
    async with AsyncExitStack() as stack, Producer(valkey.url) as producer:
        for app in apps:
            await stack.enter_async_context(app)
        for numbers in range(-ORDERS, 0), range(5 * COUNTRIES):
            for number in numbers:
                producer.send_nowait("countries", b'"c%d"' % number, key=b"%d" % number)
            await producer.flush()
            for number in numbers[-ORDERS:]:
                producer.send_nowait("orders", b'{"to": "%d"}' % number, key=b"%d" % number)
                expected[f"c{number}"] = 1
            await producer.flush()
            for _ in range(1_200):
                if sum((await load_counts(app)).values()) == len(expected):
                    break
                await asyncio.sleep(0.05)
        assert await load_counts(app) == expected


async def load_counts(app: RedBroker) -> dict[str, int]:
    return {country: count async for country, count in app.query("orders-by-country").items()}


@pytest.mark.slow
async def test_a_join_can_feed_its_own_table(valkey: Server) -> None:
    app = RedBroker(valkey.url, application_id="visits")
    seen = app.global_table("seen", partitions=2)
    app.stream("visits", partitions=2).join(seen, lambda visit, count: (count or 0) + 1, how="left").to("seen")
    async with app, Producer(valkey.url) as producer, asyncio.timeout(60):
        for _ in range(2):
            for number in range(COUNTRIES):
                producer.send_nowait("visits", b"{}", key=b"%d" % number)
            await producer.flush()
            await until_settled(app)
        assert [count async for _, count in app.query("seen").items()] == [2] * COUNTRIES
