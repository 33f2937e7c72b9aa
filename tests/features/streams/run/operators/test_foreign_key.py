"""Joins on a foreign key, after an update of the app. declare/test_table.py has the other cases."""

from dataclasses import dataclass
from typing import Any

import pytest

from redbroker import RedBroker
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@dataclass
class Order:
    customer: str


@dataclass
class OrderWithNote:
    customer: str
    note: str = "none"


def build_shop(url: str, order_class: type[Any], *, is_filtered: bool) -> RedBroker:
    app = RedBroker(url, application_id="shop")
    orders = app.table("orders", value=order_class, partitions=1)
    if is_filtered:
        orders = orders.filter(lambda order: order.customer != "test")
    customers = app.table("customers", value=str, partitions=1)
    orders.join(customers, lambda order, city: city, on=lambda order: order.customer, store="cities")
    return app


async def until_city(app: RedBroker, city: str) -> None:
    async def has_city() -> bool:
        return bool(await app.query("cities").get("first") == city)

    await until(has_city, 60)


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_filtered", [False, True])
async def test_rows_follow_their_references_after_their_class_got_a_field(valkey: Server, is_filtered: bool) -> None:
    async with build_shop(valkey.url, Order, is_filtered=is_filtered) as app:
        await app.send("customers", "Rome", key="ann")
        await app.send("orders", Order("ann"), key="first")
        await until_city(app, "Rome")
    async with build_shop(valkey.url, OrderWithNote, is_filtered=is_filtered) as app:
        await app.send("customers", "Oslo", key="ann")
        await until_city(app, "Oslo")
