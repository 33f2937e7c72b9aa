"""A stream application to which a join was added, so that it has a partial copy."""

import json
from typing import Any

from redbroker import Admin, Producer, RedBroker
from tests.system.stored.apps import settled

INPUTS = ("seats", "cabins", "calls")
STORED_NAMES = (b"-copy:absent", b"-copy:initial")
"""Parts of the keys that `begin` must leave in Redis."""
RESULTS = {"changed": [22, "rear"], "untouched": [3, "rear"]}
"""What `finish` must return. The copy has the row of the first seat, and fetches that of the second."""


def build_app(storage: str, *, has_added_join: bool) -> RedBroker:
    """Return an app whose tables `seats` and `placed` are in different tasks. The added join combines them."""
    app = RedBroker(storage, application_id="seats")
    seats = app.table("seats")
    cabins = app.table("cabins")
    placed = seats.join(cabins, lambda seat, cabin: cabin, on=lambda seat: "cabin", name="placed", store="placed-rows")
    app.stream("calls").join(placed, lambda call, cabin: cabin, name="called").to_table(store="called-cabins")
    if has_added_join:
        cards = placed.join(seats, lambda cabin, seat: [seat, cabin], name="carded")
        cards.to_stream().to_table(store="cards")
    return app


async def send(storage: str, topic: str, rows: dict[str, Any]) -> None:
    async with Producer(storage) as producer:
        for key, row in rows.items():
            await producer.send(topic, None if row is None else json.dumps(row), key=key)


async def begin(storage: str) -> None:
    """Fill the tables and add the join. Then change one row and delete another, so that the copy knows only these."""
    async with Admin(storage) as admin:
        for topic in INPUTS:
            await admin.create_topic(topic, partitions=1, configs={"retention.ms": "-1"})
    await send(storage, "cabins", {"cabin": "front"})
    await send(storage, "seats", {"deleted": 1, "changed": 2, "untouched": 3})
    async with build_app(storage, has_added_join=False) as app:
        await settled(app)
    await send(storage, "seats", {"deleted": None, "changed": 22})
    async with build_app(storage, has_added_join=True) as app:
        await settled(app)


async def finish(storage: str) -> dict[str, Any]:
    """Cause a result for each seat, and return them. There are none if the release had no copies."""
    async with Admin(storage) as admin:
        if "seats" not in await admin.list_topics():
            return {}
    await send(storage, "cabins", {"cabin": "rear"})
    async with build_app(storage, has_added_join=True) as app:
        await settled(app)
        return {key: card async for key, card in app.query("cards").items()}
