"""Tables whose rows are in other partitions than those that they belong to, on a real server with restarts."""

import asyncio
import math
import random
from collections import Counter
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.features.streams.run.operators import foreign_key
from tests.support.apps import instance_of
from tests.support.engines import records_in
from tests.support.servers import Server
from tests.support.streams import send_together, until_settled
from tests.support.waiting import until

CUSTOMERS = [f"c{number}" for number in range(6)]


def shop(url: str) -> RedBroker:
    """Orders refer to customers. Both topics have other numbers of partitions."""
    app = RedBroker(url, application_id="shop")
    orders = app.table("orders", partitions=3)
    customers = app.table("customers", partitions=2)
    for topic in ("named", "cities"):
        app.topic(topic, key=str, value=Any, partitions=2)
    named = orders.join(customers, lambda order, customer: [order, customer], on=lambda order: order["by"], how="left")
    named.to("named")
    named.group_by(lambda row: row[1] and row[1]["city"]).count(store="cities").to("cities")
    return app


async def rows(app: RedBroker, store: str) -> dict[str, Any]:
    """All rows of a table."""
    return {key: value async for key, value in app.query(store).items()}


@pytest.mark.slow
async def test_rows_follow_their_references_after_restarts(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(foreign_key, "PART_BYTES", 2_000)  # a customer of 10 orders takes two commits
    monkeypatch.setattr(foreign_key, "PAGE", 3)
    rng = random.Random(1)
    orders: dict[str, Any] = {}
    customers: dict[str, Any] = {}
    for _ in range(3):
        app = shop(valkey.url)
        async with app:
            sends = []
            for number in range(150):
                if rng.random() < 0.3:
                    key = rng.choice(CUSTOMERS)
                    table = customers
                    topic = "customers"
                    value: Any = {"city": rng.choice(["Rome", "Oslo", "Lima"]), "change": number}
                else:
                    key = f"o{rng.randrange(60)}"
                    table = orders
                    topic = "orders"
                    value = {"by": rng.choice([*CUSTOMERS, None]), "change": number}
                table[key] = None if rng.random() < 0.15 else value
                sends.append(app.send(topic, table[key], key=key))
            await asyncio.gather(*sends)
            await until_settled(app)
            expected = {key: [row, customers.get(row["by"])] for key, row in orders.items() if row is not None}
            assert await rows(app, "table-1") == expected
            cities = Counter(customer["city"] for _, customer in expected.values() if customer is not None)
            assert {city: count for city, count in (await rows(app, "cities")).items() if count} == cities


@pytest.mark.slow
async def test_a_crash_while_a_change_is_sent_repeats_nothing(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """A customer with 50 orders changes. The process fails between the commits of this change."""
    monkeypatch.setattr(foreign_key, "PART_BYTES", 2_000)
    monkeypatch.setattr(foreign_key, "PAGE", 7)
    async with shop(valkey.url) as app:
        await app.send("customers", {"city": "Rome"}, key="c0")
        await until_settled(app)
        await asyncio.gather(*(app.send("orders", {"by": "c0"}, key=f"o{number}") for number in range(50)))
        await until_settled(app)
        assert await records_in(app.connection.engine, "named") == 50
    advance = foreign_key.Referenced.advance

    async def fail(self: Any, now_ms: int) -> bool:
        if self._waiting.values.get(foreign_key.UNSENT_FIELD):
            raise RuntimeError("a crash")
        return await advance(self, now_ms)

    with monkeypatch.context() as patch:
        patch.setattr(foreign_key.Referenced, "advance", fail)
        async with shop(valkey.url) as app:
            await app.send("customers", {"city": "Oslo"}, key="c0")
            await until(lambda: app.health()["streams"]["held_tasks"])
    async with shop(valkey.url) as app:
        await until_settled(app)
        assert await records_in(app.connection.engine, "named") == 100
        assert await rows(app, "cities") == {"Rome": 0, "Oslo": 50}


@pytest.mark.virtual_time
async def test_a_record_that_fails_does_not_hide_the_rest_of_a_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(foreign_key, "PART_BYTES", 2_000)
    monkeypatch.setattr(foreign_key, "PAGE", 7)
    app = RedBroker(application_id="shop")
    customers = app.table("customers", partitions=1, on_failure="skip").map(lambda city: city.upper())
    orders = app.table("orders", partitions=1)
    orders.join(customers, lambda order, city: city, on=lambda order: order, store="cities")
    async with app.test() as t:
        await send_together(t, "customers", [("c0", "Rome", 0), ("c1", "Rome", 0)])
        await send_together(t, "orders", [(f"o{number}", f"c{number % 2}", 0) for number in range(80)])
        await send_together(t, "customers", [("c0", "Oslo", 1), ("c1", "Lima", 1), ("c2", {"no": "text"}, 1)])
        assert await rows(app, "cities") == {f"o{number}": ["OSLO", "LIMA"][number % 2] for number in range(80)}
        assert t.failures


async def test_tasks_do_not_wait_for_themselves() -> None:
    """Both tables of a foreign-key join send to each other. If their time waited for that, no window would close."""
    app = RedBroker(application_id="staff")
    people = app.table("people", partitions=2)
    chiefs = people.join(people, lambda person, chief: chief["name"], on=lambda person: person["chief"])
    chiefs.group_by(lambda name: name).count(store="staff")
    async with app.test() as t:
        await t.send("people", {"name": "Ann", "chief": None}, key="1")
        await t.send("people", {"name": "Bob", "chief": "1"}, key="2")
        await t.send("people", {"name": "Cid", "chief": "1"}, key="3")
        assert await rows(app, "staff") == {"Ann": 2}
        await t.send("people", {"name": "Eve", "chief": None}, key="1")
        assert await rows(app, "staff") == {"Ann": 0, "Eve": 2}
        assert instance_of(app).streams is not None
        limits = {name: task.time.limit_ms for (name, _), task in instance_of(app).streams.tasks.items()}
    assert limits["people"] == math.inf
    assert limits["staff-repartition-1"] < math.inf
