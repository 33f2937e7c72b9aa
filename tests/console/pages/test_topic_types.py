"""The page of a topic's fields."""

import asyncio
from dataclasses import dataclass
from typing import Literal

import pytest

from redbroker import Connection, RedBroker
from redbroker.engine.groups.offsets import Commit
from tests.support.console import Site

pytestmark = pytest.mark.slow


@dataclass
class Placed:
    type: Literal["placed"]
    cents: int
    note: str


@dataclass
class Billed:
    type: Literal["placed"]
    cents: int


@dataclass
class Shipped:
    type: Literal["shipped"]
    carrier: str


async def run_services(connection: Connection) -> None:
    url = connection.settings.storage_url
    shop = RedBroker(url, service_name="shop")
    shop.topic("orders", value=Placed | Shipped)
    shop.topic("carts", value=Placed).subscribe(group="checkout", to="orders")(lambda cart: None)
    billing = RedBroker(url, service_name="billing")
    billing.topic("orders", value=Billed).group("bills").on(Billed)(lambda event: None)
    async with shop, billing:
        await asyncio.sleep(0.5)
    await connection.engine.offsets.commit("legacy", [Commit("orders", 0, 0)])


def test_it_shows_who_sends_and_reads_each_field(site: Site) -> None:
    site.run(run_services)
    page = site.text("/topics/orders/types")
    assert "placed cents shop billing (bills) placed note shop – " in page
    assert "shipped carrier shop – " in page
    assert "reads as legacy no app has declared its types: it is a Kafka client, or has not run" in page
