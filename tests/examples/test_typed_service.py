"""The example sends invoices, retries, and uses the dead-letter topic."""

from __future__ import annotations

from examples.typed_service import Invoice, Order, app, banks_away, closed_accounts


async def test_orders_become_invoices_or_are_retried_or_dead_lettered() -> None:
    banks_away.add("bob")
    closed_accounts.add("eve")
    async with app.test() as t:
        await t.send("orders", Order(1, "ann", 500), key="ann")
        await t.send("orders", Order(2, "bob", 700), key="bob")
        await t.send("orders", Order(3, "eve", 900), key="eve")
        assert await t.sent("invoices") == [Invoice(1, 500)]
        assert len(await t.records("orders.dlq")) == 1
        await t.advance(1)
        assert len(await t.sent("invoices")) == 1
        await t.advance(2)
        assert sorted(each.order for each in await t.sent("invoices")) == [1, 2]
