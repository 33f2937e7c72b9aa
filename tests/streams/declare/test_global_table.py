"""Global tables on a real server: what joins find when they start."""

from __future__ import annotations

import asyncio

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
