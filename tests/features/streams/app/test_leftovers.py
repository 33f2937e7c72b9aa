"""Another version starts on what the one before has left in Redis."""

import asyncio
from dataclasses import make_dataclass
from typing import Any

import pytest

from redbroker import RedBroker, tumbling
from redbroker.base.errors import KafkaError
from redbroker.features.streams.app import leftovers
from tests.support.servers import Server
from tests.support.streams import until_settled
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def shop(valkey: Server) -> RedBroker:
    return RedBroker(valkey.url, application_id="shop")


async def run(app: RedBroker, *records: tuple[str, Any, Any]) -> None:
    for topic, key, value in records:
        await app.send(topic, value, key=key, timestamp_ms=1000)
    await until_settled(app)


async def test_what_gets_a_name_keeps_its_state_also_for_queries(valkey: Server) -> None:
    def version(*names: Any) -> RedBroker:
        app = shop(valkey)
        cards = app.global_table("cards", partitions=1, store=names[0])
        paid = app.stream("orders", partitions=1).join(
            app.stream("payments", partitions=1), max, within="1m", grace="0s", name=names[1]
        )
        groups = paid.join(cards, lambda cents, card: card).group_by(lambda card: card, name=names[2])
        groups.windowed_by(tumbling("1m", grace="0s")).count(store=names[3])
        return app

    async with version(None, None, None, None) as app:
        await run(app, ("cards", "1", "ann"), ("orders", "1", 5), ("payments", "1", 5))
    async with version("owners", "paid", "by-card", "spent") as app, shop(valkey) as other:
        await run(app, ("payments", "1", 5))
        for each in (app, other):
            assert list((await each.query("spent").windows("ann")).values()) == [2]


async def test_waiting_records_are_never_left_behind(valkey: Server) -> None:
    asked = list[str]()
    shipped = list[str]()

    def version(*, is_slow: bool = False, has_refunds: bool = False, has_topic: bool = True) -> RedBroker:
        app = shop(valkey)
        orders = app.stream("orders", partitions=1)
        if has_refunds:
            orders.filter(lambda order: False).repartition().peek(lambda order: shipped.append("refund")).to("refunds")
        orders = (orders.repartition() if has_topic else orders).peek(asked.append)
        orders.map_async(lambda order: asyncio.sleep(60 * is_slow, order)).peek(shipped.append).to("shipments")
        return app

    async with version(is_slow=True) as app:
        await app.send("orders", "order")
        await until(lambda: asked, 10)
        with pytest.raises(KafkaError, match=r"the version before still runs\. Fix: stop"):
            await version(has_topic=False).__aenter__()
    with pytest.raises(KafkaError, match=r"while 1 records wait in it.*topic delete shop-repartition-1"):
        await version(has_topic=False).__aenter__()
    for options in ({"has_refunds": True}, {"has_topic": False}):
        async with version(**options) as app:
            await until_settled(app)
    assert shipped == ["order"]


async def test_a_changed_class_is_refused_or_stops_the_app(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    def version(field: str, *key_fields: Any) -> RedBroker:
        account = make_dataclass("Account", [(field, int, 0)])
        owner = make_dataclass("Owner", [("name", str), *key_fields])
        app = shop(valkey)
        groups = app.stream("payments", partitions=1, dlq="dead").group_by(lambda name: owner(name))
        groups.aggregate(lambda: account(), lambda name, before: account(getattr(before, field) + 1), store="accounts")
        return app

    async with version("total") as app:
        await run(app, ("payments", None, "ann"))
    with pytest.raises(KafkaError, match="A stored Account has the field 'total'"):
        await version("cents").__aenter__()
    with pytest.raises(KafkaError, match="keys in the store 'accounts' has other fields"):
        await version("total", ("city", str, "")).__aenter__()
    monkeypatch.setattr(leftovers.Query, "_scan", lambda *_: (each async for each in nothing()))
    async with version("cents") as app:
        monkeypatch.undo()
        await app.send("payments", "ann")
        await until(lambda: app.health()["streams"]["held_tasks"], 10)
        assert "A stored Account has the field 'total'" in app.health()["streams"]["problem"]


async def nothing() -> Any:
    """The start has read other entries."""
    for each in ():
        yield each


async def test_rows_with_a_new_field_still_get_the_changes_of_their_foreign_rows(valkey: Server) -> None:
    def version(*fields: Any) -> RedBroker:
        app = shop(valkey)
        orders = app.table("orders", value=make_dataclass("Order", [("by", str), *fields]), partitions=1)
        orders.join(app.table("cities", partitions=1), lambda order, city: city, on=lambda order: order.by, store="to")
        return app

    async with version() as app:
        await app.send_bytes("orders", b'{"by":"ann"}', key=b"1")
        await run(app, ("cities", "ann", "Rome"))
    async with version(("note", str, "")) as app:
        await run(app, ("cities", "ann", "Oslo"))
        assert await app.query("to").get("1") == "Oslo"
