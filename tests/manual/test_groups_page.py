"""The example of docs/guides/groups.md runs."""

from redbroker import RedBroker
from tests.manual.test_queues_page import read_blocks, run_blocks


async def test_a_renamed_group_handles_an_order() -> None:
    app = RedBroker()
    orders = app.topic("orders", value=dict)
    [block] = read_blocks("groups.md")
    await run_blocks(block, names={"orders": orders, "__name__": "groups_page"})
    async with app.test() as t:
        await t.send(orders, {"id": 7})
        assert not t.failures
        assert app.health()["subscriptions"][0]["group"] == "notifications"
