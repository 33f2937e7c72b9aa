"""The example bills and ships orders, and has dead letters for the console."""

import pytest

from examples import shop
from examples.shop import app, order


async def test_orders_of_unknown_countries_become_dead_letters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shop, "BREAK_S", 0)
    good = order(1)
    bad = order(2)
    good.articles = {"tea": 2}
    good.country = "DE"
    bad.country = "XX"
    async with app.test() as t:
        await t.send("orders", good, key=good.customer)
        await t.send("orders", bad, key=bad.customer)
        await t.advance(10)
        assert [each["order"] for each in await t.sent("invoices")] == [1]
        assert len(await t.records("orders.dlq")) == 1
