"""The example adds the customer as it is at the time of the order."""

import orjson

from examples.enrichment import Customer, Order, app


async def test_an_order_gets_its_customer() -> None:
    async with app.test() as t:
        await t.send("orders", Order("ann", 100), key="1")
        await t.send("customers", Customer("DE", "gold"), key="ann")
        await t.send("orders", Order("ann", 200), key="2")
        found = [orjson.loads(value) for value in await t.sent("enriched-orders")]
        assert [(each["cents"], each["country"], each["tier"]) for each in found] == [
            (100, None, "new"),
            (200, "DE", "gold"),
        ]
